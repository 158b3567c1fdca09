"""Estimate a final model's scores from the totals of its scoring rounds. This costs no further privacy budget.

In R rounds with the sampling probability q, an example is counted W ~ Binomial(R, q) times. Multiplied by E[W]/E[W²],
a count has a variance equal to its mean, over the draws of the test set and of the samples together. The tables'
estimators assume just that, so they get these *effective* counts. A site that misses a round only lowers the variance.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedbucket.learners.evaluation.figures import LARGEST_ERROR, TOO_FEW, TOO_WIDE, Evaluation, gather_metrics
from fedbucket.learners.evaluation.risk_figures import evaluate_risks
from fedbucket.learners.evaluation.risk_sums import RiskCounts
from fedbucket.learners.results.intervals import (
    MIN_CLARITY,
    Estimate,
    Z,
    divide_sums,
    estimate_from_bounds,
    estimate_from_sd,
    find_selection_factor,
)
from fedbucket.learners.results.scores import RATIO
from fedbucket.networks.tasks.score_vectors import CLASS_WEIGHT, FAILED_WEIGHT, decode_risks, weigh_scores
from fedbucket.protocol.scoring import CLASSES, COUNT, FAILED, FIRST_SCORE, ScoredRound, ScoreRecord, find_clamped_cells
from fedbucket.protocol.sums import Total

OUT_OF_RANGE = "many values were outside the range from 0 to 1"
MANY_FAILED = "scoring failed for too many held-out examples"

_CHANCE_MARGIN = 0.02
_CHANCE_AUC = 0.5
_MIN_CLAMPED_CLARITY = 3.5  # standard deviations; noise alone must rarely withhold one of 16 scores
_MIN_EVENT_CLARITY = 5  # standard deviations of the noise that the events need for predicted over observed


@dataclass(frozen=True)
class PrivateScore:
    """A model's scores, and the figures by which they are judged.

    Attributes:
        may_be_chance: whether the interval of the accuracy or the AUC reaches down to that of a constant prediction.
        is_at_chance: whether the estimate itself is hardly above that, too.
    """

    evaluation: Evaluation
    may_be_chance: bool = False
    is_at_chance: bool = False


class _PooledRounds:
    """The `total` of several rounds, in effective counts."""

    def __init__(self, rounds: Sequence[ScoredRound], sampling_probability: float) -> None:
        factor = sampling_probability / (1 + (len(rounds) - 1) * sampling_probability)
        sums = np.sum([scored.sums for scored in rounds], axis=0)
        noise_sd = math.hypot(*(scored.noise_sd for scored in rounds))
        self.total = Total(factor * sums, factor * noise_sd)
        self._effective_share = factor * len(rounds)

    def read(self, cell: int, weight: float) -> Estimate:
        """Return a cell's sum, with the error of its noise."""
        return estimate_from_sd(float(self.total.values[cell]) / weight, self.total.noise_sd / weight)

    def count_examples(self, effective: Estimate) -> Estimate:
        """Return the number of examples behind an effective count."""
        sampling_variance = max(effective.value, 0.0) * max(1 - self._effective_share, 0.0)
        error = math.sqrt(effective.error**2 + sampling_variance)
        return estimate_from_sd(effective.value / self._effective_share, error / self._effective_share)


def estimate_score(record: ScoreRecord, names: Sequence[str], sampling_probability: float) -> PrivateScore:
    """Return the scores of a record with at least one round.

    Args:
        names: `metrics.scores`. Without any, the cells that the sites have filled decide between accuracy and AUC.
    """
    pooled = _PooledRounds(record.rounds, sampling_probability)
    failures = pooled.read(FAILED, FAILED_WEIGHT)
    if failures.value <= MIN_CLARITY * failures.error:
        return _estimate_metrics(record, names, sampling_probability, failed=0.0)

    failed = pooled.count_examples(failures).value
    score = _estimate_metrics(record, names, sampling_probability, failed)
    evaluation = score.evaluation
    examples = evaluation.row_count.value if evaluation.row_count else 0.0
    # A failed example counts as 0, which lowers a score by at most the failures' share.
    smallest_error = min((metric.error for metric in evaluation.metrics.values()), default=0.0)
    if failed > smallest_error * examples:
        return PrivateScore(Evaluation(row_count=evaluation.row_count, withheld=MANY_FAILED))
    return score


def _estimate_metrics(
    record: ScoreRecord, names: Sequence[str], sampling_probability: float, failed: float
) -> PrivateScore:
    """Return the scores in which the `failed` examples count as 0."""
    pooled = _PooledRounds(record.rounds, sampling_probability)
    weight = weigh_scores(len(names))
    count = pooled.read(COUNT, weight)
    examples = pooled.count_examples(count)
    means = {}
    for cell, name in enumerate(names or ["accuracy"], start=FIRST_SCORE):
        means[name] = _estimate_mean(pooled.read(cell, weight), count)
    if names:
        clamped = dict.fromkeys(_list_clamped_scores(pooled, names), OUT_OF_RANGE)
        evaluation = gather_metrics({**means, **clamped}, examples)
        if clamped and evaluation.withheld:
            evaluation = evaluation.model_copy(update={"withheld": OUT_OF_RANGE})
        return PrivateScore(evaluation)

    risk_score, examples_with_risk = _estimate_risks(record, sampling_probability)
    fewest_with_risk, _ = examples_with_risk.ends
    classified = examples.value - failed
    if fewest_with_risk > max(classified, 0):
        return risk_score
    # One standard deviation is added, because noise that lowers this count would hide a warning.
    largest_class = (float(pooled.total.values[CLASSES].max()) + pooled.total.noise_sd) / CLASS_WEIGHT
    accuracy = means["accuracy"]
    may_be_chance = isinstance(accuracy, Estimate) and accuracy.ends[0] <= largest_class / count.value
    majority_share = (largest_class - pooled.total.noise_sd / CLASS_WEIGHT) / count.value
    is_at_chance = may_be_chance and _is_at_chance(accuracy, majority_share)
    return PrivateScore(gather_metrics(means, examples), may_be_chance, is_at_chance)


def _is_at_chance(estimate: Estimate | str, chance: float) -> bool:
    return isinstance(estimate, Estimate) and estimate.value < chance + _CHANCE_MARGIN


def _list_clamped_scores(pooled: _PooledRounds, names: Sequence[str]) -> list[str]:
    """Return the scores whose clamped examples stand out from the noise."""
    flags = pooled.total.values[find_clamped_cells(len(names))]
    threshold = _MIN_CLAMPED_CLARITY * pooled.total.noise_sd
    return [name for name, total in zip(names, flags, strict=True) if total > threshold]


def _estimate_mean(centred_sum: Estimate, count: Estimate) -> Estimate | str:
    """Return the mean of scores s from Σ(2s − 1), or why it is withheld.

    Scores in [0, 1] with the mean m have a variance of at most m(1 − m). As in Agresti and Coull (1998), that m is
    first moved towards 1/2.
    """
    if count.value <= 0:
        return TOO_FEW
    shrunk_mean = min(abs(centred_sum.value), count.value) / (count.value + Z**2)
    sampling_error = estimate_from_sd(0.0, math.sqrt(count.value * (1 - shrunk_mean**2)))
    centred = divide_sums(centred_sum, count, offset=sampling_error)
    if centred is None:
        return TOO_FEW
    value, low, high = ((1 + number) / 2 for number in (centred.value, *centred.ends))
    mean = estimate_from_bounds(value, low, high)
    return mean.within(0, 1) if mean.error <= LARGEST_ERROR else TOO_WIDE


def _estimate_risks(record: ScoreRecord, sampling_probability: float) -> tuple[PrivateScore, Estimate]:
    """Return the score of risks and their number of examples: from the second stage, unless all of it was void."""
    first_round, *second_stage = record.rounds
    pooled = _PooledRounds(second_stage or [first_round], sampling_probability)
    risks = decode_risks(pooled.total, record.edges if second_stage else ())
    count = estimate_from_sd(float(risks.counts.sum()), risks.noise_sd * math.sqrt(risks.counts.size))
    examples = pooled.count_examples(count)

    auc, ratio = _estimate_auc_and_ratio(risks)
    # A nearly constant risk fills one bin, so its AUC is withheld as too wide. That must not hide the warning.
    may_be_chance = auc.ends[0] <= _CHANCE_AUC if isinstance(auc, Estimate) else auc == TOO_WIDE
    is_at_chance = may_be_chance and _is_at_chance(auc, _CHANCE_AUC)
    evaluation = gather_metrics({"auc": auc, RATIO: ratio}, examples)
    return PrivateScore(evaluation, may_be_chance=may_be_chance, is_at_chance=is_at_chance), examples


def _estimate_auc_and_ratio(risks: RiskCounts) -> tuple[Estimate | str, Estimate | str]:
    """Return the tables' estimates, or why they are withheld, with a further allowance for few events.

    With few events, an interval is narrow enough to be reported mainly when noise has raised their count.
    """
    evaluation = evaluate_risks(risks)
    results: dict[str, Estimate | str] = {**evaluation.metrics, **evaluation.withheld_metrics}
    (counts,) = risks.counts  # shape (outcomes, bins)
    clarities = counts.sum(axis=1) / (risks.noise_sd * math.sqrt(counts.shape[1]))
    _, event_clarity = clarities.tolist()
    auc = results.get("auc", TOO_FEW)
    if isinstance(auc, Estimate):
        auc = _widen(auc, find_selection_factor(float(clarities.min()))).within(0, 1)
    ratio = results.get(RATIO, TOO_FEW) if event_clarity > _MIN_EVENT_CLARITY else TOO_FEW
    if isinstance(ratio, Estimate):
        ratio = _widen(ratio, find_selection_factor(event_clarity)).within(minimum=0)
    return auc, ratio


def _widen(estimate: Estimate, factor: float) -> Estimate:
    low, high = (estimate.value + factor * (end - estimate.value) for end in estimate.ends)
    return estimate_from_bounds(estimate.value, low, high)
