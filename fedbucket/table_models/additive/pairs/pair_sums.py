"""A client's sums in the rounds that choose pairs of columns (*screening*), and in those that fit interactions.

A pair's features are the products of its two inputs' features. In the fit, each input has `WIDTH` features. In
screening, it has the coarser set that `SCREENED` specifies. A *basis* holds these features' values at each node of an
input, that is, at each knot of a number or at each category.

A row's features over all pairs are scaled to a length (L2 norm) of at most 1, and its residual lies in [−1, 1]. That
holds for any basis, pairs and weights that the parent sends, because the client computes the length from the features
that it actually sums.

A row's *slope* is the rate at which its residual falls as its score rises. A *level* is a correction of a site's
intercept.
"""

import math
from typing import NamedTuple

import numpy as np

from fedbucket.protocol.settings import Table
from fedbucket.table_models.additive.fit_sums import (
    LARGEST_RESIDUAL,
    SMALLEST_BOUND,
    centre_offsets,
    scale_amounts,
    standardize,
)
from fedbucket.table_models.additive.model import read_pairs
from fedbucket.table_models.additive.nodes import Position, Term, interpolate_table
from fedbucket.table_models.additive.pairs.pair_basis import SCREENED, WIDTH, count_features, count_pairs
from fedbucket.table_models.additive.site_effects import SITE
from fedbucket.table_models.additive.state import PairState
from fedbucket.table_models.sums.learner import State
from fedbucket.table_models.sums.link import measure_tweedie_loss
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

STATISTICS_SHARE = 0.04  # the share of a screening round's budget for the sums of squared residuals and of slopes
# The value of a constant feature per site. Its weight corrects that site's mean prediction.
LEVEL = 0.2
# Multiplies the additive model's clipping threshold, because interactions make the residuals smaller.
THRESHOLD_FACTOR = 0.7
# Added to a row's length in quadrature. Otherwise, dividing by the length would blow up rows with features near 0.
_LENGTH_FLOOR = 0.2
_LARGEST_FEATURE = 100.0  # a client clips the parent's features and weights to these magnitudes
_LARGEST_WEIGHT = 1e6
_CACHED_ROWS = 1024  # the features of so few rows stay in the CPU's cache


class PairWeights(NamedTuple):
    """The weights of the fit, or their gradient.

    Attributes:
        pairs: shape (pairs, WIDTH, WIDTH).
        curves: shape (inputs, WIDTH): corrections of the columns' own curves.
        levels: shape (sites + 1,): a correction of each site's intercept. The last is for rows without a site.
    """

    pairs: Floats
    curves: Floats
    levels: Floats

    def join(self) -> Floats:
        """Return all parts as one vector."""
        return np.concatenate([part.ravel() for part in self])


class PairSums:
    """Lays out and computes the sums of the screening rounds and of the fitting rounds.

    Attributes:
        pairs: the number of pairs that are fitted.
        owners: for each screened feature, the index of the input that it belongs to.
        is_screened: a mask of shape (features, features), of the products that a screening round sums.
    """

    def __init__(self, terms: list[Term], target: str, sites: int, *, table: Table | None = None) -> None:
        self.terms = terms
        self._target = target
        self._num_levels = sites + 1  # one per site, and one for rows without a site
        self._table = table  # only the log link needs it
        self.pairs = count_pairs(len(terms))
        features_per_input = [count_features(term, SCREENED) for term in terms]
        self.owners = np.repeat(np.arange(len(terms)), features_per_input)
        self.is_screened = self.owners[:, None] < self.owners  # each pair of different inputs, once
        self.screening_size = int(self.is_screened.sum()) + 2  # with the sums of squared residuals and of slopes
        num_pair_weights = self.pairs * WIDTH**2
        num_curve_weights = len(terms) * WIDTH
        self.fitting_size = num_pair_weights + num_curve_weights + self._num_levels

    def split(self, values: Floats) -> PairWeights:
        """Return views of the parts of a vector of `fitting_size`."""
        curves_start = self.pairs * WIDTH**2
        levels_start = len(values) - self._num_levels
        pairs, curves, levels = np.split(values, [curves_start, levels_start])
        return PairWeights(pairs.reshape(-1, WIDTH, WIDTH), curves.reshape(-1, WIDTH), levels)

    def read_scales(self, state: State) -> tuple[Floats, Floats]:
        """Return the scale factors of each pair's features and of each column's own features, clipped to [0, 1]."""
        fit = PairState(state)
        return np.clip(fit.pair_scales, 0, 1), np.clip(fit.curve_scales, 0, 1)

    def scale(self, state: State, parts: PairWeights) -> PairWeights:
        """Multiply each part by the scale factor of its features."""
        pair_scales, curve_scales = self.read_scales(state)
        return PairWeights(
            pair_scales[:, None, None] * parts.pairs, curve_scales[:, None] * parts.curves, LEVEL * parts.levels
        )

    def screen(self, state: State, rows: Columns, positions: list[Position], scores: Floats) -> Floats:
        """Return a screening round's sum.

        It has each candidate pair's gradient at the additive model's `scores`, followed by the sums of the squared
        residuals and of the residuals' slopes.
        """
        fit = PairState(state)
        basis = np.clip(fit.screening_basis, -_LARGEST_FEATURE, _LARGEST_FEATURE)
        features = []
        # With site effects, `positions` has an extra last entry for the site, which forms no pair.
        for term, position in zip(self.terms, positions, strict=False):
            width = count_features(term, SCREENED)
            features.append(position.interpolate(basis[term.nodes, :width]))
        candidates = np.triu(fit.candidates > 0, 1)  # shape (inputs, inputs)
        squares_by_input = _square_lengths(features)  # shape (n, inputs)
        # A pair's squared length is the product of its inputs' squared lengths. Sum it over the candidate pairs.
        squared_lengths = ((squares_by_input @ candidates) * squares_by_input).sum(axis=1)
        lengths = np.sqrt(1e-12 + squared_lengths)  # above 0, because the residuals are divided by it

        residuals, slopes = _compute_residuals(self._table, self._target, scores, rows, state, THRESHOLD_FACTOR)
        dense = np.hstack(features)  # shape (n, features)
        row_factors = rows.weights * residuals / lengths
        products = dense.T @ (dense * row_factors[:, None])
        is_candidate = candidates[np.ix_(self.owners, self.owners)]
        gradient = np.where(is_candidate, products, 0.0)[self.is_screened]
        statistics = np.array([rows.weights @ residuals**2, rows.weights @ slopes])
        # The squared factors of the gradient and the two statistics add up to 1, which bounds a row's norm by 1.
        gradient_factor = math.sqrt(1 - STATISTICS_SHARE)
        statistic_factor = math.sqrt(STATISTICS_SHARE / 2)
        return np.append(gradient_factor * gradient, statistic_factor * statistics)

    def fit(self, state: State, rows: Columns, positions: list[Position], scores: Floats) -> Floats:
        """Return a fitting round's sum: the negative gradient of the loss, with the pairs added to `scores`."""
        fit = PairState(state)
        basis = np.clip(fit.pair_basis, -_LARGEST_FEATURE, _LARGEST_FEATURE)
        matrices = [basis[term.nodes] for term in self.terms]  # each of shape (the input's nodes, WIDTH)
        pairs = read_pairs(state, len(self.terms))
        # The parent's optimiser uses momentum. Its *lookahead* is the weight vector at which it needs the gradient.
        lookahead = np.clip(fit.lookahead, -_LARGEST_WEIGHT, _LARGEST_WEIGHT)
        weights = self.scale(state, self.split(lookahead))

        sites = rows.values.get(SITE, np.zeros(len(rows), np.int64))  # without site effects, there is only level 0
        scores = scores + weights.levels[sites]
        # As in `screen`, zip drops the site's entry at the end of `positions`.
        for position, matrix, curve_weights in zip(positions, matrices, weights.curves, strict=False):
            scores += position.interpolate(matrix @ curve_weights[:, None])[:, 0]
        for (first, second), pair_weights in zip(pairs, weights.pairs, strict=True):
            effects = matrices[first] @ pair_weights @ matrices[second].T
            scores += interpolate_table(positions[first], positions[second], effects)

        residuals, _ = _compute_residuals(self._table, self._target, scores, rows, state, THRESHOLD_FACTOR)
        # A row's squared norm must not exceed 1. The site's feature takes LEVEL², and pairs and curves take the rest.
        scaled_residuals = math.sqrt(1 - LEVEL**2) * rows.weights * residuals
        gradient = self.split(np.zeros(self.fitting_size))
        for start in range(0, len(rows), _CACHED_ROWS):
            batch = slice(start, start + _CACHED_ROWS)
            # Each input's features have the shape (rows, WIDTH).
            parts = zip(positions, matrices, strict=False)
            features = [position.select(batch).interpolate(matrix) for position, matrix in parts]
            row_factors = scaled_residuals[batch] / self.measure_lengths(state, _square_lengths(features))
            for pair_gradient, (first, second) in zip(gradient.pairs, pairs, strict=True):
                pair_gradient += features[first].T @ (row_factors[:, None] * features[second])
            for curve_gradient, input_features in zip(gradient.curves, features, strict=True):
                curve_gradient += row_factors @ input_features
        # The levels correct the additive model's intercepts, and use that model's clipping threshold unchanged.
        level_residuals, _ = _compute_residuals(self._table, self._target, scores, rows, state, threshold_factor=1.0)
        gradient.levels[:] = np.bincount(sites, rows.weights * level_residuals, minlength=self._num_levels)
        return self.scale(state, gradient).join()

    def measure_lengths(self, state: State, squares: Floats) -> Floats:
        """Return the norm of each row's fitted features. `squares` has each input's squared norm, shape (n, inputs)."""
        pair_scales, curve_scales = self.read_scales(state)
        first, second = read_pairs(state, len(self.terms)).T
        # A pair's features are the outer product of its two inputs' features, so their squared norms multiply.
        products = squares[:, first] * squares[:, second]
        curve_squares = squares @ curve_scales**2
        pair_squares = products @ pair_scales**2
        return np.asarray(np.sqrt(_LENGTH_FLOOR**2 + curve_squares + pair_squares))


def _square_lengths(features: list[Floats]) -> Floats:
    """Return the squared norm of each input's features in each row, shape (n, inputs)."""
    return np.column_stack([np.einsum("ij,ij->i", matrix, matrix) for matrix in features])


def _compute_residuals(
    table: Table | None, target: str, scores: Floats, rows: Columns, state: State, threshold_factor: float
) -> tuple[Floats, Floats]:
    """Return each row's residual, from −1 to 1, and its slope, scaled to 0…1.

    Args:
        threshold_factor: multiplies the additive model's clipping threshold. A classification ignores it.
    """
    targets = rows.values[target]
    has_classes = np.issubdtype(targets.dtype, np.integer)
    if has_classes:
        risks = class_probabilities(scores[:, None])[:, 1]
        # Divide by the largest residual that either class could give. That divisor does not depend on the row's class,
        # so the expected residual is still 0 at the true risk, and the fitted risks stay calibrated.
        bound = np.maximum(risks, 1 - risks)
        outcomes = (targets == 1).astype(np.float64)
        # The slope is risks × (1 − risks) / bound, which equals 1 − bound. Doubling scales it to 0…1.
        return (outcomes - risks) / bound, 2 * (1 - bound)

    threshold = threshold_factor * np.clip(PairState(state).threshold, SMALLEST_BOUND, LARGEST_RESIDUAL)
    if table is not None and table.has_log_link:
        # Scores are relative to the mean amount at the mean exposure, so targets and exposures are made relative too.
        scores, amounts = scale_amounts(scores + centre_offsets(table, rows, state)[:, 0], targets, state)
        _, loss_derivatives, _ = measure_tweedie_loss(scores, amounts)
        residuals = -loss_derivatives / threshold
    else:
        residuals = (standardize(targets, state) - scores) / threshold
    slopes = (np.abs(residuals) < 1).astype(np.float64)  # 0 for a clipped residual, which the score no longer changes
    return np.clip(residuals, -1, 1), slopes
