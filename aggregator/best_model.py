"""Find the global model with the best shared metric, in a federation with early stopping."""

from fedbucket.aggregator.next_model import read_summary
from fedbucket.protocol import keys
from fedbucket.protocol.records import Best
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store


def find_best(store: Store, settings: FederationSettings, rounds: int) -> Best | None:
    """Return the best model of a federation that ended after `rounds` rounds; None unless a later one was worse.

    Clients evaluate model R in round R, so the final model has no shared metric.
    """
    metric = settings.stop.metric
    last = None
    if settings.stop.patience and rounds:
        last = read_summary(store, settings.name, rounds - 1)
    if last is None or last.best is None or not last.stale_rounds:
        return None
    for round_ in reversed(range(rounds - last.stale_rounds)):
        summary = read_summary(store, settings.name, round_)
        if summary is not None and not summary.stale_rounds and summary.metrics.get(metric) == last.best:
            model = str(keys.Model(settings.name, round_))
            return Best(federation=settings.name, round=round_, model=model, metric=metric, value=last.best)
    return None
