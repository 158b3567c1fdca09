"""Diagnostics that guide the tuning of a local run: gradient norms, and whether the model beats a constant."""

import logging
import math
from collections.abc import Mapping
from statistics import fmean
from typing import Any

import numpy as np

from fedbucket.learners.results.comparison import is_accuracy
from fedbucket.learners.results.scores import RATIO, find_label, has_known_direction, is_error
from fedbucket.local.executor import Executor, value_of
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content.run_summary import GradientNorms, NormQuantiles, parse_run_summary

log = logging.getLogger(__name__)

NOT_PRIVATE = "not private: computed from the training rows without noise"

_MEASURED_EXAMPLES = 96  # how many examples' gradients are measured for each model, over all clients together
_MAX_CLIENTS = 8  # gradients are measured at no more than this many clients, spread evenly over the roster
# To count as better than the constant prediction, a model must close this fraction of the gap to a perfect score.
_MIN_GAIN = 0.05


def measure_gradients(pool: Executor, settings: FederationSettings, last_round: int) -> dict[str, Any]:
    """Return the entry `gradients` of summary.json. It is empty unless training clipped per-example gradients."""
    guarantee = settings.guarantee
    if guarantee is None or guarantee.unit != "example" or settings.uses_sums:
        return {}
    # With several local steps, the Ornstein-Uhlenbeck mechanism clips the inputs instead of the gradients.
    if guarantee.mechanism != "dp-sgd" and settings.train.local_epochs > 1:
        return {}
    if settings.is_self_tuning:  # there is no clip norm to choose, and the report plots those of the rounds
        return {}
    clip_norm = guarantee.clip_norm
    stride = math.ceil(len(settings.roster) / _MAX_CLIENTS)
    clients = settings.roster[::stride]
    examples_per_client = _MEASURED_EXAMPLES // len(clients)
    by_model = {}
    for name, round_ in (("first", 0), ("last", last_round)):
        jobs = [pool.submit("gradient_norms", client, round_, examples_per_client) for client in clients]
        try:
            norms = np.concatenate([value_of(job) for job in jobs])
        except RunStopped as error:  # the norms are optional, so the run's other results remain valid
            log.warning("gradient norms were not measured: %s", error)
            return {}
        norms = norms[np.isfinite(norms)]
        if len(norms):
            low, median, high = np.quantile(norms, [0.1, 0.5, 0.9]).tolist()
            clipped = float(np.mean(norms > clip_norm))
            by_model[name] = NormQuantiles(examples=len(norms), p10=low, median=median, p90=high, clipped=clipped)
    if not by_model:
        return {}
    gradients = GradientNorms(privacy=NOT_PRIVATE, clip_norm=clip_norm, models=by_model)
    return {"gradients": gradients.to_dict()}


def is_near_constant(summary: Mapping[str, Any]) -> bool:
    """Return whether there is no metric in which the federated model clearly beats the constant prediction.

    The models are compared on the test set, or else on the clients' held-out rows. Without either, the result is False.
    """
    fields = parse_run_summary(summary)
    metric_sets = [fields.metrics]
    if not fields.metrics.get("federated"):
        metric_sets = [client["metrics"] for client in fields.by_client.values()]

    federated_values: dict[str, list[float]] = {}
    constant_values: dict[str, list[float]] = {}
    for metrics in metric_sets:
        if not metrics.get("constant"):
            continue
        for name in (metrics["federated"].keys() & metrics["constant"].keys()) - {RATIO}:
            federated_values.setdefault(name, []).append(metrics["federated"][name])
            constant_values.setdefault(name, []).append(metrics["constant"][name])
    if summary.get("rehearsal") and "loss" in federated_values:
        federated_values = _drop_untested(federated_values)
    if fields.leading_metric is not None:
        names = _choose_mask_metrics(fields.leading_metric, constant_values)
        federated_values = {name: values for name, values in federated_values.items() if name in names}
    if not federated_values:
        return False

    gains = fields.gains.get("constant", {})
    known_names = [name for name in federated_values if has_known_direction(name)]
    for name in known_names or federated_values:
        lowest_gain = gains.get(name, {}).get("low")  # the lower end of the gain's confidence interval
        is_significant = lowest_gain is None or lowest_gain > 0  # without an interval, only the gain's size counts
        if is_significant and _beats_constant(name, fmean(federated_values[name]), fmean(constant_values[name])):
            return False
    return True


def _choose_mask_metrics(leading: str, constant_values: Mapping[str, list[float]]) -> list[str]:
    """Return the leading metric or, if a constant is perfect in it, as in sensitivity, all but the accuracy."""
    perfect = 0 if is_error(leading) else 1
    if leading in constant_values and not math.isclose(fmean(constant_values[leading]), perfect, abs_tol=_MIN_GAIN):
        return [leading]
    return [name for name in constant_values if not is_accuracy(name)]


def _drop_untested(values: Mapping[str, list[float]]) -> dict[str, list[float]]:
    """Drop a rehearsal's further measures without an interval, in one of which a useless model could win by chance."""
    untested = {name for name in values if find_label(name) is not None}
    if untested:
        untested.add("auc")  # the labels' mean
    return {name: by_set for name, by_set in values.items() if name not in {*untested, "r2", "mae"}}


def _beats_constant(metric: str, model: float, constant: float) -> bool:
    lower_is_better = is_error(metric)
    if lower_is_better:
        return constant - model > _MIN_GAIN * abs(constant)
    if 0 <= constant <= 1:
        headroom = 1 - constant  # the best value of most scores is 1
    else:
        headroom = abs(constant)  # the best value is unknown, so judge the gain relative to the constant's score
    return model - constant > _MIN_GAIN * headroom
