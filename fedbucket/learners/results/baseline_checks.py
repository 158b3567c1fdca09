"""Judge a baseline by its scores. Beating one that has failed is no gain from joining."""

import math
from collections.abc import Sequence

from fedbucket.learners.results.scores import ONE_SIDED_ERRORS, Scores, drop_label_metrics, gains, is_error
from fedbucket.protocol.notices import Notice
from fedbucket.wording import capitalize_first, join_first_few, label, metric

_FAILURE_FACTOR = 2  # by which a failed baseline's error exceeds those of both the constant and the federated model
_LEARNED_SHARE = 0.7  # of the constant's error, below which a model has clearly learned something
_CHANCE = 0.5
_BELOW_CHANCE = 0.4
_MIN_ROWS = 30  # a constant that is fitted to fewer rows is too good to judge by


def choose_error_metric(constant: Scores) -> str | None:
    """Return the metric by which a model is compared with the constant: the loss, another error, or the accuracy."""
    errors = [name for name in constant.metrics if is_overall_error(name)]
    return next((name for name in ("loss", *errors, "accuracy") if name in constant.metrics), None)


def is_overall_error(name: str) -> bool:
    """Return whether a metric is an error that a constant cannot make 0, as it can a rate of false positives."""
    if any(word in name.lower().split("_") for word in ONE_SIDED_ERRORS):
        return False
    return is_error(name) and not name.lower().startswith(("false", "calibration", "ece"))


def _read_error(scores: Scores, name: str) -> float:
    value = scores.metrics.get(name, math.nan)
    return value if is_error(name) else 1 - value


def has_learned(model: Scores, constant: Scores, name: str | None) -> bool:
    """Return whether a model's error in the metric `name` is far below the constant's."""
    return name is not None and 0 <= _read_error(model, name) < _LEARNED_SHARE * _read_error(constant, name)


def describe_failure(baseline: Scores, federated: Scores, constant: Scores | None) -> str | None:
    """Return why a baseline counts as failed, if it does. All scores are on the same rows."""
    name = choose_error_metric(constant or federated)
    if name is None or name not in federated.metrics:
        return None
    if name not in baseline.metrics:
        return f"its {label(name)} is not finite"
    if constant is None or constant.rows < _MIN_ROWS:
        return None
    failed = _list_below_chance(baseline, federated, constant) if _is_no_better(baseline, constant, name) else []
    limit = _FAILURE_FACTOR * max(_read_error(constant, name), _read_error(federated, name))
    if 0 < limit < _read_error(baseline, name):
        failed.insert(0, name)

    gains_over_constant = gains(baseline, constant)
    leading = gains_over_constant.get(federated.leading_metric or "accuracy")
    if leading is not None and (leading.gain if leading.low is None else leading.low) > 0:
        return None  # a site that lacks some classes has a high loss, however well it trains
    for name in failed:
        highest_gain = gains_over_constant[name].high
        if highest_gain is None or highest_gain < 0:
            own_value, constant_value = (metric(name, scores.metrics[name]) for scores in (baseline, constant))
            return f"its {label(name)} is {own_value}, against {constant_value} for a constant prediction"
    return None


def _is_no_better(model: Scores, constant: Scores, name: str) -> bool:
    return _read_error(model, name) >= _read_error(constant, name)


def _list_below_chance(baseline: Scores, federated: Scores, constant: Scores) -> list[str]:
    """Return the measures of rank, such as the AUC, by which only the baseline has the rows in the wrong order."""
    of_constant = drop_label_metrics(constant.metrics)  # one of many labels can be in the wrong order by chance
    names = [name for name in gains(baseline, federated) if of_constant.get(name) == _CHANCE and not is_error(name)]
    return [name for name in names if baseline.metrics[name] < _BELOW_CHANCE < federated.metrics[name]]


def name_local_models(sites: Sequence[str]) -> str:
    """Return a phrase such as "the local-only models of north and south"."""
    return f"the local-only {'model' if len(sites) == 1 else 'models'} of {join_first_few(list(sites))}"


def warn_of_failure(baseline: str, reason: str) -> Notice:
    """Return the warning that a baseline, such as "the pooled model", is left out."""
    sentence = f"{capitalize_first(baseline)} failed: {reason}"
    return Notice("withheld", sentence, "It is left out of the comparison, and no gain over it is counted.")


def warn_of_work_limit(baselines: str, remedy: str = "") -> Notice:
    """Return the warning that some baselines could be better."""
    sentence = (
        f"{capitalize_first(baselines)} reached the limit of work, so the federated model's gain may be overstated."
    )
    return Notice("not-converged", sentence, remedy=remedy)
