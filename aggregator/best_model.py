"""Find the best global model of a federation with early stopping. `rounds` records it when the federation ends.

Models are compared by `stop.metric`, which the clients report with their updates. Each round's summary holds the best
value so far (`best`) and the number of evaluations since then that brought no improvement (`stale_rounds`).
"""

from fedbucket.aggregator.next_model import read_summary
from fedbucket.protocol import keys
from fedbucket.protocol.records import Best
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store


def find_best(store: Store, settings: FederationSettings, rounds: int) -> Best | None:
    """Return the best model of a federation that ended after `rounds` rounds.

    Return None without early stopping, if no client reported the metric, or if the last evaluated model was the best.
    Clients evaluate model R during round R. No round follows the final model, so that model is never evaluated and
    cannot be compared.
    """
    if not settings.stop.patience or rounds == 0:
        return None
    last_summary = read_summary(store, settings.name, rounds - 1)
    if last_summary is None or last_summary.best is None or last_summary.stale_rounds == 0:
        return None

    metric = settings.stop.metric
    # Search backwards for the last round that improved the metric. At least `stale_rounds` rounds have followed it,
    # and more if some rounds were void or reported no metric, because those are not counted as stale.
    for round_ in reversed(range(rounds - last_summary.stale_rounds)):
        summary = read_summary(store, settings.name, round_)
        if summary is None or summary.stale_rounds:
            continue
        # A round without the metric, directly after the best round, also has 0 stale rounds. So compare the value too.
        if summary.metrics.get(metric) == last_summary.best:
            model_key = str(keys.Model(settings.name, round_))
            return Best(federation=settings.name, round=round_, model=model_key, metric=metric, value=last_summary.best)
    return None
