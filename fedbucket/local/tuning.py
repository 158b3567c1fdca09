"""What a local run reports to guide tuning: gradient norms, and whether the model beat the constant baseline."""

import logging
import math
from collections.abc import Mapping
from statistics import fmean
from typing import Any

import numpy as np

from fedbucket.learners.results.scores import is_error
from fedbucket.local.executor import Executor, value_of
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.settings import FederationSettings

log = logging.getLogger(__name__)

NOT_PRIVATE = "not private: computed from the training rows without noise"

_EXAMPLES = 96  # of all clients together, at each of two models
_MAX_CLIENTS = 8
_MIN_GAIN = 0.05  # the smallest gain that counts, as a share of the constant's score or error


def measure_gradients(pool: Executor, settings: FederationSettings, last_round: int) -> dict[str, Any]:
    """Return the entry `gradients` of summary.json; nothing unless single examples' gradients were clipped."""
    guarantee = settings.guarantee
    if guarantee is None or guarantee.unit != "example" or settings.uses_sums:
        return {}
    if guarantee.mechanism != "dp-sgd" and settings.train.local_epochs > 1:  # several convex steps clip the inputs
        return {}
    clip_norm: float = getattr(guarantee, "clip_norm", math.inf)
    clients = settings.roster[:: math.ceil(len(settings.roster) / _MAX_CLIENTS)]
    by_model = {}
    for name, round_ in (("first", 0), ("last", last_round)):
        jobs = [pool.submit("gradient_norms", client, round_, _EXAMPLES // len(clients)) for client in clients]
        try:
            norms = np.array([norm for job in jobs for norm in value_of(job) if math.isfinite(norm)])
        except RunStopped as error:  # the run's own results stand without it
            log.warning("gradient norms were not measured: %s", error)
            return {}
        if len(norms):
            low, median, high = np.quantile(norms, [0.1, 0.5, 0.9]).tolist()
            clipped = float(np.mean(norms > clip_norm))
            by_model[name] = {"examples": len(norms), "p10": low, "median": median, "p90": high, "clipped": clipped}
    if by_model:
        return {"gradients": {"privacy": NOT_PRIVATE, "clip_norm": clip_norm, "models": by_model}}
    return {}


def is_near_constant(summary: Mapping[str, Any]) -> bool:
    """Return whether the federated model is clearly better than the constant prediction in none of its metrics.

    The test set decides or, without one, the clients' held-out rows. Without either, the answer is False.
    """
    metric_sets = [summary["metrics"]]
    if not summary["metrics"].get("federated"):
        metric_sets = [client["metrics"] for client in summary["by_client"].values()]
    pairs = [(metrics["federated"], metrics["constant"]) for metrics in metric_sets if metrics.get("constant")]
    names = {name for federated, constant in pairs for name in federated.keys() & constant.keys()}
    gains = summary["gains"].get("constant", {})
    for name in names:
        values = [(model[name], constant[name]) for model, constant in pairs if name in model and name in constant]
        federated, constant = map(fmean, zip(*values, strict=True))
        lowest_gain = gains.get(name, {}).get("low")
        if _is_better(name, federated, constant) and (lowest_gain is None or lowest_gain > 0):
            return False
    return bool(names)


def _is_better(metric: str, model: float, constant: float) -> bool:
    if is_error(metric):
        return constant - model > _MIN_GAIN * abs(constant)
    headroom = 1 - constant if 0 <= constant <= 1 else abs(constant)  # most scores end at 1
    return model - constant > _MIN_GAIN * headroom
