"""End a round's wait for secret shares at once, after a stop request.

The shares that have arrived are used if they suffice. Otherwise the outcome is "stopped", and the sum stays masked: no
other cohort is ever formed for the round. The outcome is created once, so a call that unmasks and a call that discards
cannot both succeed. `replaced_updates.discard_if_stopped` then commits the final model.

The aggregator also requests a stop itself, once too few clients remain for the next quorum. The clients have paid for
the open round, so that stop ends the wait only if the missing shares cannot come any more.
"""

from collections.abc import Sequence

from fedbucket.aggregator.frozen import Frozen, find_frozen, freeze_record
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.replaced_updates import as_discarded
from fedbucket.aggregator.round_inputs import read_last_outcome
from fedbucket.aggregator.studies import has_departed
from fedbucket.aggregator.unmasking import (
    compute_outcome,
    list_asked,
    open_unmasking,
    outcome_without_quorum,
    read_answers,
    select_accepted,
)
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import Refused
from fedbucket.protocol.masking.numbers import threshold
from fedbucket.protocol.public import starting_clients
from fedbucket.protocol.records import Cohort, Outcome, Stop
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store, exists


def end_if_stopped(
    store: Store, settings: FederationSettings, cohort: Cohort, event_id: str, cache: ReadCache
) -> Frozen[Outcome] | None:
    """Return the round's outcome if a stop ends its wait for shares; None otherwise."""
    if not cohort.members:  # there is no sum to unmask
        return None
    stop = find(store, str(keys.Stop(settings.name)), Stop)
    if stop is None:
        return None
    if stop.missing and not is_threshold_out_of_reach(store, settings, cohort.round):  # the aggregator's own stop
        return None
    return end_unmasking(store, settings, cohort, stop, event_id, cache)


def is_threshold_out_of_reach(store: Store, settings: FederationSettings, round_: int) -> bool:
    """Return whether the clients that have sent their shares, or still can, are too few to unmask a round's sum."""
    clients = starting_clients(store, settings)
    lost = list_lost_answers(store, settings.name, round_, clients)
    return len(clients) - len(lost) < threshold(settings)


def list_lost_answers(store: Store, federation: str, round_: int, clients: Sequence[str]) -> list[str]:
    """Return the `clients` that have left without sending their shares. They have deleted the key to those shares."""
    departed = [client for client in clients if has_departed(store, federation, client)]
    return [client for client in departed if not _has_answered(store, keys.UnmaskAnswer(federation, client, round_))]


def end_unmasking(
    store: Store, settings: FederationSettings, cohort: Cohort, stop: Stop, event_id: str, cache: ReadCache
) -> Frozen[Outcome]:
    """Decide a non-empty cohort's outcome from the answers so far, and return the stored outcome."""
    key = str(keys.Outcome(settings.name, cohort.round))
    stored_outcome = find_frozen(store, key, Outcome)
    if stored_outcome is not None:
        return stored_outcome
    previous_outcome = read_last_outcome(store, settings, cohort.round)
    answers = read_answers(store, settings, cohort, list_asked(store, settings, previous_outcome))
    unmasking = open_unmasking(store, settings, cohort, cache)
    outcome = compute_outcome(unmasking, previous_outcome, select_accepted(unmasking, answers), event_id)
    if outcome.void:
        outcome = outcome_without_quorum(settings, as_discarded(cohort, stop), previous_outcome, event_id)
    return freeze_record(store, key, outcome)


def _has_answered(store: Store, key: keys.UnmaskAnswer) -> bool:
    try:
        return exists(store, str(key))
    except Refused:  # it exists, but is unreadable
        return True
