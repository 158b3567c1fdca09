"""The sums that a site uploads in a private regression (`ClippedLearner`), from `regression.version` 2 on.

A unit (a row or a person) adds a vector of norm at most 1 to each sum. Its *score* is the gradient of its
log-likelihood. The coordinator supplies two linear maps: the *whitening* decorrelates the scores, and the *squeeze*
scales them down along terms that have outliers.

Let s be a unit's score after both maps, and C the clipping threshold. The unit contributes a = s/max(C, ‖s‖). Few units
reach the threshold, so most have some of their norm to spare. They use it for two matrices: their information divided
by a cap T, and ssᵀ divided by a cap M. The information's trace bounds its Frobenius norm, so the two matrices have a
joint norm of at most √((trace/T)² + (‖s‖²/M)²). They are scaled down, if necessary, to fit within √(1 − ‖a‖²).

The parameters are the slopes, followed by one intercept per *piece*. A GLM has a single piece. A survival model has one
piece per interval of the time grid, and is fitted as a Poisson model with one count per interval. Arrays are
transposed: each row of the table is a column. The terms come from `Design.balanced_matrix`, which standardises a
category's indicators as if all its levels were equally frequent.

Products with the tensors of the coordinator (the *parent*) are summed in a fixed order. If their rounding depended on a
unit's position in the table, adding one unit could change what the others contribute, and so exceed the norm bound.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.table_models.regression import families
from fedbucket.table_models.regression.design import Design, pack_symmetric, packed_size
from fedbucket.table_models.regression.private_fit.responses import BoundedResponses
from fedbucket.table_models.regression.private_fit.state import Caps, ClippedState
from fedbucket.table_models.regression.private_fit.tails import TAIL_EDGES, count_outliers
from fedbucket.table_models.sums.learner import State
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

EDGES = 2.0 ** np.arange(-9, 10, 0.5)  # the upper ends of the bins of whitened score norms
OUTLIER_SHARE = 2 / 3  # the share of the totals round's budget that counts outliers, if any term is numeric
_MAX_MAGNITUDE = 1e12  # limits exposures and the parent's whitening, coefficients and caps, to keep products finite
_LARGEST_LOG = 30.0  # limits a linear predictor on the log or logit scale
_TILE_COLUMNS = 1024  # `_multiply` handles this many columns (one tile) at a time, so that they stay in the CPU cache


class Moments(NamedTuple):
    """Sums over units, all whitened. The meat of the sandwich is Σ score·scoreᵀ."""

    score: Floats
    information: Floats
    meat: Floats


@dataclass(frozen=True)
class _Rows:
    """The rows that `Design.complete_rows` keeps, evaluated at the current parameters.

    Attributes:
        inputs: (parameters, n), the whitened terms without the intercept.
        indicators: (pieces, parameters, 1), the whitened one-hot vector that selects each piece's intercept.
        residuals, variances: (pieces, n).
        units: (n,), the index of each row's person; None where each row is a unit.
        weights: (units,), each unit's weight in the sums.
        squeeze: (parameters, parameters), which shortens the whitened scores along terms that have outliers.
    """

    inputs: Floats
    indicators: Floats
    residuals: Floats
    variances: Floats
    units: NDArray[np.intp] | None
    weights: Floats
    squeeze: Floats

    def vectors(self) -> Iterator[Floats]:
        """Yield the rows' whitened design vectors for each piece, shape (parameters, n).

        A design vector is a row's terms x followed by the piece's one-hot vector e. The whitening W is linear, so
        W·(x, e) is the sum of W·(x, 0), which is in `inputs`, and W·(0, e), which is in `indicators`.
        """
        return (self.inputs + indicator for indicator in self.indicators)

    def by_unit(self, values: Floats) -> Floats:
        """Add up the rows of each person, from shape (k, n) to (k, units). Without persons, nothing changes."""
        if self.units is None:
            return values
        return np.array([np.bincount(self.units, component, len(self.weights)) for component in values], np.float64)

    def scores(self) -> Floats:
        """Return each unit's whitened and squeezed score, shape (parameters, units)."""
        scores = np.zeros_like(self.inputs)
        for vectors, residuals in zip(self.vectors(), self.residuals, strict=True):
            scores += vectors * residuals
        return _multiply(self.squeeze, self.by_unit(scores))

    def traces(self) -> Floats:
        """Return the trace of each unit's whitened information."""
        traces = np.zeros((1, self.inputs.shape[1]))
        for vectors, variances in zip(self.vectors(), self.variances, strict=True):
            traces += _squared_norms(vectors) * variances
        (unit_traces,) = self.by_unit(traces)
        return np.asarray(unit_traces)


@dataclass(frozen=True)
class ClippedSums:
    """Computes a site's sum for each kind of round: totals, a histogram of score norms, or `Moments`."""

    design: Design

    @property
    def slopes(self) -> int:
        """The number of terms other than the intercept."""
        return len(self.design.terms) - 1

    @property
    def pieces(self) -> int:
        """The number of intercepts."""
        survival = self.design.table.survival
        return len(survival.grid) if survival else 1

    @property
    def parameters(self) -> int:
        """The number of slopes and intercepts."""
        return self.slopes + self.pieces

    @property
    def largest_response(self) -> float:
        """The agreed upper bound if the response is a count, and otherwise 1."""
        _, largest = BoundedResponses(self.design).response_range
        return largest

    @property
    def may_have_tail(self) -> bool:
        """Whether the response is continuous or a count, and so may have a long tail."""
        return self.design.table.family == "gaussian" or self.largest_response > 1

    @property
    def totals_share(self) -> float:
        """The share of the totals round's budget for rows, responses and exposures. The rest counts outliers."""
        if self.design.has_number.any():
            return 1 - OUTLIER_SHARE
        return 1.0

    @property
    def totals_size(self) -> int:
        """The length of `sum_totals`: the row count, a response and an exposure per piece, and the outlier bins."""
        numeric_terms = int(self.design.has_number.sum())
        outlier_bins = len(TAIL_EDGES) * numeric_terms
        return 1 + 2 * self.pieces + outlier_bins

    def moments_size(self, with_meat: bool) -> int:
        """Return the length of `sum_moments`."""
        matrices = 2 if with_meat else 1
        return self.parameters + matrices * packed_size(self.parameters)

    def sum_totals(self, state: State, rows: Columns) -> Floats:
        """Return the totals of units, responses and exposures, followed by the counts of outliers.

        A unit adds a norm of at most 1 to each of the three totals, which divide `totals_share` equally. A share of
        the budget is a share of the squared norm, so each part is multiplied by the square root of its share.
        """
        rows = self.design.complete_rows(rows)
        responses, exposures = self._outcomes(state, rows)
        parts = np.vstack([np.ones(len(rows)), responses / self.largest_response, np.minimum(exposures, 1)])
        numeric_terms = self.design.balanced_matrix(state, rows.values)[self.design.has_number]
        outliers = np.sqrt(OUTLIER_SHARE) * count_outliers(numeric_terms, rows.weights)
        share_per_total = self.totals_share / 3
        return np.append(np.sqrt(share_per_total) * parts @ rows.weights, outliers)

    def sum_histogram(self, state: State, rows: Columns, is_late: bool = False) -> Floats:
        """Return the counts of whitened score norms. A unit adds 1 to at most one bin.

        `is_late` marks the fit's last histogram. With `may_have_tail`, that histogram counts all clipped units in its
        last bin. Together they can stand out from the noise, which they would not if they were spread over many bins.
        """
        evaluated = self._evaluate(state, rows)
        norms = np.sqrt(_squared_norms(evaluated.scores()))
        bins = np.searchsorted(EDGES, norms)
        if is_late and self.may_have_tail:
            is_clipped = norms > ClippedState(state).caps.score
            bins[is_clipped] = len(EDGES) - 1
        counts = np.bincount(bins, evaluated.weights, minlength=len(EDGES) + 1)
        return counts[:-1].astype(np.float64)  # norms beyond the last edge are not counted

    def sum_moments(self, state: State, rows: Columns, with_meat: bool) -> Floats:
        """Return the score, the packed information and, if asked, the packed meat, each divided by its cap."""
        caps = Caps(*np.clip(ClippedState(state).caps, 1 / _MAX_MAGNITUDE, _MAX_MAGNITUDE))
        evaluated = self._evaluate(state, rows)
        scores = evaluated.scores()  # shape (parameters, units)
        squared_norms = _squared_norms(scores)
        divisors = np.maximum(np.sqrt(squared_norms), caps.score)  # max(C, ‖s‖)
        score_sum = scores @ (evaluated.weights / divisors)

        # Shrink each unit's matrices into the room that its clipped score leaves.
        room = np.sqrt(np.maximum(1 - squared_norms / np.square(divisors), 0))  # √(1 − ‖a‖²)
        meat_norms = squared_norms / caps.meat if with_meat else 0.0
        matrix_norms = np.hypot(evaluated.traces() / caps.information, meat_norms)
        shrinkage = np.minimum(1, room / np.maximum(matrix_norms, 1 / _MAX_MAGNITUDE))
        unit_weights = evaluated.weights * shrinkage
        row_weights = unit_weights
        if evaluated.units is not None:
            row_weights = unit_weights[evaluated.units]

        information = np.zeros((self.parameters, self.parameters))
        for vectors, variances in zip(evaluated.vectors(), evaluated.variances, strict=True):
            information += (vectors * (variances * row_weights)) @ vectors.T  # `vectors` has the shape (parameters, n)
        matrices = [information / caps.information]
        if with_meat:
            matrices.append((scores * unit_weights) @ scores.T / caps.meat)
        return np.concatenate([score_sum, *map(pack_symmetric, matrices)])

    def measure_level(self, state: State, rows: Columns) -> tuple[Floats, Floats]:
        """Return each unit's residual and variance in a GLM, shape (2, units), and the units' weights."""
        evaluated = self._evaluate(state, rows)
        (residuals,) = evaluated.residuals
        (variances,) = evaluated.variances
        if self.design.table.family == "poisson":  # a count's variance is its prediction, which is bounded
            complete = self.design.complete_rows(rows)
            bounded = BoundedResponses(self.design)
            variances = bounded.limit_counts(state, complete.values, variances)
            residuals = bounded.response(complete) - variances
        return evaluated.by_unit(np.vstack([residuals, variances])), evaluated.weights

    def _outcomes(self, state: State, rows: Columns) -> tuple[Floats, Floats]:
        """Return responses and exposures, shape (pieces, n).

        In a survival model, the exposure is the time at risk, as a fraction of the time grid's length. An exposure
        column is divided by `exposure_unit`, and may still exceed 1. In any other model, all exposures are 1.
        """
        table = self.design.table
        bounded = BoundedResponses(self.design)
        responses = bounded.response(rows)[np.newaxis]  # shape (1, n)
        if table.survival is not None:
            ends = np.array([0.0, *table.survival.grid])
            times = rows.values[table.survival.time]
            # An event counts in the piece in which the row's follow-up ends. An event after the grid matches no piece.
            last_piece = np.maximum(np.searchsorted(ends, times) - 1, 0)  # a time of 0 is in the first piece
            is_last = last_piece == np.arange(self.pieces)[:, None]
            piece_starts = ends[:-1, None]
            piece_lengths = np.diff(ends)[:, None]
            time_at_risk = np.clip(times - piece_starts, 0, piece_lengths)
            return np.where(is_last, responses, 0.0), time_at_risk / ends[-1]
        if table.exposure is None:
            return responses, np.ones_like(responses)
        with np.errstate(over="ignore"):
            exposures = self.design.values_of(table.exposure, rows.values) / bounded.exposure_unit(state)
        return responses, np.minimum(exposures, _MAX_MAGNITUDE)[np.newaxis]

    def _evaluate(self, state: State, rows: Columns) -> _Rows:
        """Return the complete rows' whitened terms, residuals and variances at the parent's current parameters."""
        rows = self.design.complete_rows(rows)
        slopes = self.slopes
        family = self.design.table.family or "poisson"  # a survival model has no family
        fit = ClippedState(state)
        whitening = np.clip(fit.whitening, -_MAX_MAGNITUDE, _MAX_MAGNITUDE)
        coefficients = np.clip(fit.point, -_MAX_MAGNITUDE, _MAX_MAGNITUDE)

        # One product gives the whitened terms and, in its last row, the linear predictor without the intercepts.
        terms = self.design.balanced_matrix(state, rows.values)[1:]  # without the intercept: shape (slopes, n)
        whitening_and_slopes = np.vstack([whitening[:, :slopes], coefficients[:slopes]])
        products = _multiply(whitening_and_slopes, terms)  # shape (parameters + 1, n)
        whitened_terms = products[:-1]
        intercepts = coefficients[slopes:, None]
        linear = products[-1] + intercepts  # shape (pieces, n)
        responses, exposures = self._outcomes(state, rows)
        if family != "gaussian":
            linear = np.clip(linear, -_LARGEST_LOG, _LARGEST_LOG)
        means = exposures * families.mean_of(family, linear)

        units = None
        weights = rows.weights
        if rows.persons is not None:  # the unit of clipping is a person, and not a row
            persons, units = np.unique(rows.persons, return_inverse=True)
            weights = np.ones(len(persons))
        return _Rows(
            inputs=whitened_terms,
            indicators=whitening.T[slopes:, :, None],  # whitening a one-hot vector selects one column of the matrix
            residuals=responses - means,
            variances=families.variance_of(family, means),
            units=units,
            weights=weights,
            squeeze=np.clip(fit.squeeze, -1, 1),  # an honest parent's squeeze only shortens, so it is within ±1
        )


def _multiply(matrix: Floats, columns: Floats) -> Floats:
    """Return matrix·columns. Unlike BLAS, a sparse product adds each column's terms in a fixed order.

    The last tile is padded, so that no column falls into a scalar remainder loop, which might round differently.
    """
    from scipy.sparse import csr_array  # imported lazily: the parent has no SciPy

    factors = csr_array(matrix)
    column_count = columns.shape[1]
    product = np.empty((len(matrix), column_count))
    tile = np.zeros((len(columns), _TILE_COLUMNS))
    for start in range(0, column_count, _TILE_COLUMNS):
        width = min(_TILE_COLUMNS, column_count - start)
        tile[:, :width] = columns[:, start : start + width]
        product[:, start : start + width] = (factors @ tile)[:, :width]
    return product


def _squared_norms(columns: Floats) -> Floats:
    """Return each column's squared norm, summed in a fixed order."""
    squares = np.zeros(columns.shape[1])
    for component in columns:
        squares += component * component
    return squares
