"""Read the records of a round's secure aggregation from the coordinator's bucket, for its line of rounds.jsonl.

Each client, as a *dealer*, gives the other clients shares of its secrets. After the round closes, each client sends the
coordinator an *answer* with the shares that are needed to remove the masks from the sum.
"""

from collections.abc import Callable, Iterable
from typing import Any

from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.round_inputs import read_last_outcome, read_outcome
from fedbucket.protocol import keys
from fedbucket.protocol.errors import CohortUnreadable
from fedbucket.protocol.records import Cohort, Outcome, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store

Created = Callable[[keys.Key], float | None]
"""Returns when an object was created, in seconds since 1970, by the store's clock; None if it is absent."""


def summarize_unmasking(
    store: Store, settings: FederationSettings, summary: Summary, created: Created
) -> dict[str, Any] | None:
    """Return who helped to remove the masks of a round, when, and what went wrong; None without secure aggregation.

    Returns:
        counted: the clients whose secret shares were used to remove the masks.
        seconds: the time from the round's closing until each client sent its shares.
        void_because: why the round is void, or None.
        refused: the clients whose answers cannot be parsed, or have shares that were not dealt to them.
        disputes: this round's new (dealer, client) pairs, in which the client reports an invalid share from the dealer.
        faulty: the clients that were first found in this round to have dealt inconsistent shares.
    """
    if settings.secure_aggregation is None:
        return None
    name = settings.name
    round_ = summary.round
    outcome = read_outcome(store, name, round_)
    previous = read_last_outcome(store, settings, round_)
    # An outcome also lists the findings of earlier rounds, so the previous one shows which are new.
    known_disputes = previous.disputes if previous else ()
    known_faulty = previous.faulty if previous else ()

    closed_at = created(keys.Cohort(name, round_)) or 0.0  # a round closes when its cohort is stored
    seconds = {}
    for client in settings.roster:
        answered_at = created(keys.UnmaskAnswer(name, client, round_))
        if answered_at is not None:
            seconds[client] = round(max(0.0, answered_at - closed_at), 3)
    return {
        "counted": sorted(outcome.answers),
        "seconds": seconds,
        "void_because": summary.void_because,
        "refused": _list_refused(store, settings, outcome, answering_clients=seconds.keys()),
        "disputes": [list(pair) for pair in outcome.disputes if pair not in known_disputes],
        "faulty": [client for client in outcome.faulty if client not in known_faulty],
    }


def _list_refused(
    store: Store, settings: FederationSettings, outcome: Outcome, answering_clients: Iterable[str]
) -> list[str]:
    """Return the clients whose answers are invalid. A valid answer that came too late is not a fault."""
    unused = [client for client in answering_clients if client not in outcome.answers]
    if not unused:
        return []
    from fedbucket.aggregator.unmasking import open_unmasking, read_answers  # lazy: needs an optional library

    key = str(keys.Cohort(settings.name, outcome.round))
    cohort = Cohort.from_bytes(store.read(key), key)
    try:
        checker = open_unmasking(store, settings, cohort, ReadCache())
    except CohortUnreadable:  # the round was pruned, so its answers cannot be checked
        return []
    refused = []
    for client, stored in read_answers(store, settings, cohort, unused).items():
        if stored is None:  # the answer cannot be parsed
            refused.append(client)
            continue
        answer, _ = stored
        if not checker.accepts(answer):
            refused.append(client)
    return refused
