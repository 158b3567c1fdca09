"""Read a round's secure aggregation from the parent bucket, for its line of rounds.jsonl."""

from collections.abc import Callable, Mapping
from typing import Any

from fedbucket.aggregator.next_model import read_last_outcome, read_outcome
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.protocol import keys
from fedbucket.protocol.errors import CohortUnreadable
from fedbucket.protocol.records import Cohort, Outcome, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store

Created = Callable[[keys.Key], float | None]
"""Returns when an object was created, in seconds since 1970, by the store's clock; None if it is absent."""


def unmasking(store: Store, settings: FederationSettings, summary: Summary, created: Created) -> dict[str, Any] | None:
    """Return who helped to remove the masks of a round, when, and what went wrong; None without secure aggregation.

    `seconds` is each client's time from the frozen cohort to its answer. `counted` lists the clients whose answers
    were used, and `refused` those that sent shares which were not dealt to them. `disputes`, as (dealer, complainant),
    and `faulty` dealers are those that are new in this round.
    """
    if settings.secure_aggregation is None:
        return None
    name = settings.name
    round_ = summary.round
    outcome = read_outcome(store, name, round_)
    before = read_last_outcome(store, settings, round_)
    frozen = created(keys.Cohort(name, round_)) or 0.0
    answers = {client: created(keys.UnmaskAnswer(name, client, round_)) for client in settings.roster}
    seconds = {client: round(max(0.0, at - frozen), 3) for client, at in answers.items() if at is not None}
    return {
        "counted": sorted(outcome.answers),
        "seconds": seconds,
        "void_because": summary.void_because,
        "refused": _refused(store, settings, outcome, seconds),
        "disputes": [list(pair) for pair in outcome.disputes if before is None or pair not in before.disputes],
        "faulty": [client for client in outcome.faulty if before is None or client not in before.faulty],
    }


def _refused(store: Store, settings: FederationSettings, outcome: Outcome, answered: Mapping[str, float]) -> list[str]:
    """Return the clients whose answers are invalid. A valid answer that came too late is not a fault."""
    unused = [client for client in answered if client not in outcome.answers]
    if not unused:
        return []
    from fedbucket.aggregator.unmasking import open_unmasking, read_answers  # lazy: needs an optional library

    key = str(keys.Cohort(settings.name, outcome.round))
    cohort = Cohort.from_bytes(store.read(key), key)
    try:
        checker = open_unmasking(store, settings, cohort, ReadCache())
    except CohortUnreadable:  # the round was pruned, so its answers cannot be checked
        return []
    given = read_answers(store, settings, cohort, unused)
    return [client for client, answer in given.items() if answer is None or not checker.accepts(answer[0])]
