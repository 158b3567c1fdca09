"""A client's sums for a private regression of version 1. Each row adds a vector of L2 norm at most 1.

`weighted_regression` fits the model from these sums. Rows are whitened, so that their terms are uncorrelated. A row's
*score* is the gradient of its log-likelihood. Each row gets a weight that depends on its inputs alone: 1 over the
largest norm that its score can have with any response. The weighted score still has mean 0 at the true coefficients,
whereas clipping would bias the coefficients. A survival model is a Poisson model with one count per *piece*, which is
an interval of the time grid.

Two other things are also called weights. `rows.weights` is 1/k for each of a person's k rows if persons are protected,
and otherwise 1. `WeightedState.weights` holds the coefficients. A *term* is one column of the design matrix.

Products with the parent's tensors are summed in a fixed order, so a row's result does not depend on its position.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from fedbucket.learners.regression import families
from fedbucket.learners.regression.design import pack_symmetric, packed_size
from fedbucket.learners.regression.private_fit.responses import BoundedResponses
from fedbucket.learners.regression.state import RegressionState
from fedbucket.learners.sums.learner import State
from fedbucket.learners.sums.state_view import Scalar, TensorField
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

PIECE_SCALE = 0.5  # the value of an interval's indicator beside the whitened inputs, whose norm is about 1
GRAM_SHARE = 0.7  # the Gram matrix's share of the first round's budget
TOTAL_SHARE = 0.1  # the share of each of that round's three totals
CAPS = (1e-4, 4.0)  # the limits of `WeightedState.cap`, which the parent chooses
_MAX_MAGNITUDE = 1e12  # limits the parent's whitening and coefficients


class WeightedState(RegressionState):
    """The state of a private regression of version 1. The *late* rounds are the second half of the fitting rounds."""

    whitening = TensorField("fit.whitening")  # (terms, terms)
    weights = TensorField("fit.weights")  # (parameters,): the whitened coefficients, then one per time interval
    cap = Scalar("fit.cap")  # bounds the trace of one row's information
    information = TensorField("fit.information")  # see `RoundShares.information`
    verdict = Scalar("fit.verdict")  # a `FitStatus`: whether the information is precise enough for intervals
    late_rounds = Scalar("fit.late", 0)
    late_noise_variance = Scalar("fit.late", 1)  # summed over the late rounds
    late_coverage = Scalar("fit.late", 2)  # the smallest share of the declared rows that any late round included


class RoundShares(NamedTuple):
    """The shares of a fitting round's budget, which add up to 1. A part with the share 0 is not sent.

    Attributes:
        score: Σ weight·residual·z, the weighted score, where z is a whitened row.
        information: Σ weight·variance·zzᵀ, the derivative of the weighted score.
        meat: Σ weight²·variance·zzᵀ, the variance of the weighted score, and the middle of the sandwich covariance.
        dispersion: the squared scores, and their expectation if the dispersion were 1.
    """

    score: float
    information: float = 0.0
    meat: float = 0.0
    dispersion: float = 0.0

    def sizes(self, parameters: int) -> list[int]:
        """Return the length of each part."""
        matrix_size = packed_size(parameters)
        full = (parameters, matrix_size, matrix_size, 2)  # in the order of the fields; the dispersion has two sums
        return [size if share else 0 for size, share in zip(full, self, strict=True)]


class _RowFit(NamedTuple):
    """The model's fit to each of n rows. The two upper limits hold whatever the row's response is."""

    residuals: Floats  # shape (n, intervals), or (n, 1) for a GLM
    variances: Floats  # the same shape as `residuals`
    max_variances: Floats  # shape (n,): the upper limit of the sum of a row's variances
    bounds: Floats  # shape (n,): the upper limit of the norm of a row's score


@dataclass(frozen=True)
class PrivateSums(BoundedResponses):
    """Computes a client's sums for the Gram round and the fitting rounds."""

    @property
    def pieces(self) -> int:
        """The number of intervals with a hazard of their own; 0 for a GLM."""
        survival = self.design.table.survival
        if survival:
            return len(survival.grid)
        return 0

    @property
    def parameters(self) -> int:
        """The number of terms and intervals."""
        return len(self.design.terms) + self.pieces

    @property
    def typical_norm(self) -> float:
        """A public guess at the norm of a row's standardised terms."""
        interactions = self.design.table.regression.interactions
        squared_norm = 1 + len(self.design.inputs) + len(interactions)  # the 1 is for the intercept
        return float(np.sqrt(squared_norm))

    @property
    def least_bound(self) -> float:
        """The smallest *bound* that a row can have. The bound limits the score's norm, and is 1 / the row's weight.

        In a GLM, a bound is at least the largest possible residual, which is never below half the response's range.
        """
        low, high = self.response_range
        if self.pieces:  # a survival model, whose residual can approach 1 for an event
            return 1.0
        return (high - low) / 2

    def sum_gram(self, state: State, rows: Columns) -> Floats:
        """Clip each row to norm 1, and return the Gram matrix and the totals of rows, responses and exposures."""
        rows = self.design.complete_rows(rows)
        table = self.design.table
        matrix = self.design.matrix(state, rows.values) / self.typical_norm  # shape (n, terms)
        matrix /= np.maximum(1, _norms(matrix))[:, None]
        _, largest_response = self.response_range
        response = self.response(rows) / largest_response
        exposure = np.ones(len(rows))
        if table.survival is not None:
            times = rows.values[table.survival.time]
            end = table.survival.grid[-1]
            response = np.where(times <= end, response, 0.0)  # an event after the end of the grid is censored
            exposure = np.minimum(times, end) / end
        elif table.exposure is not None:
            with np.errstate(over="ignore"):
                exposure = self.design.values_of(table.exposure, rows.values) / self.exposure_unit(state)
        total_rows = rows.weights @ np.ones(len(rows))
        total_response = rows.weights @ response
        total_exposure = rows.weights @ np.minimum(exposure, 1)
        totals = np.array([total_rows, total_response, total_exposure])
        gram = pack_symmetric(matrix.T @ (rows.weights[:, None] * matrix))
        return np.concatenate([np.sqrt(GRAM_SHARE) * gram, np.sqrt(TOTAL_SHARE) * totals])

    def sum_fit(self, parts: RoundShares, state: State, rows: Columns) -> Floats:
        """Return the sums that `RoundShares` lists, concatenated. Each is scaled by the square root of its share."""
        rows = self.design.complete_rows(rows)
        terms = len(self.design.terms)
        fit = WeightedState(state)
        whitening = np.clip(fit.whitening, -_MAX_MAGNITUDE, _MAX_MAGNITUDE)
        coefficients = np.clip(fit.weights, -_MAX_MAGNITUDE, _MAX_MAGNITUDE)
        inputs = _multiply(self.design.matrix(state, rows.values), whitening)  # shape (n, terms)
        linear_predictors = _multiply(inputs, coefficients[:terms, None])[:, 0]
        norms = _norms(inputs)
        squared_norms = np.square(norms)
        floored_norms = np.maximum(norms, 1)  # keeps every bound at or above `least_bound`
        if self.pieces:
            squared_norms += PIECE_SCALE**2  # in each interval, a row also has that interval's indicator
            evaluated = self._evaluate_hazards(rows, linear_predictors, coefficients[terms:], floored_norms)
        else:
            evaluated = self._evaluate_glm(rows, linear_predictors, floored_norms)
        residuals, variances, max_variances, bounds = evaluated

        cap = float(np.clip(fit.cap, *CAPS))
        # A row's weight is 1 / bound. Raise the bound where the row's information would exceed the cap.
        bounds = np.maximum(bounds, max_variances * squared_norms / cap)
        piece_scores = PIECE_SCALE * residuals[:, : self.pieces]  # no columns for a GLM
        term_scores = inputs * residuals.sum(axis=1, keepdims=True)
        scores = np.column_stack([term_scores, piece_scores]) / bounds[:, None]
        # Like the score, the information is divided by the bound. Dividing by the cap then limits a row's trace to 1.
        information = variances * (rows.weights / bounds / cap)[:, None]

        sums = []
        if parts.score:
            sums.append(np.sqrt(parts.score) * (rows.weights @ scores))
        if parts.information:
            sums.append(np.sqrt(parts.information) * pack_symmetric(self._outer_sum(inputs, information)))
        if parts.meat:
            # A row's meat is its information divided by its bound once more. It is sent multiplied by `least_bound`:
            # least_bound / bound is at most 1, so the row's trace stays at most 1.
            meat = information * (self.least_bound / bounds)[:, None]
            sums.append(np.sqrt(parts.meat) * pack_symmetric(self._outer_sum(inputs, meat)))
        if parts.dispersion:
            squared_scores = np.square(_norms(scores))
            expected_squares = np.minimum(variances.sum(axis=1) * squared_norms / np.square(bounds), 1)
            # A row adds at most 1 to each of the two sums, so dividing by √2 bounds its norm by 1.
            dispersion = np.array([rows.weights @ squared_scores, rows.weights @ expected_squares]) / np.sqrt(2)
            sums.append(np.sqrt(parts.dispersion) * dispersion)
        return np.concatenate(sums)

    def largest_residual(self, mean: Floats) -> Floats:
        """Return how far any response can lie from each mean."""
        low, high = self.response_range
        return np.maximum(mean - low, high - mean)

    def _evaluate_glm(self, rows: Columns, linear: Floats, norms: Floats) -> _RowFit:
        """Return a GLM's fit to each row, from the rows' linear predictors and norms."""
        family = self.design.table.family
        assert family is not None
        mean = families.mean_of(family, linear + families.offset_of(self.design, rows.values))
        residuals = self.response(rows) - mean
        variances = families.variance_of(family, mean)
        bounds = norms * self.largest_residual(mean)
        return _RowFit(residuals[:, None], variances[:, None], max_variances=variances, bounds=bounds)

    def _evaluate_hazards(self, rows: Columns, linear: Floats, piece_coefficients: Floats, norms: Floats) -> _RowFit:
        """Return a survival model's fit to each row and interval. Time is in units of the whole grid.

        A row's expected events in an interval are its hazard rate × its time at risk there. In a Poisson model, that is
        also the variance.
        """
        survival = self.design.table.survival
        assert survival is not None
        ends = np.array([0.0, *survival.grid])
        times = rows.values[survival.time][:, None]
        widths = np.diff(ends)
        rates = families.mean_of("poisson", linear[:, None] + PIECE_SCALE * piece_coefficients)
        time_at_risk = np.clip(times - ends[:-1], 0, widths)  # within each interval
        expected = rates * (time_at_risk / ends[-1])
        # An event counts in the interval in which the row's follow-up ends.
        last_piece = np.maximum(np.searchsorted(ends, times) - 1, 0)  # a time of 0 belongs to the first interval
        events = np.where(last_piece == np.arange(self.pieces), self.response(rows)[:, None], 0.0)
        full_hazards = rates * (widths / ends[-1])  # of a row that survives the whole grid
        max_variances = full_hazards.sum(axis=1)

        # The score's first part is the row's terms times its total residual, which lies between −max_variances and 1.
        term_bounds = np.maximum(max_variances, 1) * norms
        # Its second part is PIECE_SCALE × (events − expected). Neither vector has a negative entry, and a row has at
        # most one event, so ‖events − expected‖² ≤ 1 + ‖full_hazards‖².
        piece_bounds = PIECE_SCALE * np.hypot(1, _norms(full_hazards))
        bounds = np.hypot(term_bounds, piece_bounds)
        return _RowFit(residuals=events - expected, variances=expected, max_variances=max_variances, bounds=bounds)

    def _outer_sum(self, inputs: Floats, weights: Floats) -> Floats:
        """Return Σ over rows and intervals of weight·aaᵀ, where a is the row with its interval's indicator."""
        # `inputs` has the shape (n, terms). `weights` has the shape (n, intervals), or (n, 1) for a GLM.
        term_block = inputs.T @ (weights.sum(axis=1, keepdims=True) * inputs)
        if not self.pieces:
            return np.asarray(term_block)
        cross_block = PIECE_SCALE * inputs.T @ weights
        return np.block([[term_block, cross_block], [cross_block.T, np.diag(PIECE_SCALE**2 * weights.sum(axis=0))]])


def _multiply(rows: Floats, matrix: Floats) -> Floats:
    """Return `rows @ matrix`, summed in a fixed order so that a row's result does not depend on its position."""
    product = np.zeros((len(rows), matrix.shape[1]))
    for column, matrix_row in zip(rows.T, matrix, strict=True):
        product += column[:, None] * matrix_row
    return product


def _norms(rows: Floats) -> Floats:
    return np.asarray(np.sqrt(np.square(rows).sum(axis=1)))
