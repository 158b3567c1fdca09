"""All that a party's overview reads from the buckets."""

from dataclasses import dataclass, field

from fedbucket.client.consortium.approvals import list_approvals
from fedbucket.client.consortium.member import Member
from fedbucket.protocol.public import list_federations
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import open_store
from fedbucket.studies.budget.balances import Balance, list_studies_without_dp, read_balances
from fedbucket.studies.budget.restoration import describe_missing_charges
from fedbucket.studies.members.member_access import open_member, read_own_decision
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
from fedbucket.ui.console.pages import Party
from fedbucket.ui.console.reading import Reading


@dataclass(frozen=True)
class MemberSurvey:
    """What a member's overview shows.

    Attributes:
        without_dp: the studies that have used its data without differential privacy.
        missing_charges: a warning if its ledger lacks some.
        unreachable: its approved studies in consortiums that cannot be read. It can still leave them.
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
    """What the coordinator's overview shows."""

    url: str
    studies: list[StudyDetails]
    consortiums: list[ConsortiumView]


def survey_member(party: Party) -> MemberSurvey:
    """Return the studies and the budgets of a client.toml, as `fedbucket studies` lists them."""
    path = party.client_file
    client = read_client(path)
    agreed = list_agreed_federations(path)
    if not client.consortium:
        return MemberSurvey(
            client.id, describe_client(party, None, agreed), agreed, read_own_balances(path), read_without_dp(path)
        )
    with Reading(party.memory) as reading:
        member = reading.view_member(open_member(path))
        balances = read_balances(member)
        studies = list_member_studies(member, balances, reading.read_details)
        return MemberSurvey(
            client.id,
            describe_client(party, member, studies),
            agreed + studies,
            balances,
            list_studies_without_dp(member),
            list_member_tables(member),
            describe_missing_charges(member) if balances else None,
            _list_approved(member, [each.study.federation for each in studies if each.study.state == "unreadable"]),
        )


def survey_bucket(party: Party) -> BucketSurvey:
    """Return the studies and the consortiums of a parent bucket."""
    with Reading(party.memory) as reading:
        store = reading.view(open_store(party.source))
        studies = [reading.read_details(store, name, None) for name in list_federations(store)]
        members = [find_consortium(store, name) for name in list_consortiums(store)]
        return BucketSurvey(store.url, studies, [view_consortium(store, each, studies) for each in members])


def list_own_studies(party: Party) -> list[StudyDetails]:
    """Return the studies of either party's overview."""
    if party.is_member:
        return survey_member(party).studies
    return survey_bucket(party).studies


def _list_approved(member: Member, unreadable: list[str]) -> list[str]:
    joined = [each.name for each in member.client.settings.consortium if each.name in unreadable]
    names = [approval.federation for consortium in joined for approval in list_approvals(member, consortium)]
    return [name for name in names if read_own_decision(member, name) == "approved"]
