"""The parent's step without noise: penalised Newton with step halving, and penalties estimated from the data.

A column's features are cosines of rising frequency, and indicators (`basis`). Each column has two *groups* of weights,
with one penalty each: its *trend* (the first cosine and any indicators) and its *bends* (the higher cosines). The
penalties follow the fixed-point updates for the marginal likelihood (MacKay, "Bayesian Interpolation", 1992). This
smooths away detail that the data do not support.
"""

from functools import cached_property

import numpy as np

from fedbucket.protocol.settings import Category
from fedbucket.table_models.additive.amounts.magnitudes import Amounts
from fedbucket.table_models.additive.fit_sums import LARGEST_RESIDUAL, FitLayout
from fedbucket.table_models.additive.newton import Newton
from fedbucket.table_models.additive.ridge import RidgeSystem
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

# A group's variance is shrunk towards the variance of all trends, or of all bends, with this many degrees of freedom.
_POOLED_DEGREES = 1.0
_PENALTY_LIMITS = (1e-3, 1e5)
_JITTER = 1e-6  # added to every penalty, so that the curvature is invertible even where there is no penalty
_MIN_RESIDUAL_VARIANCE = 1e-6
_PRIOR_VARIANCE = 0.1  # the assumed variance of a weight before any data, relative to the residual variance
_PRIOR_DEGREES = 1.0  # the degrees of freedom that this prior counts as
_LOSS_TOLERANCE = 1e-3  # a step that raises the penalised loss by a larger share is halved
_UNKNOWN_LOSS = 0.0  # stored before the first step, and after a round from which clients were absent
_PENALTY_UPDATES = 3  # iterations per round, each on the same quadratic approximation of the loss
# The matrices omit the curvature between classes, so the true curvature can be up to twice as large. They are
# multiplied by this factor to compensate.
_MULTICLASS_CURVATURE_FACTOR = 1.5
_MAX_CURVATURE_ELEMENTS = 2**22  # if one curvature matrix per class would need more elements, the classes share one


class ExactNewton(Newton):
    """Fits from exact sums. Every round has the gradient, the loss and the curvature."""

    def layout(self, index: int) -> tuple[FitLayout, float]:
        if self.outputs * self.features**2 <= _MAX_CURVATURE_ELEMENTS:
            matrices = self.outputs
        else:
            matrices = 1
        layout = FitLayout(
            self.features, self.outputs, matrices, gradient_weight=1.0, statistic_weight=1.0, curvature_weight=1.0
        )
        budget_share = 1 / self.study.rounds
        return layout, budget_share

    def own_state(self, start: State) -> State:
        return {
            "fit.threshold": np.array([LARGEST_RESIDUAL]),  # the bound at which clients clip their residuals
            "fit.penalties": np.append(0.0, np.ones(self.features - 1)),  # the constant is not penalised
            "fit.accepted": AdditiveState(start).weights,
            "fit.accepted_loss": np.array([_UNKNOWN_LOSS]),
        }

    def step(self, layout: FitLayout, state: State, total: Total) -> State:
        """Update the penalties and take a Newton step. If the last step raised the loss, halve that step instead."""
        # The total is scaled up to all clients' rows. The gradient has the shape (features, outputs), and the curvature
        # (matrices, features, features).
        gradient, loss, curvature = layout.unpack(total.extrapolated.values)
        fit = AdditiveState(state)
        has_all_rows = total.coverage == 1  # `coverage` is the share of all declared rows in this total
        # Two losses can be compared only if they are sums over the same rows.
        if has_all_rows and _has_loss_increased(fit, loss):
            # `accepted_weights` are the weights before the last step. "fit.average" holds the weights to publish.
            halfway = (fit.weights + fit.accepted_weights) / 2
            return {"fit.weights": halfway, "fit.average": fit.accepted_weights}

        if self.outputs > 1:
            curvature = _MULTICLASS_CURVATURE_FACTOR * curvature
            if layout.matrices == 1:
                # The clients added up the classes' matrices. Split that sum by each class's share of the variance.
                curvature = curvature * fit.output_shares[:, None, None]

        systems = list(map(RidgeSystem, curvature))
        penalties = fit.penalties
        if fit.fitted_rounds:  # the first step keeps the initial penalties
            for _ in range(_PENALTY_UPDATES):
                next_weights, freedom = _solve(systems, gradient, fit.weights, penalties)
                residual_variance = self._estimate_residual_variance(fit, loss, freedom)
                penalties = self._estimate_penalties(next_weights, freedom, residual_variance)

        next_weights, _ = _solve(systems, gradient, fit.weights, penalties)
        penalized_gradient = gradient + penalties[:, None] * fit.weights
        # On a quadratic loss, a Newton step gains half of what the gradient alone predicts.
        predicted_decrease = (penalized_gradient * (fit.weights - next_weights)).sum() / 2
        return {
            "fit.weights": next_weights,
            "fit.average": next_weights,
            "fit.penalties": penalties,
            "fit.accepted": fit.weights,
            "fit.accepted_loss": np.array([loss if has_all_rows else _UNKNOWN_LOSS]),
            "model.remaining": np.array([predicted_decrease / fit.rows]),  # the expected decrease in loss per row
        }

    def _estimate_residual_variance(self, fit: AdditiveState, loss: float, freedom: Floats) -> float:
        """Return the residual variance, or 1 for a classifier. `freedom` has each feature's degrees of freedom."""
        variance = 1.0
        if not self.study.table.classes:
            # The floor keeps the divisor positive if there are more parameters than rows.
            residual_freedom = max(fit.rows - freedom.sum(), fit.rows / 10)
            variance = 2 * loss / residual_freedom  # the loss is half the squared error, or half the deviance
        if self.study.table.has_log_link:
            # The deviance understates the variance of a long-tailed target. `dispersion` corrects that: it is the
            # target's variance divided by its mean deviance.
            variance *= Amounts.from_state(fit.tensors).dispersion
        return max(variance, _MIN_RESIDUAL_VARIANCE)

    def _estimate_penalties(self, weights: Floats, freedom: Floats, residual_variance: float) -> Floats:
        """Apply MacKay's update: a group's penalty is the residual variance divided by the variance of its weights."""
        groups = self._groups
        # Sum over each group's features. Feature 0, the constant, is in no group.
        group_squares = np.bincount(groups, (weights[1:] ** 2).sum(axis=1))  # axis 1 is the outputs
        group_degrees = np.bincount(groups, freedom[1:])

        # The groups alternate between two kinds: even groups are trends (kind 0), and odd groups are bends (kind 1).
        kinds = np.arange(len(group_squares)) % 2
        # A variance is a sum of squares per degree of freedom. Shrink each kind's variance towards the prior.
        kind_squares = np.bincount(kinds, group_squares) + _PRIOR_DEGREES * _PRIOR_VARIANCE * residual_variance
        kind_degrees = np.bincount(kinds, group_degrees) + _PRIOR_DEGREES
        kind_variances = kind_squares / kind_degrees

        # Shrink each group's variance towards that of its kind.
        pooled_squares = group_squares + _POOLED_DEGREES * kind_variances[kinds]
        group_variances = pooled_squares / (group_degrees + _POOLED_DEGREES)
        group_penalties = np.clip(residual_variance / group_variances, *_PENALTY_LIMITS)
        return np.append(0.0, group_penalties[groups])  # the constant is not penalised

    @cached_property
    def _groups(self) -> np.ndarray:
        """The group of each feature but the constant: 2i for the trend of input i, and 2i + 1 for its bends."""
        groups = np.zeros(self.features, np.int64)
        for index, block in enumerate(self.blocks):
            trend_group = 2 * index
            bends_group = trend_group + 1
            groups[block.features] = trend_group
            if not isinstance(block.term.column, Category):
                # The block holds the first cosine, then the higher cosines, then the indicator of a missing value.
                higher_cosines = slice(block.features.start + 1, block.features.stop - 1)
                groups[higher_cosines] = bends_group
        return groups[1:]


def _has_loss_increased(fit: AdditiveState, loss: float) -> bool:
    """Return whether the penalised loss is higher at the current weights than before the last step."""
    if fit.accepted_loss == _UNKNOWN_LOSS:
        return False
    # The weights have the shape (features, outputs), and there is one penalty per feature.
    squared_weight_increases = (fit.weights**2 - fit.accepted_weights**2).sum(axis=1)
    penalty_increase = fit.penalties @ squared_weight_increases / 2
    increase = loss - fit.accepted_loss + penalty_increase
    return bool(increase > _LOSS_TOLERANCE * fit.accepted_loss)


def _solve(systems: list[RidgeSystem], gradient: Floats, weights: Floats, penalties: Floats) -> tuple[Floats, Floats]:
    """Return the weights after a Newton step, and each feature's effective degrees of freedom."""
    next_weights = np.empty_like(weights)  # shape (features, outputs), like the gradient
    freedom = np.zeros(len(weights))
    for output, system in enumerate(systems):
        penalized_gradient = gradient[:, output] + penalties * weights[:, output]
        step, inverse_diagonal = system.solve(penalties + _JITTER, penalized_gradient)
        next_weights[:, output] = weights[:, output] - step
        # The degrees of freedom are the diagonal of inverse·curvature = I − inverse·diag(penalties). An element is 1 if
        # the data alone determine its weight, and 0 if the penalty does.
        freedom += np.clip(1 - penalties * inverse_diagonal, 0, 1)
    return next_weights, freedom
