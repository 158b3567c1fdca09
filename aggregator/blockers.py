"""Who holds up a running federation: clients that have not answered, or the parent itself."""

from collections.abc import Iterable
from dataclasses import replace

from fedbucket.aggregator.inspection import Blocking, Status
from fedbucket.aggregator.studies import decide_opening, list_awaited, list_departed, read_decisions
from fedbucket.protocol import keys
from fedbucket.protocol.errors import NotFound, Refused
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store

_Holdup = tuple[Blocking | None, float | None]  # `Status.blocking` and `Status.parent_due`


def with_blockers(store: Store, settings: FederationSettings, status: Status) -> Status:
    """Return the status with `blocking` and `parent_due`. A client's permissions show only a long overdue parent."""
    if status.finished or status.copied:
        return status
    if status.limited:
        if status.waiting:
            longest = status.deadline
        else:
            longest = settings.longest_wait + _longest_unmasking(settings)
        return replace(status, parent_due=status.age - longest if status.age > longest else None)
    if status.waiting:
        blocking, due = _before_start(store, settings, status)
    elif (frozen := _age(store, keys.Cohort(settings.name, status.round))) is not None:
        blocking, due = _after_cohort(store, settings, status.round, frozen)
    else:
        blocking, due = _in_round(store, settings, status)
    return replace(status, blocking=blocking, parent_due=due)


def _before_start(store: Store, settings: FederationSettings, status: Status) -> _Holdup:
    decisions = read_decisions(store, settings)
    late = status.age - status.deadline
    if status.stopping:
        return None, _age(store, keys.Stop(settings.name))
    opening = decide_opening(settings, decisions, is_late=False, stopped=False)
    due = late if late >= 0 else None
    if opening is None:
        return Blocking("decision", decisions.silent, status.age, status.deadline), due
    silent = list_awaited(store, settings, opening)
    if silent:
        return Blocking("heartbeat", silent, status.age, status.deadline), due
    answers = (kind(settings.name, each) for kind in (keys.Decision, keys.Departure) for each in settings.roster)
    return None, min(_ages(store, answers), default=status.age)


def _in_round(store: Store, settings: FederationSettings, status: Status) -> _Holdup:
    if status.stopping:
        return None, _age(store, keys.Stop(settings.name))
    silent = [answer.client for answer in status.answers if answer.state in {"waiting", "late"}]
    if settings.study:
        departed = list_departed(store, settings.name, status.round, silent)
    else:
        departed = []
    silent = [client for client in silent if client not in departed]
    answered = [answer for answer in status.answers if answer.state not in {"waiting", "late"}]
    due = [answer.since or 0.0 for answer in answered if answer.state == "uploaded"]  # these lack their receipts
    usable = sum(answer.state in {"uploaded", "accepted"} for answer in answered)
    if not silent or usable + len(silent) < status.quorum:
        departures = _ages(store, (keys.Departure(settings.name, client) for client in departed))
        return None, max([*due, min([status.age, *departures, *(answer.since or 0.0 for answer in answered)])])
    if usable >= status.quorum:
        limit = status.deadline
    else:
        limit = settings.longest_wait
    if status.age >= limit:
        newest_answer = [answer.since or 0.0 for answer in answered if usable >= status.quorum]
        due.append(min([status.age - limit, *newest_answer]))
    return Blocking("update", silent, status.age, limit), max(due, default=None)


def _after_cohort(store: Store, settings: FederationSettings, round_: int, frozen: float) -> _Holdup:
    """Return who holds up a round whose cohort was frozen `frozen` seconds ago."""
    name = settings.name
    if settings.secure_aggregation is None:
        return None, frozen
    decided = _age(store, keys.Outcome(name, round_))
    if decided is not None:
        return None, decided
    from fedbucket.aggregator.next_model import read_last_outcome
    from fedbucket.aggregator.unmasking import clients_to_ask, unmask_deadline  # needs the extra "secure"
    from fedbucket.protocol.masking.numbers import threshold

    asked = clients_to_ask(settings, read_last_outcome(store, settings, round_))
    requests = _ages(store, (keys.UnmaskRequest(name, client, round_) for client in asked))
    answers = {client: _age(store, keys.UnmaskAnswer(name, client, round_)) for client in asked}
    given = [age for age in answers.values() if age is not None]
    if len(requests) < len(asked):
        return None, frozen
    silent = [client for client in asked if answers[client] is None]
    limit = unmask_deadline(store, settings)
    blocking = None
    if silent:
        blocking = Blocking("shares", silent, max(requests, default=frozen), limit)
    if len(given) >= threshold(settings):  # enough, unless one is invalid: so the silent ones are still named
        return blocking, min(given)
    return blocking, frozen - limit if frozen >= limit else None


def _longest_unmasking(settings: FederationSettings) -> int:
    if settings.secure_aggregation is None:
        return 0
    if settings.study:
        return settings.study.wait
    return settings.secure_aggregation.unmask_deadline


def _ages(store: Store, wanted: Iterable[keys.Key]) -> list[float]:
    return [age for key in wanted if (age := _age(store, key)) is not None]


def _age(store: Store, key: keys.Key) -> float | None:
    try:
        return store.stat(str(key)).age
    except NotFound:
        return None
    except Refused:  # it exists, but is unreadable
        return 0.0
