"""Read a *survey* from the buckets: the content of the console's overview page, for a member or the coordinator.

A `Reading` provides cached views of the buckets while one page is built. `party.memory` carries the cache from one page
to the next.
"""

from dataclasses import dataclass, field

from fedbucket.client.consortium.approvals import has_ended, list_approvals
from fedbucket.client.consortium.member import Member
from fedbucket.protocol.public import list_federations
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores.shared_folder import open_shared
from fedbucket.studies.budget.balances import Balance, list_studies_without_dp, read_balances
from fedbucket.studies.budget.restoration import describe_missing_charges
from fedbucket.studies.members.member_access import open_member
from fedbucket.studies.members.membership import find_consortium, list_consortiums
from fedbucket.studies.members.table_overview import MemberTable, list_member_tables
from fedbucket.studies.monitor.overview import (
    StudyDetails,
    list_agreed_federations,
    list_member_studies,
    read_own_balances,
    read_without_dp,
)
from fedbucket.ui.console.client_health import ClientState, describe_client
from fedbucket.ui.console.consortium_view import ConsortiumView, view_consortium
from fedbucket.ui.console.pages import ConsoleUser
from fedbucket.ui.console.reading import Reading


@dataclass(frozen=True)
class MemberSurvey:
    """The content of a member's overview.

    Attributes:
        without_dp: the studies that have used its data without differential privacy.
        missing_charges: a warning if charges are missing from its ledger, or if that could not be checked.
        unreachable: its approved studies in consortiums whose bucket cannot be read. It can still withdraw from them.
    """

    client: str
    client_state: ClientState
    studies: list[StudyDetails]
    balances: list[Balance]
    without_dp: list[str]
    tables: list[MemberTable] = field(default_factory=list)
    missing_charges: str | None = None
    unreachable: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class BucketSurvey:
    """The content of the coordinator's overview."""

    url: str
    studies: list[StudyDetails]
    consortiums: list[ConsortiumView]


def survey_member(party: ConsoleUser) -> MemberSurvey:
    """Return the studies and the budgets of a client.toml, as `fedbucket studies` lists them."""
    path = party.client_file
    client = read_client(path)
    stand_alone_studies = list_agreed_federations(path)
    if not client.consortium:
        return MemberSurvey(
            client=client.id,
            client_state=describe_client(party, member=None, studies=stand_alone_studies),
            studies=stand_alone_studies,
            balances=read_own_balances(path),
            without_dp=read_without_dp(path),
        )

    with Reading(party.memory) as reading:
        member = reading.view_member(open_member(path))
        balances = read_balances(member)
        studies = list_member_studies(member, balances, reading.read_details)
        # A consortium whose bucket cannot be read is listed as one unreadable study, under the consortium's name.
        unreadable = [details.study.federation for details in studies if details.study.state == "unreadable"]
        return MemberSurvey(
            client=client.id,
            client_state=describe_client(party, member, studies),
            studies=stand_alone_studies + studies,
            balances=balances,
            without_dp=list_studies_without_dp(member),
            tables=list_member_tables(member),
            missing_charges=describe_missing_charges(member),
            unreachable=_list_approved_studies(member, unreadable),
        )


def survey_bucket(party: ConsoleUser) -> BucketSurvey:
    """Return the studies and the consortiums of a parent bucket."""
    with Reading(party.memory) as reading:
        store = reading.view(open_shared(party.source))
        studies = [reading.read_details(store, name, client=None) for name in list_federations(store)]
        member_lists = [find_consortium(store, name) for name in list_consortiums(store)]
        consortiums = [view_consortium(store, members, studies) for members in member_lists]
        return BucketSurvey(store.url, studies, consortiums)


def list_own_studies(party: ConsoleUser) -> list[StudyDetails]:
    """Return the studies that the overview lists for this member or coordinator."""
    if party.is_member:
        return survey_member(party).studies
    return survey_bucket(party).studies


def _list_approved_studies(member: Member, unreadable: list[str]) -> list[str]:
    """Return the member's approved, unclosed studies in the consortiums that are named in `unreadable`."""
    names = []
    for membership in member.client.settings.consortium:
        if membership.name in unreadable:
            names += [approval.federation for approval in list_approvals(member, membership.name)]
    return [name for name in names if not has_ended(member, name)]
