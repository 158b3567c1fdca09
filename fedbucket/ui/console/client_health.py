"""Report whether a member's client is running, and what has failed. Only that member's console shows this.

Here, the client is the program that answers rounds: `fedbucket client run`, or the member's cloud functions.
"""

import os
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from fedbucket.client.attempts import has_failed
from fedbucket.client.consortium.member import Member
from fedbucket.deployment.self_hosted.health import Health, HealthFolder, Problem
from fedbucket.studies.approve.review_summary import SummaryLine
from fedbucket.studies.members.member_access import is_deployed
from fedbucket.studies.monitor.overview import StudyDetails
from fedbucket.ui.console.pages import ConsoleUser
from fedbucket.wording import SPACE, duration, series

_RECENT_POLL = 3600  # seconds; a client that is not running but has polled within this time may be started by cron
_MINUTES_FROM = 90  # seconds; a shorter duration is shown in seconds


@dataclass(frozen=True)
class ClientState:
    """The client's state, as the console shows it.

    Attributes:
        problems: one line per failure, with what has failed, the error message and the time of the next attempt.
        can_retry: whether the client is running and has a failure to retry.
    """

    headline: SummaryLine
    problems: tuple[SummaryLine, ...] = ()
    can_retry: bool = False


def open_health(party: ConsoleUser) -> HealthFolder:
    """Return the folder through which a member's client and its console communicate."""
    return HealthFolder.of_client(party.client_file, os.environ)


def describe_client(party: ConsoleUser, member: Member | None, studies: Sequence[StudyDetails]) -> ClientState:
    """Return the state of the member's client.

    A client on this machine reports its health in a folder. For a client elsewhere, failures are inferred from the
    attempts that it has recorded in the member's private state.

    Args:
        member: None for studies outside a consortium.
    """
    folder = open_health(party)
    health = folder.read()
    is_running = folder.is_running()
    if member is not None and not is_running:
        memberships = member.client.settings.consortium
        if any(is_deployed(member, membership.name) for membership in memberships):
            return _describe_remote_client(SummaryLine("fedbucket runs in our cloud."), member, studies)
    if health is None:
        advice = " Unless it runs elsewhere, start `fedbucket client run`."
        headline = SummaryLine("fedbucket has not run here.", advice, tone="warn")
        return _describe_remote_client(headline, member, studies)

    now = time.time()
    is_retry_requested = folder.is_retry_requested()
    subjects_by_failure = defaultdict(list)  # a broken table fails every study with the same message
    for problem in health.problems:
        attempt = _describe_next_attempt(
            problem, health, now, is_running=is_running, is_retry_requested=is_retry_requested
        )
        subjects_by_failure[problem.message, attempt].append(problem.subject)
    problems = []
    for (message, attempt), subjects in subjects_by_failure.items():
        problems.append(SummaryLine(f"{series(subjects)}: ", message, (attempt,)))

    headline = _describe_process(health, is_running, now)
    return ClientState(headline, tuple(problems), can_retry=is_running and bool(problems))


def _describe_process(health: Health, is_running: bool, now: float) -> SummaryLine:
    if health.polled_at is None:
        last_poll = ""
    else:
        last_poll = f" Last poll {_format_rough_duration(now - health.polled_at)} ago."
    if is_running and health.problems:
        return SummaryLine("fedbucket is running at our site, but has failed.", last_poll, tone="warn")
    if is_running:
        return SummaryLine("fedbucket is running at our site.", last_poll, tone="good")
    is_recent = health.polled_at is not None and now - health.polled_at < _RECENT_POLL
    if is_recent:
        advice = "Unless it runs on a schedule, start `fedbucket client run`."
    else:
        advice = "Start `fedbucket client run`."
    return SummaryLine("fedbucket is not running at our site.", f"{last_poll} {advice}", tone="warn")


def _describe_next_attempt(
    problem: Problem, health: Health, now: float, is_running: bool, is_retry_requested: bool
) -> str:
    if not is_running:
        return "Next attempt: when `fedbucket client run` starts."
    if is_retry_requested:
        return "Next attempt: requested. Reload this page for the outcome."
    if problem.retry_at is None:
        return "Next attempt: when the table or client.toml changes, or on request."
    attempt_at = max(problem.retry_at, health.next_poll_at or 0.0)  # the client retries only when it polls
    wait = attempt_at - now
    if wait < 1:
        return "Next attempt: now."
    return f"Next attempt in {_format_rough_duration(wait)}, or at once when the table changes."


def _describe_remote_client(
    headline: SummaryLine, member: Member | None, studies: Sequence[StudyDetails]
) -> ClientState:
    """Return the state of a client that may run elsewhere. Private state shows which rounds failed, but not why."""
    if member is None:
        return ClientState(headline)
    # A new attempt waits until the previous attempt has been silent for `time_limit` seconds.
    attempt = f"It tries again {duration(member.client.time_limit)} after each failure."
    problems = tuple(
        SummaryLine(f"{name}: ", f"it has failed in round {round_ + 1}. Its log has the reason.", (attempt,))
        for name, round_ in _list_open_rounds(studies)
        if has_failed(member.state, name, round_)
    )
    if problems:
        headline = headline._replace(tone="warn")
    return ClientState(headline, problems)


def _list_open_rounds(studies: Sequence[StudyDetails]) -> list[tuple[str, int]]:
    """Return the name and the unanswered round of each running study."""
    rounds = []
    for details in studies:
        status = details.status
        if details.study.state != "running" or status is None:
            continue
        if status.copied:
            # This member cannot read the shared bucket. Its copy of the study ends at the last round it has answered.
            has_answered = bool(status.answers)
            open_round = status.round + 1 if has_answered else status.round
            rounds.append((status.federation, open_round))
        elif any(answer.state in {"waiting", "late"} for answer in status.answers):
            rounds.append((status.federation, status.round))
    return rounds


def _format_rough_duration(seconds: float) -> str:
    """Format a duration in whole seconds or, from a minute and a half on, in whole minutes."""
    if seconds < _MINUTES_FROM:
        return f"{max(0, round(seconds))}{SPACE}s"
    return duration(60 * round(seconds / 60))
