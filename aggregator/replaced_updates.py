"""Find accepted updates that were replaced or lost, and let a stop end the study that they block.

A frozen cohort is never changed, and never averaged in part. A stop discards its round as a whole, so that the final
model has the weights of the last completed round.
"""

from contextlib import suppress

from fedbucket.aggregator.frozen import find_frozen, freeze_record
from fedbucket.aggregator.next_model import commit
from fedbucket.aggregator.round_inputs import open_member, read_last_outcome
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import AlreadyExists, CohortUnreadable, NotFound, Refused
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.records import Cohort, Discarded, Outcome, Receipt, Stop, StoredUpdate
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.retired import list_retired
from fedbucket.protocol.stores import Store, exists


def list_replaced(store: Store, federation: str, round_: int) -> list[str]:
    """Return the keys of the updates that a round needs, and that are no longer the ones that it accepted."""
    replaced = []
    for update in _list_accepted(store, federation, round_):
        with suppress(Refused):  # the caller may read the rounds, but not this update
            if not _has_same_version(store, update) and not _is_intact(store, update):
                replaced.append(update.key)
    return replaced


def discard_if_stopped(store: Store, settings: FederationSettings, round_: int) -> bool:
    """Commit the final model if a stop was requested and the round's frozen cohort cannot be averaged.

    That is so if an update cannot be read, if the stop has ended its unmasking, or if the study has a retired method.

    Returns:
        Whether the round is discarded.
    """
    name = settings.name
    stop = find(store, str(keys.Stop(name)), Stop)
    frozen = find_frozen(store, str(keys.Cohort(name, round_)), Cohort)
    if stop is None or frozen is None:
        return False
    key = str(keys.Discarded(name, round_))
    if not exists(store, key):
        replaced = tuple(update.key for update in frozen.record.members if not _is_intact(store, update))
        can_be_averaged = not replaced and not list_retired(settings) and not _stays_masked(store, name, round_)
        if can_be_averaged or exists(store, str(keys.Model(name, round_ + 1))):
            return False
        with suppress(AlreadyExists):
            store.create(key, Discarded(federation=name, round=round_, replaced=replaced).to_bytes())

    cohort = as_discarded(frozen.record, stop)
    if settings.secure_aggregation is not None:
        from fedbucket.aggregator.unmasking import outcome_without_quorum  # needs the extra "secure"

        previous_outcome = read_last_outcome(store, settings, round_)
        outcome = outcome_without_quorum(settings, cohort, previous_outcome, cohort.frozen_by)
        freeze_record(store, str(keys.Outcome(name, round_)), outcome)
    commit(store, settings, cohort, workers=1)
    return True


def as_discarded(cohort: Cohort, stop: Stop) -> Cohort:
    """Return the void cohort from which a discarded round's model and summary follow. It is never stored."""
    abandoned = True if stop.missing else None
    return cohort.model_copy(update={"members": (), "void": True, "stopped": True, "abandoned": abandoned})


def _stays_masked(store: Store, federation: str, round_: int) -> bool:
    outcome = find(store, str(keys.Outcome(federation, round_)), Outcome)
    return outcome is not None and outcome.void_because == "stopped"


def _list_accepted(store: Store, federation: str, round_: int) -> list[StoredUpdate]:
    cohort = find(store, str(keys.Cohort(federation, round_)), Cohort)
    if cohort is not None:
        return list(cohort.members)
    listing = list_keys(store, keys.receipts(federation, round_), keys.Receipt)
    receipts = [find(store, str(key), Receipt) for key in listing]
    return [receipt.update for receipt in receipts if receipt and receipt.update]


def _has_same_version(store: Store, update: StoredUpdate) -> bool:
    try:
        return store.stat(update.key).version == update.version
    except NotFound:
        return False


def _is_intact(store: Store, update: StoredUpdate) -> bool:
    try:
        open_member(store, update)
    except CohortUnreadable:
        return False
    return True
