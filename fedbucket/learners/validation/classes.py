"""Predicted risks of classes: the evaluation sums of a training study, the Brier score, and counts at thresholds."""

import math

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import TOO_FEW, TOO_WIDE, Evaluation
from fedbucket.learners.evaluation.risk_figures import count_expected, evaluate_risks
from fedbucket.learners.evaluation.risk_sums import RiskSums, read_risk_counts
from fedbucket.learners.results.few_events import FEW_EVENTS, estimate_share, find_poisson_limits, widen_auc
from fedbucket.learners.results.intervals import Estimate, Z, around, between, estimate_ratio
from fedbucket.learners.validation import fine_auc
from fedbucket.learners.validation.outcomes import Figure, Findings, OutcomeSums, RiskGroup, compare_events
from fedbucket.learners.validation.predictions import event_of
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_EVALUATION, _CELLS, _BRIER = np.sqrt([0.6, 0.28, 0.12]).tolist()  # weights in a row's vector
_WIDEST_BRIER = 0.3  # of an interval that is still given


class ClassSums(OutcomeSums):
    """A sum has the evaluation's part, the rows by outcome and threshold, the squared errors, and fine bins."""

    def __init__(self, table: Table, is_noised: bool) -> None:
        super().__init__(table, is_noised)
        self._is_binary = len(table.classes) == 2
        self._evaluation = RiskSums(len(table.classes), is_noised)
        self._thresholds = self.section.thresholds if self._is_binary else ()
        outcomes = 2 if self._is_binary else 1
        self._cells = (outcomes, len(self._thresholds) + 1)
        self.locating_size = self._evaluation.size
        self._fine_size = fine_auc.SIZE if self._is_binary and not is_noised else 0
        self.size = self._evaluation.size + math.prod(self._cells) + 2 + self._fine_size

    def initial_state(self) -> State:
        return self._evaluation.initial_state()

    def locate(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        return self._evaluation.sum_rows(0, state, *self._pair(predictions, rows), rows.weights)

    def read_location(self, state: State, total: Total) -> State:
        return self._evaluation.step(0, state, total)

    def measure(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        risks, outcomes = self._pair(predictions, rows)
        places = np.searchsorted(self._thresholds, risks[:, 1], "right")
        if self._is_binary:
            places += self._cells[1] * outcomes
        cells = np.bincount(places, rows.weights, math.prod(self._cells))
        errors = np.minimum(np.square(risks - np.eye(risks.shape[1])[outcomes]).sum(axis=1) / 2, 1)
        squares = 0.0 if self.is_noised else np.square(errors) @ rows.weights
        evaluation = self._evaluation.sum_rows(1, state, risks, outcomes, rows.weights)
        parts = [_EVALUATION * evaluation, _CELLS * cells, np.array([_BRIER * (errors @ rows.weights), squares])]
        if self._fine_size:
            parts.append(fine_auc.count_finely(state["evaluation.edges"], risks[:, 1], outcomes, rows.weights))
        return np.concatenate(parts)

    def report(self, state: State, total: Total) -> Findings:
        ends = np.cumsum([self._evaluation.size, math.prod(self._cells), 2])
        evaluation_sums, cells, (errors, squares), fine = np.split(total.values, ends)
        counted = self._evaluation.step(1, state, Total(evaluation_sums / _EVALUATION, total.noise_sd / _EVALUATION))
        binned = read_risk_counts(counted)
        evaluation = evaluate_risks(binned, largest_error=math.inf)
        counts = (cells / _CELLS).reshape(self._cells)
        noise_sd = total.noise_sd / _CELLS
        rows = around(float(counts.sum()), noise_sd * math.sqrt(counts.size))
        if self._fine_size:
            auc = fine_auc.estimate_auc(fine)
        else:
            auc = _read_metric(evaluation, "auc")
        brier = self._estimate_brier(around(errors / _BRIER, total.noise_sd / _BRIER), squares, rows)
        figures = {"auc": auc, "brier": brier}
        poolable: dict[str, Estimate] = {}
        if self._is_binary:
            others, events = (_add_cells(each, noise_sd) for each in counts)
            figures |= _allow_for_few_events(figures, events.value, others.value)
            figures["observed_over_expected"], poolable = compare_events(events, count_expected(binned), rows.value)
            if events.ends[0] >= FEW_EVENTS and (inverse := _invert(evaluation.metrics.get("predicted_over_observed"))):
                figures["observed_over_expected"] = inverse
        for place, threshold in enumerate(self._thresholds):
            is_positive = np.arange(self._cells[1]) > place
            figures[f"sensitivity_at_{threshold:g}"] = _estimate_share(is_positive, counts[1], noise_sd)
            figures[f"specificity_at_{threshold:g}"] = _estimate_share(~is_positive, counts[0], noise_sd)
        groups = (
            RiskGroup(
                each.predicted_from or 0.0, each.predicted_below or 1.0, each.rows, each.predicted, each.observed_share
            )
            for each in evaluation.calibration
        )
        return Findings(rows, figures, tuple(groups), poolable=poolable)

    def _pair(self, predictions: Floats, rows: Columns) -> tuple[Floats, NDArray[np.intp]]:
        """Return the risks of all classes and the outcomes. Of two classes, the event comes second."""
        risks = np.clip(np.nan_to_num(predictions), 0, 1)
        outcomes = rows.values[self.table.target].astype(np.intp)
        if not self._is_binary:
            return risks, outcomes
        return np.column_stack([1 - risks, risks]), (outcomes == event_of(self.table)).astype(np.intp)

    def _estimate_brier(self, errors: Estimate, squares: float, rows: Estimate) -> Figure:
        """Return the mean squared error of the risk; of more classes, its sum over the classes.

        Under privacy, the variance of a row's error is not measured. Its bound for values from 0 to 1 stands in.
        """
        mean = min(max(errors.value / max(rows.value, 1.0), 0.0), 1.0)
        spread_bound = max(rows.value, 0.0) * mean * (1 - mean)
        if self.is_noised:
            spread = spread_bound
        else:
            spread = max(squares - errors.value * mean, 0.0)
        sums = np.array([errors.value, rows.value])
        variances = np.square([errors.error, rows.error])
        ratio = estimate_ratio(np.array([1.0, 0]), np.array([0.0, 1]), sums, variances, around(0.0, math.sqrt(spread)))
        if ratio is None:
            return TOO_FEW
        if ratio.ends[1] - ratio.ends[0] > _WIDEST_BRIER:
            return TOO_WIDE
        ratio = ratio.within(0, 1)
        factor = 1 if self._is_binary else 2  # `measure` halves the sum over the classes
        return between(*(factor * each for each in (ratio.value, *ratio.ends)))


def _read_metric(evaluation: Evaluation, name: str) -> Figure:
    return evaluation.metrics.get(name) or evaluation.withheld_metrics.get(name) or evaluation.withheld or TOO_FEW


def _invert(ratio: Estimate | None) -> Estimate | None:
    """Return observed over expected from Fieller's interval of its inverse, which is narrower with many events."""
    if ratio is None or ratio.ends[0] <= 0.5 * ratio.value:
        return None
    low, high = ratio.ends
    return between(1 / ratio.value, 1 / high, 1 / low)


def _allow_for_few_events(figures: dict[str, Figure], events: float, others: float) -> dict[str, Figure]:
    """Return the AUC and the Brier score with wider intervals: a sample with few events understates their variance."""
    auc = figures["auc"]
    brier = figures["brier"]
    rarer = max(min(events, others), 0.0)
    if isinstance(auc, Estimate):
        auc = widen_auc(auc, events, others)
    if isinstance(brier, Estimate) and rarer < FEW_EVENTS:
        unseen = find_poisson_limits(rarer)[1] - rarer - Z * math.sqrt(rarer)  # events, each with an error of up to 1
        brier = between(brier.value, brier.ends[0], min(brier.ends[1] + unseen / max(events + others, 1.0), 1.0))
    return {"auc": auc, "brier": brier}


def _add_cells(counts: Floats, noise_sd: float) -> Estimate:
    return around(float(counts.sum()), noise_sd * math.sqrt(len(counts)))


def _estimate_share(is_counted: NDArray[np.bool_], counts: Floats, noise_sd: float) -> Figure:
    return estimate_share(*(_add_cells(counts[each], noise_sd) for each in (is_counted, ~is_counted))) or TOO_FEW
