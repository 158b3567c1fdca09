"""Validate predicted class probabilities (*risks*): the AUC, calibration, the Brier score, sensitivity and specificity.

The *locating* round finds where the risks lie, to place the bins. The *measuring* round then computes the sums from
which all figures follow. An *exact* study has no differential privacy.
"""

import math

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import TOO_FEW, TOO_WIDE, Evaluation
from fedbucket.learners.evaluation.risk_figures import count_expected, evaluate_risks
from fedbucket.learners.evaluation.risk_sums import RiskSums, read_risk_counts
from fedbucket.learners.evaluation.state import EvaluationState
from fedbucket.learners.results.few_events import FEW_EVENTS, estimate_share, find_poisson_limits, widen_auc
from fedbucket.learners.results.intervals import Estimate, Z, divide_sums, estimate_from_bounds, estimate_from_sd
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State, Total
from fedbucket.table_models.validation import fine_auc
from fedbucket.table_models.validation.outcomes import Figure, Findings, OutcomeSums, PredictionGroup, compare_events
from fedbucket.table_models.validation.predictions import event_of
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# Differential privacy requires that a row adds a vector of norm at most 1 to a sum. With DP, that vector has three
# parts (see `ClassSums`), each of norm at most 1. They get these weights, whose squares add up to 1.
_EVALUATION_WEIGHT = math.sqrt(0.6)
_CELLS_WEIGHT = math.sqrt(0.28)
_BRIER_WEIGHT = math.sqrt(0.12)

_WIDEST_BRIER = 0.3  # a Brier score with a wider interval is withheld
_BRIER_SUM_COUNT = 2  # the rows' Brier scores, and their squares (0 with differential privacy)

_LOCATING_ROUND = 0  # the indices of the two rounds of `RiskSums`
_MEASURING_ROUND = 1


class ClassSums(OutcomeSums):
    """The sums for a classification.

    A sum has four parts: the `RiskSums` of a training study's evaluation, the row counts by outcome and threshold
    (*cells*), two sums for the Brier score, and the bins of `fine_auc`. Only an exact study of two classes has the
    last.
    """

    def __init__(self, table: Table, is_noised: bool) -> None:
        super().__init__(table, is_noised)
        self._is_binary = len(table.classes) == 2
        self._evaluation = RiskSums(len(table.classes), is_noised)
        self._thresholds = self.section.thresholds if self._is_binary else ()
        outcomes = 2 if self._is_binary else 1
        self._cells_shape = (outcomes, len(self._thresholds) + 1)  # k thresholds make k + 1 bands of risk
        self.locating_size = self._evaluation.size
        self._fine_size = fine_auc.SIZE if self._is_binary and not is_noised else 0
        self.size = self._evaluation.size + math.prod(self._cells_shape) + _BRIER_SUM_COUNT + self._fine_size

    @property
    def _has_fine_bins(self) -> bool:
        return self._fine_size > 0

    def initial_state(self) -> State:
        return self._evaluation.initial_state()

    def locate(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        risks, outcomes = self._read_risks_and_outcomes(predictions, rows)
        return self._evaluation.sum_rows(_LOCATING_ROUND, state, risks, outcomes, rows.weights)

    def read_location(self, state: State, total: Total) -> State:
        return self._evaluation.step(_LOCATING_ROUND, state, total)

    def measure(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        """Return the sum of the measuring round, with the parts that the class's docstring lists."""
        risks, outcomes = self._read_risks_and_outcomes(predictions, rows)  # shapes (n, classes) and (n,)
        if self._is_binary:
            risk_bands = np.searchsorted(self._thresholds, risks[:, 1], side="right")
            cell_of_row = np.ravel_multi_index((outcomes, risk_bands), self._cells_shape)
        else:
            cell_of_row = np.zeros_like(outcomes)  # with more classes, a single cell counts all rows
        cells = np.bincount(cell_of_row, rows.weights, math.prod(self._cells_shape))

        one_hot = np.eye(risks.shape[1])[outcomes]
        # Each row's Brier score. Halving the sum over the classes keeps it within 1.
        errors = np.minimum(np.square(risks - one_hot).sum(axis=1) / 2, 1)
        # The squares give the Brier score's variance. With DP, `_estimate_brier` uses an upper bound instead.
        squares = 0.0 if self.is_noised else np.square(errors) @ rows.weights
        evaluation = self._evaluation.sum_rows(_MEASURING_ROUND, state, risks, outcomes, rows.weights)
        parts = [
            _EVALUATION_WEIGHT * evaluation,
            _CELLS_WEIGHT * cells,
            np.array([_BRIER_WEIGHT * (errors @ rows.weights), squares]),
        ]
        if self._has_fine_bins:
            parts.append(
                fine_auc.count_fine_risk_bins(EvaluationState(state).edges, risks[:, 1], outcomes, rows.weights)
            )
        return np.concatenate(parts)

    def report(self, state: State, total: Total) -> Findings:
        """Return the AUC, the Brier score and the calibration.

        With two classes, the findings also have the ratio of observed to expected events, and the sensitivity and
        specificity at each threshold.
        """
        ends = np.cumsum([self._evaluation.size, math.prod(self._cells_shape), _BRIER_SUM_COUNT])
        evaluation_sums, cells, brier_sums, fine_bins = np.split(total.values, ends)
        evaluation_total = Total(evaluation_sums / _EVALUATION_WEIGHT, total.noise_sd / _EVALUATION_WEIGHT)
        binned = read_risk_counts(self._evaluation.step(_MEASURING_ROUND, state, evaluation_total))
        evaluation = evaluate_risks(binned, largest_error=math.inf)  # give the AUC even if its standard error is large
        counts = (cells / _CELLS_WEIGHT).reshape(self._cells_shape)
        noise_sd = total.noise_sd / _CELLS_WEIGHT
        rows = estimate_from_sd(float(counts.sum()), noise_sd * math.sqrt(counts.size))

        if self._has_fine_bins:
            auc = fine_auc.estimate_auc(fine_bins)
        else:
            auc = _read_metric(evaluation, "auc")
        weighted_errors, squares = brier_sums
        errors = estimate_from_sd(weighted_errors / _BRIER_WEIGHT, total.noise_sd / _BRIER_WEIGHT)
        brier = self._estimate_brier(errors, squares, rows)
        figures = {"auc": auc, "brier": brier}
        poolable: dict[str, Estimate] = {}  # approximations for pooling over sites; see `Findings`
        if self._is_binary:
            other_counts, event_counts = counts
            others = _sum_cells(other_counts, noise_sd)
            events = _sum_cells(event_counts, noise_sd)
            figures |= _allow_for_few_events(figures, events.value, others.value)
            ratio, poolable = compare_events(events, count_expected(binned), rows.value)
            events_low, _ = events.ends
            if events_low >= FEW_EVENTS:
                # The evaluation estimates the reciprocal ratio. With many events, that gives the narrower interval.
                ratio = _invert(evaluation.metrics.get("predicted_over_observed")) or ratio
            figures["observed_over_expected"] = ratio

            for index, threshold in enumerate(self._thresholds):
                is_positive = np.arange(len(event_counts)) > index  # the bands of risk from this threshold up
                figures[f"sensitivity_at_{threshold:g}"] = _estimate_share(is_positive, event_counts, noise_sd)
                figures[f"specificity_at_{threshold:g}"] = _estimate_share(~is_positive, other_counts, noise_sd)

        groups = []
        for point in evaluation.calibration:
            low = point.predicted_from or 0.0
            high = point.predicted_below or 1.0
            groups.append(PredictionGroup(low, high, point.rows, point.predicted, point.observed_share))
        return Findings(rows, figures, tuple(groups), poolable=poolable)

    def _read_risks_and_outcomes(self, predictions: Floats, rows: Columns) -> tuple[Floats, NDArray[np.intp]]:
        """Return the risks of all classes and the outcomes. Of two classes, the event comes second.

        With two classes, `predictions` holds only the event's risk.
        """
        risks = np.clip(np.nan_to_num(predictions), 0, 1)
        outcomes = rows.values[self.table.target].astype(np.intp)
        if not self._is_binary:
            return risks, outcomes
        is_event = outcomes == event_of(self.table)
        return np.column_stack([1 - risks, risks]), is_event.astype(np.intp)

    def _estimate_brier(self, errors: Estimate, squares: float, rows: Estimate) -> Figure:
        """Return the mean squared error of the risk. With more than two classes, it is summed over the classes.

        With differential privacy, the variance of a row's squared error is not measured. It is replaced by mean × (1 −
        mean), the largest variance that values from 0 to 1 can have.

        Args:
            errors: the sum of the rows' Brier scores.
            squares: the sum of the squares of those scores.
        """
        # Noise can make either sum negative, or their ratio exceed 1.
        mean = min(max(errors.value / max(rows.value, 1.0), 0.0), 1.0)
        variance_bound = max(rows.value, 0.0) * mean * (1 - mean)
        if self.is_noised:
            variance_of_sum = variance_bound
        else:
            variance_of_sum = max(squares - errors.value * mean, 0.0)  # Σ(x − mean)² = Σx² − mean·Σx
        # The interval of `errors` covers only the DP noise. Add the sampling error to it, as a term with mean 0.
        sampling_error = estimate_from_sd(0.0, math.sqrt(variance_of_sum))
        ratio = divide_sums(errors, rows, offset=sampling_error)
        if ratio is None:
            return TOO_FEW
        if ratio.width > _WIDEST_BRIER:
            return TOO_WIDE
        ratio = ratio.within(0, 1)
        # `measure` halves the sum over the classes. That is the usual score for two classes; for more, undo it.
        factor = 1 if self._is_binary else 2
        low, high = ratio.ends
        return estimate_from_bounds(factor * ratio.value, factor * low, factor * high)


def _read_metric(evaluation: Evaluation, name: str) -> Figure:
    """Return a metric's estimate, or else the most specific reason why it is withheld."""
    return evaluation.metrics.get(name) or evaluation.withheld_metrics.get(name) or evaluation.withheld or TOO_FEW


def _invert(ratio: Estimate | None) -> Estimate | None:
    """Invert the ratio of predicted to observed events; None if the ratio is missing or too imprecise."""
    if ratio is None:
        return None
    low, high = ratio.ends
    if low <= 0.5 * ratio.value:  # too imprecise: the inverse's interval would reach at least twice its value
        return None
    return estimate_from_bounds(1 / ratio.value, 1 / high, 1 / low)


def _allow_for_few_events(figures: dict[str, Figure], events: float, others: float) -> dict[str, Figure]:
    """Return the AUC and the Brier score with wider intervals: a sample with few events understates their variance."""
    auc = figures["auc"]
    brier = figures["brier"]
    rarer = max(min(events, others), 0.0)  # the rows with the rarer outcome; a noisy count can be negative
    if isinstance(auc, Estimate):
        auc = widen_auc(auc, events, others)
    if isinstance(brier, Estimate) and rarer < FEW_EVENTS:
        # The normal interval allows for up to rarer + Z√rarer rows with the rarer outcome, but the upper Poisson
        # confidence limit is higher. Each row of the difference could add a squared error of up to 1.
        _, poisson_limit = find_poisson_limits(rarer)
        unseen_events = poisson_limit - rarer - Z * math.sqrt(rarer)
        low, high = brier.ends
        high = min(high + unseen_events / max(events + others, 1.0), 1.0)
        brier = estimate_from_bounds(brier.value, low, high)
    return {"auc": auc, "brier": brier}


def _sum_cells(counts: Floats, noise_sd: float) -> Estimate:
    total_noise_sd = noise_sd * math.sqrt(len(counts))
    return estimate_from_sd(float(counts.sum()), total_noise_sd)


def _estimate_share(is_counted: NDArray[np.bool_], counts: Floats, noise_sd: float) -> Figure:
    inside = _sum_cells(counts[is_counted], noise_sd)
    outside = _sum_cells(counts[~is_counted], noise_sd)
    return estimate_share(inside, outside) or TOO_FEW
