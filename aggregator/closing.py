"""Read the state of an open round, and choose the cohort with which it closes. `cohort` has the rule itself."""

import logging
from collections.abc import Mapping, Sequence
from functools import partial

from fedbucket.aggregator.arrivals import Trigger, expects_later_receipt
from fedbucket.aggregator.cohort import close, discard
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.skipping import extend_deadline, lacks_only_skipped
from fedbucket.aggregator.studies import abandon_if_blocked, record_departures
from fedbucket.aggregator.time_limits import confirm_age
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.outages import is_folder
from fedbucket.protocol.public import (
    is_stopped,
    participants,
)
from fedbucket.protocol.records import Cohort, Receipt, Stop
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.retired import list_retired, require_current_methods
from fedbucket.protocol.stores import ObjectInfo, Store
from fedbucket.protocol.stores.together import request_concurrently

log = logging.getLogger(__name__)


def choose_cohort(
    store: Store,
    cache: ReadCache,
    settings: FederationSettings,
    round_: int,
    model_info: ObjectInfo,
    event_id: str,
    trigger: Trigger,
) -> Cohort | None:
    """Return the cohort with which the round can close now; None while it stays open, or another call will close it.

    Args:
        model_info: the metadata of the round's model, whose age is the age of the round.

    Raises:
        RetiredStudy: the study has a retired method, and no stop was requested.
    """
    if list_retired(settings) and not is_stopped(store, settings.name):
        require_current_methods(settings)
    age = _measure_age(store, settings, round_, model_info)
    asked = participants(store, settings, round_)
    listing = list_receipts(store, settings, round_)
    is_overdue = age >= settings.round.deadline
    if (
        isinstance(trigger, keys.Receipt)
        and not is_overdue
        and _can_defer(store, cache, settings, trigger, asked, listing)
    ):
        return None

    receipts = _read_receipts(store, cache, listing)
    if settings.in_consortium:  # in a consortium, a member that has left counts as withdrawn
        unanswered = set(asked) - receipts.keys()
        new_withdrawals = record_departures(store, settings.name, round_, unanswered)
        if new_withdrawals:
            receipts = _read_receipts(store, cache, list_receipts(store, settings, round_))

    cohort = _close_unless_awaiting(store, settings, round_, asked, receipts, age, event_id)
    has_no_updates_to_average = cohort is None or cohort.void
    # Only a consortium's study can be abandoned. A round that closes with updates is averaged first.
    if settings.in_consortium and has_no_updates_to_average:
        overdue_clients: Sequence[str] = ()
        if cohort is not None and age >= settings.longest_wait:
            overdue_clients = cohort.absent
        abandon_if_blocked(store, settings, round_, overdue_clients)

    stop = _read_stop(store, settings.name)
    if stop is not None:
        # `stop.missing` names clients only if `abandon_if_blocked` requested the stop.
        return discard(settings, round_, asked, receipts, event_id, abandoned=bool(stop.missing))
    num_accepted = sum(receipt.outcome == "accepted" for receipt in receipts.values())
    if cohort is None and is_overdue and num_accepted < settings.round.quorum:
        log.warning("%s: round %d is past its deadline, without its quorum", settings.name, round_)
    return cohort


def _read_stop(store: Store, federation: str) -> Stop | None:
    """Return the request to stop the federation; None if there is none."""
    if not is_stopped(store, federation):
        return None
    return find(store, str(keys.Stop(federation)), Stop)


def _measure_age(store: Store, settings: FederationSettings, round_: int, model_info: ObjectInfo) -> float:
    # If the store's clock was set back, the model's creation time lies in the future, which postpones the deadline.
    # If it lies more than one deadline ahead, treat the round as overdue instead of waiting for the clock.
    # At the age `longest_wait`, a round closes even without a quorum, as a void round.
    was_clock_set_back = model_info.created - model_info.now > settings.round.deadline
    age = settings.longest_wait if was_clock_set_back else model_info.age
    if is_folder(store):
        age = confirm_age(store, settings.name, round_, model_info, settings.longest_wait)
    return age


def _close_unless_awaiting(
    store: Store,
    settings: FederationSettings,
    round_: int,
    asked: Sequence[str],
    receipts: Mapping[str, Receipt],
    age: float,
    event_id: str,
) -> Cohort | None:
    """Apply `close`, with an earlier deadline for skipped clients and a later one for those that started late."""
    cohort = close(settings, round_, asked, receipts, age, event_id)
    if cohort is None:
        if lacks_only_skipped(store, settings, round_, asked, receipts):
            return close(settings, round_, asked, receipts, settings.round.deadline, event_id)
        return None
    if cohort.absent and not cohort.void and age < extend_deadline(store, settings, round_, cohort.absent):
        return None
    return cohort


def _can_defer(
    store: Store,
    cache: ReadCache,
    settings: FederationSettings,
    key: keys.Receipt,
    asked: Sequence[str],
    listing: Mapping[str, ObjectInfo],
) -> bool:
    """Return whether the call for this receipt may leave a round that is within its deadline to a later call."""
    own = listing.get(key.client)
    if own is None or not expects_later_receipt(store, settings, key, asked, listing):
        return False
    # A rejection or a withdrawal can put the quorum out of reach, which a listing does not show.
    return _read_receipt(store, cache, own).outcome == "accepted" and not is_stopped(store, settings.name)


def list_receipts(store: Store, settings: FederationSettings, round_: int) -> dict[str, ObjectInfo]:
    """List the round's receipts, by client."""
    roster = set(settings.roster)
    listing = list_keys(store, keys.receipts(settings.name, round_), keys.Receipt)
    return {key.client: info for key, info in listing.items() if key.client in roster}


def _read_receipts(store: Store, cache: ReadCache, listing: Mapping[str, ObjectInfo]) -> dict[str, Receipt]:
    """Return the listed receipts by client, from the cache where possible."""
    receipts = request_concurrently(store, partial(_read_receipt, store, cache), list(listing.values()))
    return dict(zip(listing, receipts, strict=True))


def _read_receipt(store: Store, cache: ReadCache, info: ObjectInfo) -> Receipt:
    def read() -> Receipt:
        return Receipt.from_bytes(store.read(info.key, info.version), info.key)

    return cache.find(store.url, info.key, info.version, read)
