"""Forecast how long a study takes, from the way in which each site is triggered. Computing time is unknown."""

from collections.abc import Collection
from math import ceil

from fedbucket.deployment.runtime.job_polling import LONG_WAIT, LONGEST_PAUSE
from fedbucket.deployment.runtime.timer_polling import TIMER_INTERVAL
from fedbucket.protocol.attendance import TOLERATED_MISSES, allows_absences
from fedbucket.protocol.consortium.heartbeats import Presence
from fedbucket.protocol.consortium.liveness import Liveness
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import count, format_wait, join_first_few

_MAX_MINUTES = 120  # a longer duration is given in hours
_SHORT_DEADLINE_MINUTES = 15
# `benchmarks.study_time` measures a step between functions. More sites make it slower.
_EVENT_STEP_SECONDS = 6
_MAX_QUICK_SITES = 10


def describe_duration(settings: FederationSettings, liveness: Liveness | None = None) -> str:
    """Return a rough duration, which assumes that each step waits for its events, or for a site's longest pause.

    Args:
        liveness: the heartbeats, in which a consortium's members report their triggers.
    """
    steps = count_steps(settings)
    reported = liveness.members if liveness else {}
    sites = {client: reported.get(client, Presence()) for client in settings.roster}
    with_cron = [client for client, site in sites.items() if site.trigger == "cron"]
    if with_cron:
        return f"{count(steps, 'step')}, each waiting for the next scheduled run at {join_first_few(with_cron)}"

    pause = max(site.poll_seconds or LONGEST_PAUSE for site in sites.values())
    if _has_quick_events(sites.values()):
        pause = _EVENT_STEP_SECONDS
    duration = f"up to about {_format_seconds(steps * pause)} plus computing time"
    unknown = [entry.id for entry in settings.client if entry.inbox is None and sites[entry.id].trigger is None]
    triggers = {site.trigger for site in sites.values()}
    if unknown or "job" in triggers:
        return f"{duration}; scheduled jobs can add {_format_seconds(LONG_WAIT)}"
    if "timer" in triggers:
        return f"{duration}; timers can add {_format_seconds(TIMER_INTERVAL)}"
    return duration


def describe_delays(settings: FederationSettings) -> dict[str, str]:
    """Return what an absent site and a silent member add to the duration, each under its heading."""
    delays = {}
    if allows_absences(settings):
        deadline = format_wait(settings.round.deadline)
        delays["Absences"] = (
            f"Each site that drops out holds up to {TOLERATED_MISSES} rounds for their deadline of {deadline}, and is "
            "then skipped until it returns."
        )
        if settings.round.deadline > _SHORT_DEADLINE_MINUTES * 60:
            delays["Absences"] += (
                f" With --set round.deadline={_SHORT_DEADLINE_MINUTES}m, the others wait less, but a site that is off "
                "for an hour can miss the whole study."
            )
    if settings.study is not None and settings.round.quorum < len(settings.client):
        wait = format_wait(settings.study.wait)
        effect = f"delays the start by {wait}"
        if settings.needed_to_start == len(settings.client):
            effect = f"holds the study for {wait}, and then ends it"
        delays["Silence"] = (
            f"A member that neither approves nor declines {effect}. To shorten that, and the wait for a quorum, pass "
            "--set study.wait=3d, for example."
        )
    return delays


def explain_duration(settings: FederationSettings) -> str:
    """Return the assumptions of `describe_duration`."""
    return (
        f"The duration counts from the first round, and assumes {count(count_steps(settings), 'step')} of "
        f"{LONGEST_PAUSE} s, or of a site's own polling interval, and the default schedules of timers and jobs. A site "
        f"that uses cron waits for its schedule at every step. A step takes {_EVENT_STEP_SECONDS} s if events trigger "
        f"all of at most {_MAX_QUICK_SITES} sites."
    )


def count_steps(settings: FederationSettings) -> int:
    """Return how many times each site must answer during the study."""
    steps_per_round = 2 if settings.secure_aggregation else 1  # the upload, and the unmasking
    return settings.total_rounds * steps_per_round


def _has_quick_events(sites: Collection[Presence]) -> bool:
    return len(sites) <= _MAX_QUICK_SITES and all(site.trigger == "event" for site in sites)


def _format_seconds(seconds: int) -> str:
    minutes = ceil(seconds / 60)
    if minutes <= _MAX_MINUTES:
        return count(minutes, "minute")
    return count(round(minutes / 60), "hour")
