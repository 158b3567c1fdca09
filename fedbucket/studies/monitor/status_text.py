"""A federation's status in words."""

from collections.abc import Callable, Iterable, Iterator, Sequence

from fedbucket.aggregator import inspection
from fedbucket.aggregator.public_view import LIMITED
from fedbucket.aggregator.study_view import COPIED
from fedbucket.protocol.endings import ending
from fedbucket.reports.content.decisions import describe_standing, list_exceptions
from fedbucket.studies.members.liveness_text import format_presences, list_liveness_warnings
from fedbucket.wording import duration, some

_STOPPING = "A stop was requested: clients start no new release, and the final model follows."
_AWAITED = {"decision": "decision", "heartbeat": "next sign of life", "update": "update", "shares": "unmasking shares"}
OVERDUE = 120  # seconds: twice the longest pause of `parent run`


def describe_blockers(found: inspection.Status) -> Iterator[str]:
    """Yield whom the federation waits for, and since when."""
    blocking = found.blocking
    if blocking is not None:
        lacks_quorum = blocking.awaited == "update" and blocking.limit > found.deadline
        reason = ""
        if lacks_quorum:
            reason = ", because the deadline applies only once there is a quorum"
        yield (
            f"Waiting for the {_AWAITED[blocking.awaited]} of {some(blocking.clients, most=8)}: for "
            f"{format_wait(blocking.since)} so far, and at most {format_wait(blocking.limit)}{reason}."
        )
    if found.parent_due is None:
        return
    if found.parent_due < OVERDUE:
        yield "The parent takes the next step."
    else:
        yield (
            f"The parent is overdue: its next step has been due for {format_wait(found.parent_due)}. Check that "
            "`fedbucket parent run` or the parent's functions are running. Functions notice a deadline at their next "
            "timer."
        )


def list_notes(found: inspection.Status, with_blockers: bool = True) -> list[str]:
    """Return whom the federation waits for, whether it is being stopped, and what the reader cannot see."""
    notes = [*describe_blockers(found)] if with_blockers else []
    if found.liveness is not None:
        notes += [notice.line for notice in list_liveness_warnings(found.liveness, found.waiting)]
    return notes + [_STOPPING] * found.stopping + [COPIED if found.copied else LIMITED] * found.limited


def status_table(found: inspection.Status, by_state: bool = False) -> str:
    """Return the open round as lines, one a client or one a state, or how it all ended."""
    void = ""
    if found.last_void:
        void = f"round {found.round}/{found.rounds} was void: {found.last_void}\n"
    notes = list_notes(found, with_blockers=not by_state)
    if found.liveness is not None and not by_state:
        notes = [*format_presences(found.liveness), *notes]
    if found.waiting:
        return "\n".join([*_approvals(found, by_state), *notes])
    exceptions = list_exceptions(found.decisions, found.missing)
    return "\n".join([void + _rounds(found, _states if by_state else _clients), *exceptions, *notes])


def _approvals(found: inspection.Status, by_state: bool) -> Iterable[str]:
    approved = sum(standing.state == "approved" for standing in found.decisions)
    if found.limited:
        tally = f"needs {found.quorum}"
    else:
        tally = f"{approved} approved, needs {found.quorum}"
    waited = f"for {format_wait(found.age)}, at most {format_wait(found.deadline)}"
    yield f"{found.federation}: waiting for approvals {waited}; {tally}"
    if by_state:
        yield from (f"  {line}" for line in list_exceptions(found.decisions))
        return
    width = max((len(standing.client) for standing in found.decisions), default=0)
    yield from (f"  {standing.client:<{width}}  {describe_standing(standing)}" for standing in found.decisions)


def format_wait(seconds: float) -> str:
    """Return a duration, in days from two on."""
    if seconds >= 2 * 86400:
        return f"{seconds / 86400:.0f} days"
    return duration(seconds)


def _rounds(found: inspection.Status, table: Callable[[Sequence[inspection.AnswerStatus]], Iterable[str]]) -> str:
    if found.outcome:
        told = f"{found.federation}: {ending(found.outcome.rounds, found.outcome.reason)}"
        if found.outcome.warning:
            return f"{found.outcome.warning}\n{told}"
        return told
    if found.copied:
        return "\n".join(
            [f"{found.federation}: round {found.round + 1}/{found.rounds} or later", *table(found.answers)]
        )
    head = (
        f"{found.federation}: round {found.round + 1}/{found.rounds}, open for {duration(found.age)}, "
        f"deadline {duration(found.deadline)}, quorum {found.quorum}"
    ) + ("" if found.limited else f" of {len(found.answers)}")
    return "\n".join([head, *table(found.answers)])


def _clients(answers: Sequence[inspection.AnswerStatus]) -> Iterable[str]:
    width = max((len(answer.client) for answer in answers), default=0)
    return (f"  {answer.client:<{width}}  {_told(answer)}" for answer in answers)


def _states(answers: Sequence[inspection.AnswerStatus]) -> Iterable[str]:
    """Say how many clients are in each state, and who; what may need a person comes first."""
    for state in ("rejected", "withdrawn", "late", "waiting", "uploaded", "accepted"):
        clients = [answer.client for answer in answers if answer.state == state]
        if clients:
            yield f"  {name_state(state):<9}  {len(clients):>3}  {some(clients, most=8)}"


def name_state(state: str) -> str:
    """Return an answer's state for people, to whom "withdrawn" means that a member has left the study."""
    return "skipped" if state == "withdrawn" else state


def _told(answer: inspection.AnswerStatus) -> str:
    state = name_state(answer.state)
    if answer.since is None:
        if answer.detail:
            return f"{state:<9}  {answer.detail}"
        return state
    if answer.state == "late":
        since = f"for {duration(answer.since)}"
    else:
        since = f"{duration(answer.since)} ago"
    return f"{state:<9}  {since}{f'  {answer.detail}' if answer.detail else ''}"
