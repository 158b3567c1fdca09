"""The state of a member's own client, for its own console only."""

import os
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from fedbucket.client.attempts import has_failed
from fedbucket.client.consortium.member import Member
from fedbucket.deployment.self_hosted.health import Health, HealthFolder, Problem
from fedbucket.studies.approve.review_summary import Line
from fedbucket.studies.members.member_access import is_deployed
from fedbucket.studies.monitor.overview import StudyDetails
from fedbucket.ui.console.pages import Party
from fedbucket.wording import SPACE, duration, series

_SCHEDULED = 3600  # seconds within which an ended client counts as one that cron starts


@dataclass(frozen=True)
class ClientState:
    """What the console says about the client.

    Attributes:
        problems: each with its subject, its error and the next attempt.
        can_retry: whether a running client would heed a request.
    """

    headline: Line
    problems: tuple[Line, ...] = ()
    can_retry: bool = False


def open_health(party: Party) -> HealthFolder:
    """Return the folder through which a member's client and its console speak."""
    return HealthFolder.of_client(party.client_file, os.environ)


def describe_client(party: Party, member: Member | None, studies: Sequence[StudyDetails]) -> ClientState:
    """Return the state of the client on this machine, or else what private state shows of a deployed one."""
    folder = open_health(party)
    health = folder.read()
    is_running = folder.is_running()
    memberships = member.client.settings.consortium if member else ()
    if not is_running and member is not None and any(is_deployed(member, each.name) for each in memberships):
        return _describe_elsewhere(Line("Our client runs in the cloud."), member, studies)
    if health is None:
        advice = " Unless it runs elsewhere, start `fedbucket client run`."
        return _describe_elsewhere(Line("Our client has not run here.", advice, tone="warn"), member, studies)
    now = time.time()
    is_requested = folder.is_retry_requested()
    subjects = defaultdict(list)  # one broken table fails every study alike
    for each in health.problems:
        subjects[each.message, _describe_attempt(each, health, now, is_running, is_requested)].append(each.subject)
    problems = tuple(Line(f"{series(named)}: ", message, (attempt,)) for (message, attempt), named in subjects.items())
    return ClientState(_describe_process(health, is_running, now), problems, is_running and bool(problems))


def _describe_process(health: Health, is_running: bool, now: float) -> Line:
    if health.polled_at is None:
        poll = ""
    else:
        poll = f" Last poll {_format_span(now - health.polled_at)} ago."
    if is_running and health.problems:
        return Line("Our client is running, but has failed.", poll, tone="warn")
    if is_running:
        return Line("Our client is running.", poll, tone="good")
    is_recent = health.polled_at is not None and now - health.polled_at < _SCHEDULED
    schedule = "Unless it runs on a schedule, start" if is_recent else "Start"
    return Line("Our client is not running.", f"{poll} {schedule} `fedbucket client run`.", tone="warn")


def _describe_attempt(problem: Problem, health: Health, now: float, is_running: bool, is_requested: bool) -> str:
    if not is_running:
        return "Next attempt: when the client starts."
    if is_requested:
        return "Next attempt: requested. Reload this page for the outcome."
    if problem.retry_at is None:
        return "Next attempt: when the table or client.toml changes, or on request."
    wait = max(problem.retry_at, health.next_poll_at or 0.0) - now
    if wait < 1:
        return "Next attempt: now."
    return f"Next attempt in {_format_span(wait)}, or at once when the table changes."


def _describe_elsewhere(headline: Line, member: Member | None, studies: Sequence[StudyDetails]) -> ClientState:
    if member is None:
        return ClientState(headline)
    attempt = f"It tries again {duration(member.client.time_limit)} after each failure."
    problems = tuple(
        Line(f"{name}: ", f"it has failed in round {round_ + 1}. Its log has the reason.", (attempt,))
        for name, round_ in _list_open_rounds(studies)
        if has_failed(member.state, name, round_)
    )
    return ClientState(headline._replace(tone="warn") if problems else headline, problems)


def _list_open_rounds(studies: Sequence[StudyDetails]) -> list[tuple[str, int]]:
    """Return each running study's open round, unless it is answered. Copies show only the last answered one."""
    rounds = []
    for status in (each.status for each in studies if each.study.state == "running" and each.status is not None):
        if status.copied:
            rounds.append((status.federation, status.round + bool(status.answers)))
        elif any(answer.state in {"waiting", "late"} for answer in status.answers):
            rounds.append((status.federation, status.round))
    return rounds


def _format_span(seconds: float) -> str:
    if seconds < 90:
        return f"{max(0, round(seconds))}{SPACE}s"
    return duration(60 * round(seconds / 60))
