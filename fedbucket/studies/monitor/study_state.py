"""A study's state, as one word and one phrase. Every command and page that names a state takes it from here."""

from dataclasses import replace
from typing import Literal, NamedTuple

from fedbucket.aggregator.diagnostics.inspection import Status
from fedbucket.protocol.endings import AS_INTENDED, describe_run_end
from fedbucket.wording import count, join_first_few

State = Literal[
    "not started",
    "waiting",
    "running",
    "stopping",
    "finished",
    "stopped",
    "abandoned",
    "declined",
    "unapproved",
    "failed",
    "unreadable",
    "deleted",
]

STOP_REQUESTED = "a stop was requested: sites send no new update, and the final model follows"
_STATE_BY_ENDING: dict[str, State] = {
    "stopped": "stopped",
    "abandoned": "abandoned",
    "declined": "declined",
    "unapproved": "unapproved",
    "void": "failed",
}
_DEPARTED = {"withdrawn", "expired"}


class StudyState(NamedTuple):
    """A state's name, and a phrase in lower case that says how far the study has come, or how it ended."""

    name: State
    phrase: str


def derive_state(status: Status) -> StudyState:
    """Return the state of a study that can be read."""
    if status.outcome is not None:
        return StudyState(_name_ended_state(status), describe_run_end(status.outcome.rounds, status.outcome.reason))
    if status.stopping and status.missing:  # the aggregator itself has requested the stop
        missing = join_first_few(status.missing)
        return StudyState("stopping", f"too few sites remain without {missing}, so the study ends with this round")
    if status.stopping:
        return StudyState("stopping", STOP_REQUESTED)
    if status.waiting:
        return StudyState("waiting", _describe_approvals(status))
    return StudyState("running", _describe_round(status))


def name_ending(reason: str) -> State:
    """Return the state that follows from nothing but the reason why a study ended."""
    return _STATE_BY_ENDING.get(reason, "finished")


def _name_ended_state(status: Status) -> State:
    assert status.outcome is not None, "the study has ended"
    state = name_ending(status.outcome.reason)
    if state == "declined":  # the protocol gives this reason also if sites have left before the start
        standings = {standing.state for standing in status.decisions}
        was_only_left = bool(standings & _DEPARTED) and "declined" not in standings
        return "abandoned" if was_only_left else state
    if state != "finished":
        return state
    # A client that was never averaged affects the exit status, but is no failure of the study.
    ignoring_absences = replace(status.outcome, never_averaged={})
    has_succeeded = status.outcome.learned and ignoring_absences.exit_status == AS_INTENDED
    return "finished" if has_succeeded else "failed"


def _describe_approvals(status: Status) -> str:
    need = f"it needs the approval of {count(status.quorum, 'member')}"
    if status.limited:  # the reader cannot see the others' decisions
        return need
    approvals = sum(standing.state == "approved" for standing in status.decisions)
    return f"{approvals} of {len(status.decisions)} approved, and {need}"


def _describe_round(status: Status) -> str:
    progress = f"round {status.round + 1} of {status.rounds}"
    if status.copied:  # the copies end with the last round that this member has answered
        return f"{progress} or later"
    if status.blocking:
        return f"{progress} waits for {join_first_few(status.blocking.clients)}"
    return progress
