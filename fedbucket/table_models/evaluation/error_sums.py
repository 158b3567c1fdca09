"""The two rounds that evaluate a regression's predictions. `error_figures` estimates r² from their totals.

A row's *error* is its target minus its prediction, and its *deviation* is its target minus a centre. The caller
chooses that centre and a scale, and standardises the targets and predictions with them. The first round finds a limit
that covers nearly all errors and deviations. The second round clips them to that limit, adds them up, and counts the
clipped rows.
"""

from dataclasses import dataclass, replace

import numpy as np

from fedbucket.learners.evaluation.state import EvaluationState
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

_ERROR_EDGES = 2.0 ** (np.arange(47) / 2 - 4)  # the first round's standardised bin edges: 2⁻⁴ to 2¹⁹, by factors of √2
# One weight for each of `ErrorMoments.sums`. Their squares add up to 1, which keeps a row's vector within norm 1.
_WEIGHTS = np.sqrt([0.06, 0.1, 0.3, 0.44, 0.1])
_ROWS_INDEX = 0  # positions in `ErrorMoments.sums`
SQUARED_DEVIATIONS_INDEX = 2
_SQUARED_ERRORS_INDEX = 3
_CLIPPED_ROWS_INDEX = 4
_DEFAULT_LIMIT = 3.0  # the clipping limit if the first round is void
_NOISY_LIMIT = 2.0  # the clipping limit if noise hides every bin of the first round
_MAX_CLIPPED_SHARE = 0.015  # the limit may clip up to this share of the rows
_AFFORDABLE_NOISE = 0.03  # the tolerated noise in r², approximated as noise × limit² / rows
_SIGNIFICANT_SDS = 4.0  # a bin counts as occupied if its count exceeds this many standard deviations of noise
_NEIGHBOUR_SDS = 2.0  # the lower threshold for a bin next to an occupied bin
_EMPTY_COUNT = 1e-3  # added to both thresholds, so that rounding error does not occupy a bin if there is no noise
MIN_LIMIT = 1e-6  # a client divides by the limit that the parent sends, and so raises it to at least this
LARGEST_VALUE = 1e100  # errors and deviations are capped at this, so that dividing them by the limit cannot overflow


@dataclass(frozen=True)
class ErrorMoments:
    """The total of the second round.

    Attributes:
        sums: five noised sums over the rows: 1, the deviation, the squared deviation, the squared error, and 1 if the
            row was clipped. Deviations and errors are divided by `limit`.
        noise_sds: the standard deviation of each sum's noise.
        limit: the size at which values were clipped, in standardised units.
        fourth_powers: the sum of the errors' fourth powers. Only a validation without noise releases it.
    """

    sums: Floats
    noise_sds: Floats
    limit: float
    fourth_powers: float | None = None

    @property
    def rows(self) -> Estimate:
        return self._estimate(_ROWS_INDEX)

    @property
    def squared_errors(self) -> Estimate:
        return self._estimate(_SQUARED_ERRORS_INDEX)

    @property
    def clipped_rows(self) -> Estimate:
        return self._estimate(_CLIPPED_ROWS_INDEX)

    def with_clipped_rows(self, count: float, noise_sd: float = 0.0) -> "ErrorMoments":
        """Return the total with this number of clipped rows instead of its own."""
        sums = self.sums.copy()
        noise_sds = self.noise_sds.copy()
        sums[_CLIPPED_ROWS_INDEX] = count
        noise_sds[_CLIPPED_ROWS_INDEX] = noise_sd
        return replace(self, sums=sums, noise_sds=noise_sds)

    def _estimate(self, index: int) -> Estimate:
        return estimate_from_sd(float(self.sums[index]), float(self.noise_sds[index]))


class ErrorSums:
    """The sums of both rounds. One row adds a vector of L2 norm at most 1, for any state and any predictions."""

    size = len(_ERROR_EDGES) + 1  # the number of bins in the first round

    def initial_state(self) -> State:
        """Return the tensors before the first round. `threshold` holds the limit, and `counts` the five sums."""
        return {
            "evaluation.threshold": np.array([_DEFAULT_LIMIT]),
            "evaluation.counts": np.zeros(len(_WEIGHTS)),
            "evaluation.noise_sd": np.zeros(1),
            "evaluation.completed": np.zeros(1),
        }

    def sum_rows(self, index: int, state: State, predicted: Floats, observed: Floats, weights: Floats) -> Floats:
        """Return the sum of round `index`, 0 or 1.

        Args:
            predicted, observed: shape (n,), standardised by the same centre and scale.
            weights: shape (n,). If persons are protected, each person's weights add up to at most 1.
        """
        with np.errstate(over="ignore", invalid="ignore"):
            finite_values = np.nan_to_num([observed, observed - predicted])  # a centred target is its deviation
            deviations, errors = np.clip(finite_values, -LARGEST_VALUE, LARGEST_VALUE)
        magnitudes = np.maximum(np.abs(deviations), np.abs(errors))
        if index == 0:
            return np.bincount(np.searchsorted(_ERROR_EDGES, magnitudes), weights, self.size).astype(np.float64)

        limit = max(EvaluationState(state).threshold, MIN_LIMIT)
        deviations = np.clip(deviations / limit, -1, 1)
        errors = np.clip(errors / limit, -1, 1)
        is_clipped = magnitudes > limit
        ones = np.ones(len(magnitudes))  # their sum counts the rows
        row_statistics = np.array([ones, deviations, deviations**2, errors**2, is_clipped])
        sums = row_statistics @ weights
        return np.pad(sums * _WEIGHTS, (0, self.size - len(sums)))  # both rounds' vectors have the same length

    def step(self, index: int, state: State, total: Total) -> State:
        """Return the limit after the first round, and the result after the second."""
        if index == 0:
            return {"evaluation.threshold": np.array([_find_limit(total.values, total.noise_sd)])}
        return {
            "evaluation.counts": total.values[: len(_WEIGHTS)] / _WEIGHTS,
            "evaluation.noise_sd": np.array([total.noise_sd]),
            "evaluation.completed": np.ones(1),
        }


def read_error_moments(state: State) -> ErrorMoments:
    """Return the total of the second round in a state."""
    stored = EvaluationState(state)
    return ErrorMoments(stored.counts, stored.noise_sd / _WEIGHTS, stored.threshold)


def _find_limit(counts: Floats, noise_sd: float) -> float:
    """Choose the clipping limit from the first round's histogram.

    Ideally it is the upper edge of the last occupied bin. But the noise in r² grows with the square of the limit, so
    with much noise a lower edge is chosen, which clips a few rows.
    """
    occupied = np.flatnonzero(counts > _SIGNIFICANT_SDS * noise_sd + _EMPTY_COUNT)
    if not len(occupied):
        return _NOISY_LIMIT
    last = int(occupied[-1])
    for neighbour in range(last + 1, len(counts)):
        seems_occupied = counts[neighbour] > _NEIGHBOUR_SDS * noise_sd + _EMPTY_COUNT
        if not seems_occupied:
            break
        last = neighbour

    cumulative = np.cumsum(counts[occupied[0] : last + 1])
    rows = cumulative[-1]
    # Bin i ends at edge i. `covering_bin` has the lowest edge that clips few enough rows. `affordable_bin` has the
    # highest edge with noise_sd × edge² / rows ≤ `_AFFORDABLE_NOISE`.
    covers_enough = cumulative >= (1 - _MAX_CLIPPED_SHARE) * rows  # for each bin, from the first occupied one
    covering_bin = int(occupied[0] + np.argmax(covers_enough))
    noise_by_edge = noise_sd * _ERROR_EDGES**2
    num_affordable_edges = int(np.searchsorted(noise_by_edge, _AFFORDABLE_NOISE * rows, side="right"))
    affordable_bin = num_affordable_edges - 1
    # Take the higher of the two, but never go beyond the last occupied bin. The histogram's top bin has no upper edge,
    # so the last edge stands in for it.
    limit_bin = min(max(covering_bin, affordable_bin), int(last), len(_ERROR_EDGES) - 1)
    return float(_ERROR_EDGES[limit_bin])
