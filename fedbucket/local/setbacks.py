"""Warn if a run's final model is clearly worse than an earlier model of the run or, after FedAvg, the pooled one."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from statistics import pstdev
from typing import Any

from fedbucket.learners.results.baseline_checks import is_overall_error
from fedbucket.learners.results.comparison import is_accuracy, metric_order
from fedbucket.learners.results.lenient import as_numbers
from fedbucket.learners.results.scores import PERPLEXITY, Scores, combine_scores, drop_label_metrics, gains, is_error
from fedbucket.local.comparison import Comparison
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FedAdaptive, FederationSettings
from fedbucket.wording import count, label, metric

_TEST_SET = ""
# Scores whose best value is 1. Recall and the like are not among them, because an untrained model can excel at one.
_OVERALL_SCORE = re.compile(
    r"acc|auc|auroc|dice|dsc|iou|jaccard|f1|r2|concordance|c.?index|kappa|mcc|ssim|top.?\d|^score$"
)
_MIN_SCORE_DROP = 0.03
_MIN_GAP_TO_POOLED = 0.02
_MIN_ERROR_RISE = 0.25  # relative to the earlier error
_MIN_SHARE_OF_CONSTANT = 0.05  # the rise of an error that stays tiny beside a constant's does not matter
_STANDARD_ERRORS = 2
_EPOCHS_FACTOR = 4


def warn_of_setbacks(
    comparison: Comparison, rounds: Sequence[Mapping[str, Any]], settings: FederationSettings
) -> Iterator[Notice]:
    """Yield the warnings. `rounds` are the lines of rounds.jsonl, which have metrics only with a test set."""
    sets = [_TEST_SET] if _TEST_SET in comparison.federated else list(comparison.federated)
    final = _combine(comparison.federated, sets)
    if final is None:
        return
    rows = "the test set" if sets == [_TEST_SET] else "the sites' own held-out rows"
    constant = _combine(comparison.constant, sets)
    initial = _combine(comparison.initial, sets)
    names = metric_order(drop_label_metrics(final.metrics), final.leading_metric)
    names.sort(key=is_error)  # a score is easier to read than a loss
    if PERPLEXITY in names:  # the accuracy of tokens can fall while a language model improves
        names = [PERPLEXITY]
    if final.leading_metric is not None:  # so can the accuracy of a mask, once a model starts to find lesions
        names = [name for name in names if not is_accuracy(name)]

    setbacks = []
    for name in names:
        if initial is not None and _is_worse_than(name, final, initial, constant):
            change = _describe_change(name, final, initial.metrics[name], rows)
            sentence = f"The final model is worse than before training: {change}."
            remedy = f"Keep the initial model, or freeze more of its layers. {_suggest_settings(settings)}"
            setbacks.append(Notice("worsened", sentence, remedy=remedy))
            break

    by_round = {line["round"] + 1: as_numbers(line.get("metrics")) for line in rounds}
    for name in names:
        values = {number: metrics[name] for number, metrics in by_round.items() if name in metrics}
        if not values or sets != [_TEST_SET]:
            continue
        best_round = (min if is_error(name) else max)(values, key=values.__getitem__)
        if _is_clearly_worse(name, final, values[best_round], constant, _estimate_margin(name, final)):
            change = _describe_change(name, final, values[best_round], rows)
            sentence = f"The final model is worse than the best one, after {count(best_round, 'round')}: {change}."
            setbacks.append(Notice("worsened", sentence, remedy=_suggest_settings(settings)))
            break
    yield from setbacks

    pooled = _combine(comparison.pooled, sets)
    gap = _describe_gap(names, final, pooled, constant)
    if gap is not None and _takes_local_epochs(settings):
        yield _warn_of_short_training(f"On {rows}, {gap}", settings, has_worsened=bool(setbacks))


def _takes_local_epochs(settings: FederationSettings) -> bool:
    return not settings.uses_dp and not settings.takes_finished_weights and settings.train.batch_size is not None


def _describe_gap(names: Sequence[str], final: Scores, pooled: Scores | None, constant: Scores | None) -> str | None:
    """Return both models' values of the first overall metric, if the pooled model is clearly better in it."""
    if pooled is None:
        return None
    overall = [name for name in names if _is_overall_score(name) or is_overall_error(name)]
    auc_gain = gains(final, pooled).get("auc")
    if auc_gain is None or auc_gain.high is None:  # with so few events, no rough margin holds either
        overall = [name for name in overall if name != "auc"]
    if not overall or not _is_worse_than(overall[0], final, pooled, constant, _MIN_GAP_TO_POOLED):
        return None
    name = overall[0]
    return f"its {label(name)} is {metric(name, final.metrics[name])}, against {metric(name, pooled.metrics[name])}"


def _warn_of_short_training(gap: str, settings: FederationSettings, has_worsened: bool) -> Notice:
    sentence = "The federated model is clearly worse than the pooled one."
    if has_worsened:  # more steps would make such a model worse still
        return Notice("not-converged", sentence, gap)
    setting = "local_epochs" if settings.is_external else "train.local_epochs"
    more_epochs = _EPOCHS_FACTOR * settings.train.local_epochs
    remedy = f"Training may have stopped too early: try more {setting}, such as {more_epochs}."
    return Notice("not-converged", sentence, gap, remedy)


def _combine(by_set: Mapping[str, Scores], sets: Sequence[str]) -> Scores | None:
    if not sets or not by_set.keys() >= set(sets):
        return None
    return combine_scores([by_set[name] for name in sets])


def _is_worse_than(
    name: str, final: Scores, other: Scores, constant: Scores | None, min_drop: float = _MIN_SCORE_DROP
) -> bool:
    if name not in other.metrics:
        return False
    margin = _estimate_margin(name, final)
    gain = gains(final, other).get(name) if other.partial else None
    if gain is not None and gain.high is not None:  # a paired interval is narrower
        margin = gain.high - gain.gain
    return _is_clearly_worse(name, final, other.metrics[name], constant, margin, min_drop)


def _is_clearly_worse(
    name: str, final: Scores, earlier: float, constant: Scores | None, margin: float, min_drop: float = _MIN_SCORE_DROP
) -> bool:
    """Return whether a metric has worsened by enough to matter, and by more than the `margin` of chance."""
    value = final.metrics[name]
    if is_overall_error(name):
        constant_error = constant.metrics.get(name, 0) if constant else 0
        return value - earlier > max(margin, _MIN_ERROR_RISE * abs(earlier), _MIN_SHARE_OF_CONSTANT * constant_error)
    if not _is_overall_score(name) or earlier > 1:
        return False
    return earlier - value > max(margin, min_drop)


def _is_overall_score(name: str) -> bool:
    return not is_error(name) and bool(_OVERALL_SCORE.search(name.lower()))


def _estimate_margin(name: str, scores: Scores) -> float:
    """Return by how much a metric varies between test sets: by the jackknife, or else roughly, by their size."""
    replicates = [metrics[name] for metrics in scores.partial if name in metrics]
    if len(replicates) > 1:
        return _STANDARD_ERRORS * pstdev(replicates) * math.sqrt(len(replicates) - 1)
    value = abs(scores.metrics[name])
    deviation = value if is_error(name) else math.sqrt(abs(value * (1 - value)))
    return _STANDARD_ERRORS * deviation / math.sqrt(scores.rows)


def _describe_change(name: str, final: Scores, earlier: float, rows: str) -> str:
    return f"its {label(name)} went from {metric(name, earlier)} to {metric(name, final.metrics[name])} on {rows}"


def _suggest_settings(settings: FederationSettings) -> str:
    if settings.is_external:
        rate = "learning_rate"
    elif isinstance(settings.strategy, FedAdaptive):
        rate = "strategy.learning_rate"
    else:
        rate = "train.learning_rate"
    remedy = f"Try a smaller {rate}, or fewer rounds."
    if settings.uses_dp:
        remedy += " If the noise is the cause, train fewer weights, or use more examples or a larger ε."
    return remedy
