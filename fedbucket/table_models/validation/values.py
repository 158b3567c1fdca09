"""Validate predictions of a numeric outcome: r², and the mean, mean absolute and root mean squared error.

The sums take two rounds. The *locating* round finds the limit at which prediction errors are clipped, and the
*measuring* round sums the clipped errors. Both build on the `ErrorSums` with which a training study is evaluated.

A private study cannot locate a few large errors. If the outcome has an agreed range, the limit therefore covers that
range, and the rows beyond the limit are counted with less noise, because the range may be wrong. With or without a
range, figures are withheld if `clipping` finds that such rows may dominate them.
"""

import math
from dataclasses import replace

import numpy as np

from fedbucket.learners.evaluation.figures import CLIPPED, TOO_FEW, TOO_WIDE
from fedbucket.learners.evaluation.state import EvaluationState
from fedbucket.learners.results.intervals import Estimate, Z, divide_sums, estimate_from_bounds, estimate_from_sd
from fedbucket.learners.results.rounding import format_significant
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.validation import UNCLIPPED_VERSION
from fedbucket.protocol.sums import State, Total
from fedbucket.table_models.evaluation.error_figures import estimate_lost_squares, evaluate_errors
from fedbucket.table_models.evaluation.error_sums import (
    LARGEST_VALUE,
    MIN_LIMIT,
    ErrorMoments,
    ErrorSums,
    read_error_moments,
)
from fedbucket.table_models.sums.ranges import RangeFinder
from fedbucket.table_models.validation.clipping import (
    Distortion,
    allow_for_excess,
    allow_for_selection,
    exceeds_range,
    judge_clipping,
    may_hide_tail,
)
from fedbucket.table_models.validation.outcomes import (
    HIDDEN_TAIL,
    LONG_TAIL,
    OUTSIDE_RANGE,
    Figure,
    Findings,
    OutcomeSums,
)
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# The state's key for the centre and scale that standardise the outcome. Before the locating round, the learner sets
# the centre to the median, and derives the scale from the distance between the first and the last decile.
TARGET = "validation.target"
MIN_SCALE = 1e-12  # the scale of an outcome whose first and last deciles are both 0
_NO_SCALE = "nearly all outcomes are 0, so their scale could not be learned: give the outcome a `range` in the settings"

# Differential privacy requires that a row adds a vector of norm at most 1 to a sum. That vector has three parts, each
# of norm at most 1, which get these weights. Their squares add up to 1.
_EVALUATION_WEIGHT = math.sqrt(0.7)
_SIGNED_WEIGHT = math.sqrt(0.15)
_ABSOLUTE_WEIGHT = math.sqrt(0.15)
# With an agreed range, that whole vector and a second count of the clipped rows are weighted in the same way.
_ERRORS_WEIGHT = math.sqrt(0.65)
_COUNT_WEIGHT = math.sqrt(0.35)

# The indices by which `ErrorSums` knows the two rounds.
_LOCATING_ROUND = 0
_MEASURING_ROUND = 1

_FIGURES = ("r2", "mean_error", "mae", "rmse")
_EXTRA_SUMS = 3  # after the `ErrorSums`: the signed errors, the absolute errors and their fourth powers
_MAX_CLIPPED_SHARE = 0.05  # the mean errors are withheld if a significantly larger share of the rows is clipped
_MAX_CLIPPED_SQUARES = 0.15  # the RMSE is withheld if clipped rows make up a larger share of the sum of squares
_SKEW = 2.0  # how far `_allow_for_skew` widens an interval; chosen for its coverage on counts with long tails
_MAX_RELATIVE_MARGIN = 2.0  # `_allow_for_skew` caps a margin at this multiple of the mean, before exponentiating it
_SMALLEST_DIVISOR = 1e-100  # replaces a scale of 0 or less

# The intervals allow for clipped errors that were really twice the limit. In units of the limit, clipping lowers such
# an error from 2 to 1, and its square from 4 to 1.
_LOST_ERROR = 1.0
_LOST_SQUARE = 3.0


class ValueSums(OutcomeSums):
    """The sums for a numeric outcome.

    A sum starts with the `ErrorSums` of a training study's evaluation. The signed and the absolute errors follow,
    clipped to the same limit. The last element is the sum of the errors' fourth powers. With differential privacy,
    it is the second count of the clipped rows if the limit covers an agreed range, and otherwise 0.

    Args:
        ranges: reads the outcome's distribution from the state, to judge its tail.
    """

    def __init__(self, table: Table, is_noised: bool, ranges: RangeFinder | None = None) -> None:
        super().__init__(table, is_noised)
        self._ranges = ranges
        self._agreed_range: tuple[float, float] | None = None  # set only if the clipping limit must cover it
        if is_noised and self.section.version >= UNCLIPPED_VERSION:
            self._agreed_range = getattr(table.columns[table.target], "range", None)
        self._evaluation = ErrorSums()
        self.locating_size = self._evaluation.size
        self.size = self._evaluation.size + _EXTRA_SUMS

    def initial_state(self) -> State:
        return {**self._evaluation.initial_state(), TARGET: np.array([0.0, 1.0])}

    def locate(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        predicted, observed = self._standardize(state, predictions, rows)
        return self._evaluation.sum_rows(_LOCATING_ROUND, state, predicted, observed, rows.weights)

    def read_location(self, state: State, total: Total) -> State:
        located = self._evaluation.step(_LOCATING_ROUND, state, total)
        if self._agreed_range is None:
            return located
        centre, scale = state[TARGET].tolist()
        reach = max(abs(end - centre) for end in self._agreed_range) / max(scale, MIN_SCALE)
        return {"evaluation.threshold": np.array([max(EvaluationState(located).threshold, reach)])}

    def measure(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        predicted, observed = self._standardize(state, predictions, rows)
        limit = max(EvaluationState(state).threshold, MIN_LIMIT)  # the parent could send a limit of 0
        errors = np.clip((predicted - observed) / limit, -1, 1)
        signed_sum = _SIGNED_WEIGHT * (errors @ rows.weights)
        absolute_sum = _ABSOLUTE_WEIGHT * (np.abs(errors) @ rows.weights)
        # The fourth powers need no weight, because they are sent only without differential privacy.
        fourth_powers = 0.0 if self.is_noised else errors**4 @ rows.weights
        evaluation = self._evaluation.sum_rows(_MEASURING_ROUND, state, predicted, observed, rows.weights)
        sums = np.append(_EVALUATION_WEIGHT * evaluation, [signed_sum, absolute_sum])
        if self._agreed_range is None:
            return np.append(sums, fourth_powers)
        is_clipped = np.maximum(np.abs(observed), np.abs(observed - predicted)) > limit
        return np.append(_ERRORS_WEIGHT * sums, _COUNT_WEIGHT * (is_clipped @ rows.weights))

    def report(self, state: State, total: Total) -> Findings:
        """Return r², the mean error, the mean absolute error and the root mean squared error."""
        total, moments = self._read_total(state, total)
        _, scale = state[TARGET].tolist()
        if scale <= MIN_SCALE:  # every error has been clipped to almost 0
            return Findings(moments.rows, dict.fromkeys(_FIGURES, _NO_SCALE))

        limit = moments.limit * scale  # the clipping limit, in the outcome's unit
        figures = self._estimate_figures(total, moments, scale)
        distortion = self._judge_clipping(state, moments, limit)
        if distortion == "notable" and self.is_noised and self._has_doubtful_tail(state, limit):
            figures |= self._estimate_squares_cautiously(total, moments, scale)
        if self._agreed_range is not None:
            return _judge_range(figures, moments, distortion, limit)

        if distortion == "severe":
            # Noise may have lowered the count of clipped rows, so the means allow for its upper bound.
            _, most_clipped = moments.clipped_rows.within(minimum=0).ends
            figures = self._estimate_figures(total, moments.with_clipped_rows(most_clipped), scale)
            figures = allow_for_excess(figures, moments, limit)
            figures |= {"r2": LONG_TAIL, "rmse": LONG_TAIL}
        elif distortion == "dominant" and figures["mean_error"] != TOO_FEW:
            figures = dict.fromkeys(_FIGURES, LONG_TAIL)
        notes = _list_r2_notes(figures)
        if distortion in ("notable", "severe"):
            notes.append(_describe_clipping(limit))
        elif distortion == "negligible" and self.is_noised:
            notes.append(_state_assumption(limit))
        return Findings(moments.rows, figures, notes=tuple(notes))

    def _read_total(self, state: State, total: Total) -> tuple[Total, ErrorMoments]:
        """Return the total without `_ERRORS_WEIGHT`, and its moments with the best count of the clipped rows."""
        if self._agreed_range is None:
            return total, self._read_moments(state, total)
        errors_total = Total(total.values / _ERRORS_WEIGHT, total.noise_sd / _ERRORS_WEIGHT)
        moments = self._read_moments(state, errors_total)
        clipped_rows = total.values[-1] / _COUNT_WEIGHT
        return errors_total, moments.with_clipped_rows(clipped_rows, total.noise_sd / _COUNT_WEIGHT)

    def _read_moments(self, state: State, total: Total) -> ErrorMoments:
        evaluation_total = Total(total.values[:-_EXTRA_SUMS] / _EVALUATION_WEIGHT, total.noise_sd / _EVALUATION_WEIGHT)
        measured_state = self._evaluation.step(_MEASURING_ROUND, state, evaluation_total)
        return read_error_moments({**state, **measured_state})

    def _judge_clipping(self, state: State, moments: ErrorMoments, limit: float) -> Distortion:
        if not self.is_noised:
            return "notable" if round(moments.clipped_rows.value) else "negligible"
        return judge_clipping(moments, self._has_doubtful_tail(state, limit))

    def _has_doubtful_tail(self, state: State, limit: float) -> bool:
        if self._ranges is None:
            return True
        return may_hide_tail(self._ranges.distributions(state)[self.table.target], limit)

    def _estimate_figures(self, total: Total, moments: ErrorMoments, scale: float) -> dict[str, Figure]:
        signed_sum, absolute_sum, fourth_powers = total.values[-_EXTRA_SUMS:].tolist()
        if not self.is_noised:
            moments = replace(moments, fourth_powers=fourth_powers)
        # `largest_error` is the standard error above which r² would be withheld.
        evaluation = evaluate_errors(allow_for_selection(moments), scale, largest_error=math.inf)
        limit = moments.limit * scale  # the clipping limit, in the outcome's unit
        reason_if_withheld = evaluation.withheld_metrics.get("r2") or evaluation.withheld or TOO_FEW
        r2 = evaluation.metrics.get("r2") or reason_if_withheld

        signed = estimate_from_sd(signed_sum / _SIGNED_WEIGHT, total.noise_sd / _SIGNED_WEIGHT)
        absolute = estimate_from_sd(absolute_sum / _ABSOLUTE_WEIGHT, total.noise_sd / _ABSOLUTE_WEIGHT)
        squared = moments.squared_errors
        # Add one standard error, in case noise has lowered the sum of squares.
        squares_bound = max(squared.value, 0.0) + squared.error
        if self.is_noised:
            # The variance of a mean square needs the errors' fourth powers, which a private study does not release.
            fourth_powers_bound = squares_bound  # the scaled errors e lie in −1…1, so Σe⁴ ≤ Σe²
            mean_square = _estimate_mean(squared, fourth_powers_bound, moments, _LOST_SQUARE)
            mean_square = _widen_mean_square(mean_square, moments)
        else:
            mean_square = _estimate_mean(squared, fourth_powers, moments, _LOST_SQUARE)
            mean_square = _allow_for_skew(mean_square)
        if isinstance(mean_square, Estimate) and _has_heavy_tail(moments):
            mean_square = CLIPPED
        mean_signed = _estimate_mean(signed, squares_bound, moments, _LOST_ERROR, max_width=math.inf)
        mean_absolute = _estimate_mean(absolute, squares_bound, moments, _LOST_ERROR)

        mae = _rescale(mean_absolute, limit, min_mean=0.0)
        rmse = _rescale(mean_square, limit, min_mean=0.0, power=0.5)
        return {
            "r2": r2,
            "mean_error": _rescale(mean_signed, limit),
            "mae": mae,
            "rmse": _bound_by_mae(rmse, mae),
        }

    def _estimate_squares_cautiously(self, total: Total, moments: ErrorMoments, scale: float) -> dict[str, Figure]:
        """Return r² and the RMSE for the upper bound of the clipped rows.

        An outcome whose squares are usually withheld gets through mainly when noise has lowered that count.
        """
        clipped = moments.clipped_rows
        most_clipped = max(clipped.value, 0.0) + Z * clipped.error
        figures = self._estimate_figures(total, moments.with_clipped_rows(most_clipped, clipped.error), scale)
        return {"r2": figures["r2"], "rmse": figures["rmse"]}

    def _standardize(self, state: State, predictions: Floats, rows: Columns) -> tuple[Floats, Floats]:
        """Return the standardised predictions and outcomes. They are finite, whatever scale the parent sends."""
        centre, scale = state[TARGET]
        with np.errstate(all="ignore"):
            centred = np.array([predictions[:, 0], rows.values[self.table.target]]) - centre
            standardized = centred / max(scale, _SMALLEST_DIVISOR)
        predicted, observed = np.clip(np.nan_to_num(standardized), -LARGEST_VALUE, LARGEST_VALUE)
        return predicted, observed


def _list_r2_notes(figures: dict[str, Figure]) -> list[str]:
    if isinstance(figures["r2"], Estimate):
        return ["The interval of r² is conservative: it can be several times as wide as a bootstrap interval."]
    return []


def _describe_clipping(limit: float) -> str:
    return (
        f"Prediction errors, and the outcomes' distances from their median, were clipped at "
        f"{format_significant(limit)}. If a few are far larger, the true figures lie outside their intervals: "
        "r² is then usually lower, and the errors are higher."
    )


def _state_assumption(limit: float) -> str:
    return f"The intervals assume that no error is far above the clipping limit of {format_significant(limit)}."


def _judge_range(figures: dict[str, Figure], moments: ErrorMoments, distortion: Distortion, limit: float) -> Findings:
    """Return the findings of a study whose limit covers the agreed range, which some rows may exceed nevertheless."""
    is_exceeded = exceeds_range(moments)
    if distortion in ("severe", "dominant") and figures["mean_error"] != TOO_FEW:
        if is_exceeded:
            return Findings(moments.rows, dict.fromkeys(_FIGURES, OUTSIDE_RANGE))
        figures = figures | {"r2": HIDDEN_TAIL, "rmse": HIDDEN_TAIL}
    if distortion != "negligible":
        figures = allow_for_excess(figures, moments, limit)
    clipping_matters = is_exceeded and distortion != "negligible"
    note = _describe_clipping(limit) if clipping_matters else _state_assumption(limit)
    return Findings(moments.rows, figures, notes=(*_list_r2_notes(figures), note))


def _estimate_mean(
    total: Estimate, squares: float, moments: ErrorMoments, lost_per_clipped_row: float, max_width: float = 0.5
) -> Figure:
    """Return a mean in units of the clipping limit, or why it is withheld.

    Args:
        total: a sum over the rows. Its standard error, `total.error`, covers only the privacy noise.
        squares: the sum of the squares of the terms in `total`, or a bound on it.
        lost_per_clipped_row: how much clipping may have removed from a clipped row's term.
        max_width: the largest interval width, in units of the limit, at which the mean is reported. The mean signed
            error has no such maximum, because the sites' estimates of it are pooled later.
    """
    rows = moments.rows.value
    clipped = moments.clipped_rows
    # The sampling variance of a total is Σx² − (Σx)² / rows. With privacy noise, use its upper bound Σx².
    is_noised = total.error != 0
    if is_noised:
        sampling_variance = squares
    else:
        sampling_variance = max(squares - total.value**2 / max(rows, 1.0), 0.0)
    # Besides its noise, the total is uncertain through sampling, clipping, and the noise in the count of clipped rows.
    sampling_sd = math.sqrt(sampling_variance)
    clipping_sd = lost_per_clipped_row * max(clipped.value, 0.0)  # the possible bias counts as one standard deviation
    # As a heuristic, allow for half a standard error of further clipped rows that the noise may hide.
    hidden_clipping_sd = lost_per_clipped_row * clipped.error / 2
    extra_sd = math.hypot(sampling_sd, clipping_sd, hidden_clipping_sd)
    extra_uncertainty = estimate_from_sd(0.0, extra_sd)  # widens the interval without moving the mean
    mean = divide_sums(total, moments.rows, offset=extra_uncertainty)
    if mean is None or rows < 2:
        return TOO_FEW
    if clipped.value > _MAX_CLIPPED_SHARE * rows + 2 * clipped.error:  # too many, by more than two standard errors
        return CLIPPED
    if mean.width <= max_width:
        return mean
    return TOO_WIDE


def _has_heavy_tail(moments: ErrorMoments) -> bool:
    """Return whether clipped errors may make up so much of the sum of squares that its true value is unknown.

    In units of the limit, a clipped row adds at most 1 to that sum. The number of clipped rows therefore bounds their
    part of it.
    """
    fewest_clipped, _ = moments.clipped_rows.ends
    # The floor of 0.5 requires at least one clipped row.
    return fewest_clipped > max(_MAX_CLIPPED_SQUARES * moments.squared_errors.value, 0.5)


def _widen_mean_square(mean: Figure, moments: ErrorMoments) -> Figure:
    """Raise the upper end of a mean square's interval, because clipping can only have lowered the estimate.

    `_estimate_mean` allows for errors of about twice the limit. This adds an allowance for larger outliers.
    """
    if isinstance(mean, str):
        return mean
    low, high = mean.ends
    outliers = max(moments.clipped_rows.value, 0.0) + moments.clipped_rows.error  # noise may hide some
    lost_per_row = estimate_lost_squares(moments.with_clipped_rows(outliers)) / moments.rows.value
    return estimate_from_bounds(mean.value, low, high + lost_per_row)


def _allow_for_skew(mean: Figure) -> Figure:
    """Raise the upper end of a mean square's interval.

    A sample that happens to lack the rare large errors understates both the mean square and its uncertainty.
    """
    if isinstance(mean, str) or mean.value <= 0:
        return mean
    low, high = mean.ends
    relative_margin = min((high - mean.value) / mean.value, _MAX_RELATIVE_MARGIN)
    # exp(margin) alone would give a log-normal upper end. The term with `_SKEW` widens mainly the uncertain means.
    log_factor = relative_margin * (1 + _SKEW * relative_margin)
    return estimate_from_bounds(mean.value, low, mean.value * math.exp(log_factor))


def _bound_by_mae(rmse: Figure, mae: Figure) -> Figure:
    """Raise the lower end of the RMSE's interval to that of the MAE, because the true RMSE is never below the MAE."""
    if isinstance(rmse, str) or isinstance(mae, str):
        return rmse
    low, high = rmse.ends
    mae_low, _ = mae.ends
    floor = min(mae_low, rmse.value)  # the interval must still contain its estimate
    return estimate_from_bounds(rmse.value, max(low, floor), high)


def _rescale(mean: Figure, limit: float, min_mean: float = -math.inf, power: float = 1.0) -> Figure:
    """Convert a mean and its interval from units of the clipping limit to the outcome's unit.

    Args:
        limit: the clipping limit, in the outcome's unit.
        min_mean: a lower mean or interval end is first raised to this value.
        power: the exponent that is applied before scaling; 0.5 turns a mean square into its root.
    """
    if isinstance(mean, str):
        return mean
    mean = mean.within(min_mean)
    low, high = mean.ends
    return estimate_from_bounds(limit * mean.value**power, limit * low**power, limit * high**power)
