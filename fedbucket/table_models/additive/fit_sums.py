"""A client's sum in a fitting round: the gradient, one scalar statistic and, in some rounds, the curvature (Hessian).

With differential privacy, a row is bounded by a weight that does not depend on its class. Its features are scaled to
length 1, and its residual is divided by the largest residual that any class could give. The gradient then still
vanishes at the true probabilities. Ordinary clipping shortens mainly the rows of a rare class, and so lowers every
predicted risk.
"""

import math
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Table
from fedbucket.table_models.additive.amounts.magnitudes import Amounts
from fedbucket.table_models.additive.basis import Block
from fedbucket.table_models.additive.nodes import Position
from fedbucket.table_models.additive.state import AdditiveState, AmountState
from fedbucket.table_models.sums.learner import State
from fedbucket.table_models.sums.link import measure_tweedie_loss, read_offsets
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# In standard deviations of the target. Exact sums are limited too, so that secure aggregation cannot overflow.
LARGEST_RESIDUAL = 100.0
SMALLEST_BOUND = 1e-6  # a floor for the parent's threshold and curvature cap, because a client divides by them
_LARGEST_FEATURE = 100.0  # a client clips the parent's features and weights to these magnitudes
_LARGEST_WEIGHT = 1e6
_LARGEST_TARGET = 1e6  # in standard deviations of the target or, under the log link, in multiples of its mean
_SMALLEST_SCALE = 1e-100
_LARGEST_LOG_RATIO = 9.0  # limits log(predicted amount / mean amount) while the model is fitted
LARGEST_LOG_LOSS = 5.0  # caps a row's log loss in the statistic of a private multiclass fit
_DENSE_ELEMENTS = 2**21  # the maximum number of elements in one batch of the feature matrix
_DENSE_ROWS = 2048  # the maximum number of rows in a batch, so that one column's features stay in the CPU cache


@dataclass(frozen=True)
class FitLayout:
    """The parts of a fitting round's sum (gradient, statistic, curvature, in this order), and the weight of each.

    With differential privacy, a row adds a norm of at most 1 to each part. The squared weights add up to 1, so the same
    bound holds for the whole vector. Without differential privacy, every weight is 1.

    Attributes:
        features, outputs: the gradient has shape (features, outputs).
        matrices: how many curvature matrices follow, each as its upper triangle; 0 for none.
        statistic_weight: 0 if the solver needs no statistic.
    """

    features: int
    outputs: int
    matrices: int
    gradient_weight: float
    statistic_weight: float
    curvature_weight: float

    @property
    def size(self) -> int:
        """The number of elements: the gradient, one statistic, and the upper triangle of each matrix."""
        gradient_size = self.features * self.outputs
        triangle_size = self.features * (self.features + 1) // 2
        return gradient_size + 1 + self.matrices * triangle_size

    def pack(self, gradient: Floats, statistic: float, curvature: Floats) -> Floats:
        """Return the sum as one vector. A triangle is scaled to have the Frobenius norm of its matrix."""
        parts = [self.gradient_weight * gradient.ravel(), np.array([self.statistic_weight * statistic])]
        if self.matrices:
            is_upper, scale = _mark_triangle(self.features)
            parts += [self.curvature_weight * scale * matrix[is_upper] for matrix in curvature]
        return np.concatenate(parts)

    def unpack(self, values: Floats) -> tuple[Floats, float, Floats]:
        """Return the gradient, the statistic and the curvature matrices in a vector from `pack`."""
        gradient_size = self.features * self.outputs
        curvature = np.zeros((self.matrices, self.features, self.features))
        if self.matrices:
            is_upper, scale = _mark_triangle(self.features)
            triangles = values[gradient_size + 1 :].reshape(self.matrices, -1) / (self.curvature_weight * scale)
            for matrix, triangle in zip(curvature, triangles, strict=True):
                matrix[is_upper] = triangle
                matrix.T[is_upper] = triangle
        if self.statistic_weight:
            statistic = float(values[gradient_size]) / self.statistic_weight
        else:
            statistic = 0.0
        gradient = values[:gradient_size].reshape(self.features, -1) / self.gradient_weight
        return gradient, statistic, curvature


@lru_cache(maxsize=2)
def _mark_triangle(features: int) -> tuple[NDArray[np.bool_], Floats]:
    """Return the upper triangle's mask, and each of its elements' scale: √2 if it stands for two elements."""
    is_upper = np.tri(features, dtype=np.bool_).T.copy()
    is_diagonal = np.eye(features, dtype=np.bool_)[is_upper]
    return is_upper, np.where(is_diagonal, 1.0, math.sqrt(2))


class NodeDesign:
    """The design matrix X of some rows, without storing it as a dense matrix.

    Each column's `Block` gives its features at a few *nodes*: the knots of a numeric column, or a category's levels. A
    row's features are interpolated between two nodes, so only its position between those nodes is stored.
    """

    def __init__(self, blocks: list[Block], state: State, rows: Columns) -> None:
        fit = AdditiveState(state)
        basis = np.clip(fit.basis, -_LARGEST_FEATURE, _LARGEST_FEATURE)
        self._parts = [(block, block.matrix(basis), block.term.locate(fit.knots, rows.values)) for block in blocks]
        self._rows = len(rows)
        self._features = int(blocks[-1].features.stop)

    @property
    def positions(self) -> list[Position]:
        """For each block, the rows' positions between the nodes of its column."""
        return [position for _, _, position in self._parts]

    def scores(self, weights: Floats) -> Floats:
        """Return X·weights, shape (n, outputs)."""
        weights = np.clip(weights, -_LARGEST_WEIGHT, _LARGEST_WEIGHT)
        total = weights[:1]  # the weights of the constant feature
        for block, matrix, position in self._parts:
            total = total + position.interpolate(matrix @ weights[block.features])
        return total

    @cached_property
    def lengths(self) -> Floats:
        """The L2 norm of each row's features, shape (n,). The constant feature makes it at least 1."""
        squares = np.ones(self._rows)
        for _, matrix, position in self._parts:
            gram = matrix @ matrix.T
            diagonal = gram.diagonal().copy()
            if position.is_at_nodes:
                squares += diagonal.take(position.lower)
                continue
            # A row's features are a·u + b·v, for those of two nodes u and v. The square is a²‖u‖² + b²‖v‖² + 2ab·uᵀv.
            upper_weight = position.fraction
            lower_weight = 1 - position.fraction
            adjacent_products = np.append(gram.diagonal(1), 0)  # uᵀv; 0 for the last node, which has no next one
            from_lower_node = lower_weight**2 * diagonal.take(position.lower)
            from_upper_node = upper_weight**2 * diagonal.take(position.upper)
            squares += from_lower_node + from_upper_node
            squares += 2 * lower_weight * upper_weight * adjacent_products.take(position.lower)
        return np.sqrt(squares)

    def gradient(self, residuals: Floats) -> Floats:
        """Return Xᵀ·residuals, shape (features, outputs)."""
        parts = [residuals.sum(axis=0, keepdims=True)]  # the constant feature comes first
        for block, matrix, position in self._parts:
            node_sums = [position.accumulate(column, block.term.size) for column in residuals.T]
            parts.append(matrix.T @ np.column_stack(node_sums))
        return np.vstack(parts)

    def curvature(self, weights: Floats) -> Floats:
        """Return Xᵀ·diag(w)·X for each column w of `weights`, shape (columns, features, features)."""
        total = np.zeros((weights.shape[1], self._features, self._features))
        if len(total) == 0:  # this round measures no curvature
            return total
        batch_size = max(1, min(_DENSE_ROWS, _DENSE_ELEMENTS // self._features))
        for start in range(0, self._rows, batch_size):
            batch = slice(start, min(start + batch_size, self._rows))
            dense = self._dense_features(batch)
            for matrix, row_weights in zip(total, weights[batch].T, strict=True):
                scaled = dense * np.sqrt(row_weights)
                matrix += scaled @ scaled.T
        return total

    def _dense_features(self, batch: slice) -> Floats:
        """Return Xᵀ for a batch of rows, shape (features, rows), so that each feature is contiguous."""
        dense = np.ones((self._features, batch.stop - batch.start))
        for block, matrix, position in self._parts:
            features = dense[block.features]  # a view, which is filled in place
            if position.is_at_nodes:
                features[:] = matrix.T.take(position.lower[batch], axis=1)
                continue
            fraction = position.fraction[batch]
            np.multiply(matrix.T.take(position.lower[batch], axis=1), 1 - fraction, out=features)
            features += matrix.T.take(position.upper[batch], axis=1) * fraction
        return dense


@dataclass(frozen=True)
class _Derivatives:
    """The loss of each row, and its derivatives with respect to the scores.

    Attributes:
        loss: shape (n,).
        residuals, curvatures: the first and second derivatives, shape (n, outputs).
        bound: shape (n,): an upper bound on the norm of each row's residuals, whatever the row's target is.
    """

    loss: Floats
    residuals: Floats
    curvatures: Floats
    bound: Floats


def fit_sum(
    layout: FitLayout,
    design: NodeDesign,
    state: State,
    rows: Columns,
    target: str,
    private: bool,
    *,
    table: Table | None = None,
) -> Floats:
    """Return the sum of a fitting round.

    The meaning of the sum's statistic depends on the study. Without differential privacy, it is the loss. In a private
    regression, it is the sum of (clipped residual / clipping threshold)², from which the parent adapts the threshold.
    In a private fit of several classes, it is the capped log loss at the averaged weights.

    Args:
        table: the schema, which only the log link needs.
    """
    fit = AdditiveState(state)
    scores = design.scores(fit.weights)
    targets = rows.values[target]
    has_classes = np.issubdtype(targets.dtype, np.integer)
    if has_classes:
        derivatives = _softmax_derivatives(scores, targets)
    elif table is not None and table.has_log_link:
        derivatives = _tweedie_derivatives(scores + centre_offsets(table, rows, state), targets, state, private)
    else:
        derivatives = _huber_derivatives(scores, targets, state)

    curvatures = _select_curvatures(derivatives.curvatures, layout.matrices)
    row_weights = rows.weights[:, None]
    if not private:
        gradient = design.gradient(row_weights * derivatives.residuals)
        loss = float(rows.weights @ derivatives.loss)
        return layout.pack(gradient, loss, design.curvature(row_weights * curvatures))

    # A row's gradient has a norm of at most 1, because ‖x‖ = length and ‖residuals‖ ≤ bound.
    lengths = design.lengths[:, None]
    bounds = derivatives.bound[:, None]
    gradient = design.gradient(row_weights * derivatives.residuals / (lengths * bounds))

    # A row's curvature must be scaled like its gradient. A classifier's bounds differ between rows, so its second
    # derivatives are divided by them too. A regression's bound is the same threshold for all rows, and the parent
    # multiplies the gradient by it again.
    if has_classes:
        curvatures = curvatures / bounds
    # With c from `curvatures`, a row's matrix is c·x·xᵀ / length. That is the number c·length times the matrix
    # x·xᵀ / length², whose norm is 1. Dividing the number by the cap and limiting it to 1 therefore keeps the row's
    # matrix within norm 1.
    cap = max(fit.curvature_cap, SMALLEST_BOUND)
    capped_curvatures = np.minimum(curvatures * lengths / cap, 1.0)
    curvature = design.curvature(row_weights * capped_curvatures / lengths**2)

    if not layout.statistic_weight:  # the solver needs no statistic
        return layout.pack(gradient, 0.0, curvature)
    if has_classes:
        losses = _softmax_derivatives(design.scores(fit.average_weights), targets).loss
        statistics = np.minimum(losses / LARGEST_LOG_LOSS, 1.0)
    else:
        statistics = (derivatives.residuals[:, 0] / derivatives.bound) ** 2
    return layout.pack(gradient, float(rows.weights @ statistics), curvature)


def _select_curvatures(curvatures: Floats, matrices: int) -> Floats:
    """Reduce second derivatives of shape (n, outputs) to one column for each curvature matrix of the round."""
    if matrices == 0:
        return np.empty((len(curvatures), 0))
    if matrices == 1:  # the outputs share one matrix
        curvatures = curvatures.sum(axis=1, keepdims=True)
    return curvatures


def centre_offsets(table: Table, rows: Columns, state: State) -> Floats:
    """Return log(exposure / mean exposure) for each row, shape (n, 1)."""
    return read_offsets(table, rows) - AmountState(state).log_exposure


def scale_amounts(scores: Floats, amounts: Floats, state: State) -> tuple[Floats, Floats]:
    """Return the clipped scores of the log link, and the targets (`amounts`) in units of their mean, from 0 to 10⁶."""
    mean = max(Amounts.from_state(state).mean, _SMALLEST_SCALE)
    limited_scores = np.clip(scores, -_LARGEST_LOG_RATIO, _LARGEST_LOG_RATIO)
    relative_amounts = np.clip(amounts, 0.0, _LARGEST_TARGET * mean) / mean
    return limited_scores, relative_amounts


def standardize(values: Floats, state: State) -> Floats:
    """Return values of a numeric target in standard deviations from its centre, limited to ±10⁶."""
    fit = AdditiveState(state)
    centre = fit.target_centre
    scale = max(fit.target_scale, _SMALLEST_SCALE)
    reach = _LARGEST_TARGET * scale
    clipped = np.clip(values, centre - reach, centre + reach)
    return np.asarray((clipped - centre) / scale, np.float64)


def _read_threshold(state: State) -> float:
    """Return the parent's clipping threshold for residuals, limited to the range that a client accepts."""
    return float(np.clip(AdditiveState(state).threshold, SMALLEST_BOUND, LARGEST_RESIDUAL))


def _softmax_derivatives(scores: Floats, classes: np.ndarray) -> _Derivatives:
    probabilities = class_probabilities(scores)  # shape (n, classes)
    one_hot = classes[:, None] == np.arange(probabilities.shape[1])
    loss = -np.log(probabilities[one_hot])
    if scores.shape[1] == 1:  # two classes have a single score: the log-odds of class 1
        bound = probabilities.max(axis=1)  # the residual is p or p − 1, depending on the true class
        probabilities = probabilities[:, 1:]
        one_hot = one_hot[:, 1:]
    else:
        # ‖p − one_hot‖² = Σp² + 1 − 2·p[true class], which is largest if the least probable class is the true one.
        sum_of_squares = (probabilities**2).sum(axis=1)
        lowest_probability = probabilities.min(axis=1)
        bound = np.sqrt(sum_of_squares + 1 - 2 * lowest_probability)
    residuals = probabilities - one_hot
    curvatures = probabilities * (1 - probabilities)
    return _Derivatives(loss, residuals, curvatures, bound)


def _huber_derivatives(scores: Floats, targets: Floats, state: State) -> _Derivatives:
    threshold = _read_threshold(state)
    errors = scores - standardize(targets, state)[:, None]  # shape (n, 1)
    residuals = np.clip(errors, -threshold, threshold)
    # Huber's loss: error²/2 up to the threshold, and threshold·(|error| − threshold/2) beyond it.
    uncapped_loss = residuals * (errors - residuals / 2)
    loss = np.minimum(uncapped_loss[:, 0], LARGEST_RESIDUAL**2)
    return _Derivatives(loss, residuals, curvatures=np.ones_like(errors), bound=np.full(len(errors), threshold))


def _tweedie_derivatives(scores: Floats, targets: Floats, state: State, private: bool) -> _Derivatives:
    """Differentiate the loss of the log link, half the Tweedie deviance at power 1.5, and clip its residuals."""
    threshold = _read_threshold(state)
    scores, amounts = scale_amounts(scores, targets[:, None], state)  # both of shape (n, 1)
    # With r = √prediction, the residual is r − amount / r. It equals −threshold at `clipping_root`, the positive root
    # of r² + threshold·r − amount. For a smaller r the residual is clipped, so the loss continues as a straight line.
    discriminant = threshold**2 + 4 * amounts
    clipping_root = 2 * amounts / (threshold + np.sqrt(discriminant))
    clipping_scores = 2 * np.log(np.maximum(clipping_root, _SMALLEST_SCALE))  # a score is log(prediction) = 2·log(r)
    raised_scores = np.maximum(scores, clipping_scores)
    losses, residuals, curvatures = measure_tweedie_loss(raised_scores, amounts)
    losses += threshold * (raised_scores - scores)  # the straight part of the loss
    if private:
        # The curvature (r + amount / r) / 2 has the amounts' long tail. Use its expected value r instead, for which a
        # lower cap, and so less noise, is enough.
        curvatures = np.exp(scores / 2)  # √prediction
    residuals = np.clip(residuals, -threshold, threshold)
    return _Derivatives(losses[:, 0], residuals, curvatures, np.full(len(targets), threshold))
