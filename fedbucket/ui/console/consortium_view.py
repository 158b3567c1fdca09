"""A consortium as its coordinator sees it: its members, its privacy spending, and the next step."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from fedbucket._version import __version__
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import Presence, read_presence
from fedbucket.protocol.consortium.offers import Offer, read_offers
from fedbucket.protocol.consortium.records import MemberEntry, Members
from fedbucket.protocol.stores import Store
from fedbucket.protocol.versions import is_older
from fedbucket.studies.members.liveness_text import describe_age
from fedbucket.studies.monitor.overview import StudyDetails
from fedbucket.studies.monitor.spending import TableSpending, sum_spending
from fedbucket.studies.monitor.status_text import OVERDUE, describe_expiry
from fedbucket.ui.console.study_rows import is_held_up
from fedbucket.wording import count, format_wait, join_first_few

# The noun that the console shows for a value of `blocking.awaited`, if it is not that value itself.
_AWAITED = {"departure": "withdrawal", "shares": "unmasking answer"}


@dataclass(frozen=True)
class MemberRow:
    """A member's state, as far as the parent bucket shows it. The bucket never holds the reason for a failure."""

    id: str
    presence: Presence
    tables: list[str]
    awaited: list[str]

    @property
    def last_seen(self) -> str:
        """When its last heartbeat came."""
        return describe_age(self.presence)

    @property
    def is_older(self) -> bool:
        """Whether it runs an earlier version than this console."""
        return self.presence.version is not None and is_older(self.presence.version, __version__)


@dataclass(frozen=True)
class NextStep:
    """The coordinator's next action.

    Attributes:
        command: the command line to run, if the console cannot perform the action.
        study: the name of the study concerned.
    """

    title: str
    reason: str
    command: str | None = None
    study: str | None = None


@dataclass(frozen=True)
class ConsortiumView:
    """The coordinator's overview of one consortium."""

    members: Members
    rows: list[MemberRow]
    spending: list[TableSpending]
    next_step: NextStep


def view_consortium(store: Store, members: Members, studies: Sequence[StudyDetails]) -> ConsortiumView:
    """Return the overview of a consortium, given all studies of its bucket."""
    name = members.consortium
    studies = [details for details in studies if keys.consortium_of(details.study.federation) == name]
    # Every listed object carries the bucket's current time. The member list is listed only to read that clock.
    member_list = next(store.list(keys.Members.prefix(consortium=name)))
    now = member_list.now
    offers = read_offers(store, members)

    rows = []
    for member in members.members:
        presence = read_presence(store, name, member.id, now)
        rows.append(MemberRow(member.id, presence, _list_tables(member, offers), _list_awaited(member.id, studies)))

    parent_presence = read_presence(store, name, client=None, now=now)
    next_step = _choose_next_step(store.url, members, parent_presence, studies)
    return ConsortiumView(members, rows, sum_spending(studies), next_step)


def _list_tables(member: MemberEntry, offers: Sequence[Offer]) -> list[str]:
    size = f"{member.examples:,}" if member.examples else "no size"
    offered_tables = [offer.in_words for offer in offers if offer.client == member.id]
    return [f"default table ({size})", *offered_tables]


def _list_awaited(client: str, studies: Sequence[StudyDetails]) -> list[str]:
    """Return the answers that the studies are waiting for from a member, as phrases such as "2 decisions"."""
    blockings = [details.status.blocking for details in studies if details.status and details.status.blocking]
    awaited = Counter(blocking.awaited for blocking in blockings if client in blocking.clients)
    return [count(number, _AWAITED.get(noun, noun)) for noun, number in awaited.items()]


def _choose_next_step(url: str, members: Members, parent: Presence, studies: Sequence[StudyDetails]) -> NextStep:
    """Return the most urgent step: admit members, run the aggregator, remind a member, wait, or propose a study."""
    if not members.members:
        reason = "Send each organisation the invitation. It runs `fedbucket join`, and sends back its card."
        return NextStep("admit the members", reason, f"fedbucket admit CARD… --parent {url}")

    statuses = [details.status for details in studies if details.status is not None and not details.status.finished]
    # For each study, how many seconds it has been waiting for the aggregator.
    parent_delays = [status.parent_due or 0 for status in statuses]
    is_overdue = any(delay >= OVERDUE for delay in parent_delays)
    has_never_run = parent.last_seen is None and not studies
    if is_overdue or parent.is_silent or has_never_run:
        reason = "No study advances without it. If it is deployed as cloud functions, check those."
        return NextStep("run the aggregator", reason, f"fedbucket parent run --parent {url}")

    # A study is `waiting` until enough members have approved it.
    running = [status for status in statuses if not status.waiting]
    proposed = [status for status in statuses if status.waiting]
    for status in [*running, *proposed]:
        blocking = status.blocking  # the members that the study is waiting for, and what they have yet to send
        is_proposed = status.waiting
        needs_reminder = is_proposed or is_held_up(status)
        if blocking is None or not needs_reminder:
            continue
        reason = f"The study has waited for {format_wait(blocking.since)}."
        if blocking.awaited == "decision":
            action = "to decide"
        elif blocking.awaited == "departure":
            action = "to withdraw, or stop the study"
            reason = describe_expiry(status.federation, blocking.clients)
        else:
            action = "to look at their console"
        return NextStep(f"ask {join_first_few(blocking.clients)} {action}", reason, study=status.federation)

    if statuses:
        return NextStep("wait for the result", "A study is running.", study=statuses[0].federation)
    answered = [details for details in studies if details.study.state == "finished"]
    if not answered:
        title = "propose a study" if studies else "propose a first study"
        return NextStep(title, "A count of the eligible rows costs least.")
    newest = max(answered, key=lambda details: details.proposed_at or 0.0).study.federation
    return NextStep("read the newest result, or propose a study", "No study is open.", study=newest)
