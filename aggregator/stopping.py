"""Carry out an operator's stop request at once, instead of leaving it to the next sweep."""

from fedbucket.aggregator.replaced_updates import discard_if_stopped
from fedbucket.aggregator.rounds import Parent, aggregate, publish
from fedbucket.aggregator.studies import open_study
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.public import final_reason, newest_model, open_model
from fedbucket.protocol.records import Cohort, Stop
from fedbucket.protocol.settings import FederationSettings


def finish_stopped(parent: Parent, settings: FederationSettings, event_id: str) -> None:
    """Commit the final model of a federation whose stop was requested, unless another call is averaging a round.

    A closed round that can be averaged is averaged first. The stop then discards the round after it.
    """
    store = parent.store
    open_study(store, settings)  # ends a study's wait for approvals
    round_ = newest_model(store, settings.name) or 0
    while final_reason(open_model(store, settings.name, round_)) is None:
        _end_round(parent, settings, round_, event_id)
        newest = newest_model(store, settings.name) or 0
        if newest == round_:
            return
        round_ = newest
    publish(parent, settings.name, round_)  # for a final model, this writes finished.json


def _end_round(parent: Parent, settings: FederationSettings, round_: int, event_id: str) -> None:
    store = parent.store
    if discard_if_stopped(store, settings, round_):
        return
    cohort = find(store, str(keys.Cohort(settings.name, round_)), Cohort)
    if settings.secure_aggregation is not None and cohort is not None and cohort.members:
        from fedbucket.aggregator.stopped_unmasking import end_unmasking  # imported lazily: needs the extra "secure"

        # The stored request may be the aggregator's own, after which a sweep would still wait for shares.
        stop_key = str(keys.Stop(settings.name))
        end_unmasking(store, settings, cohort, Stop.from_bytes(store.read(stop_key), stop_key), event_id, parent.cache)
    aggregate(parent, settings.name, round_, event_id)
