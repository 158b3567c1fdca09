"""The parent's step without noise: penalised Newton with step halving, and penalties estimated from the data.

Each column has one penalty for its trend and one for its bends. They follow the fixed point of the marginal likelihood
(MacKay, "Bayesian Interpolation", 1992), which smooths away what the rows do not support.
"""

from functools import cached_property

import numpy as np

from fedbucket.learners.additive.amounts.magnitudes import Amounts
from fedbucket.learners.additive.fit_sums import LARGEST_RESIDUAL, FitLayout
from fedbucket.learners.additive.newton import Newton
from fedbucket.learners.sums.learner import State, Total
from fedbucket.protocol.settings import Category
from fedbucket.tables.rows.encoding import Floats

_POOLING = 1.0  # degrees of freedom that each group of weights borrows from the other groups of its kind
_PENALTIES = (1e-3, 1e5)
_PENALTY_UPDATES = 3  # per round, on the quadratic model of the loss
_BETWEEN_CLASSES = 1.5  # the matrices leave out the curvature between classes, which can double that within them
_MOST_ELEMENTS = 2**22  # of one curvature matrix per class; beyond, the classes share one


class ExactNewton(Newton):
    """Fits from exact sums. Every round has the gradient, the loss and the curvature."""

    def layout(self, index: int) -> tuple[FitLayout, float]:
        if self.outputs * self.features**2 <= _MOST_ELEMENTS:
            matrices = self.outputs
        else:
            matrices = 1
        return FitLayout(self.features, self.outputs, matrices, 1.0, 1.0, 1.0), 1 / self.study.rounds

    def own_state(self, start: State) -> State:
        return {
            "fit.threshold": np.array([LARGEST_RESIDUAL]),
            "fit.penalties": np.append(0.0, np.ones(self.features - 1)),
            "fit.accepted": start["fit.weights"],
            "fit.accepted_loss": np.zeros(1),  # 0 where it is not that of all rows
        }

    def step(self, layout: FitLayout, state: State, total: Total) -> State:
        gradient, loss, curvature = layout.unpack(total.extrapolated.values)
        weights = state["fit.weights"]
        penalties = state["fit.penalties"]
        accepted = state["fit.accepted"]
        earlier = float(state["fit.accepted_loss"][0])
        is_complete = total.coverage == 1
        increase = loss - earlier + penalties @ (weights**2 - accepted**2).sum(axis=1) / 2
        if is_complete and earlier and increase > 1e-3 * earlier:
            return {"fit.weights": (weights + accepted) / 2, "fit.average": accepted}
        if self.outputs > 1:
            curvature = _BETWEEN_CLASSES * curvature
            if layout.matrices == 1:
                curvature = curvature * state["fit.output_shares"][:, None, None]
        rows = float(state["fit.rows"][0])
        for _ in range(_PENALTY_UPDATES if state["model.fitted_rounds"][0] else 0):
            proposed, freedom = _solve(curvature, gradient, weights, penalties)
            if self.study.table.classes:
                variance = 1.0
            else:
                variance = 2 * loss / max(rows - freedom.sum(), rows / 10)
            if self.study.table.has_log_link:  # the deviance understates the variance of a long tail
                variance *= Amounts.from_state(state).dispersion
            penalties = self._estimate_penalties(proposed, freedom, max(variance, 1e-6))
        proposed, _ = _solve(curvature, gradient, weights, penalties)
        promised = ((gradient + penalties[:, None] * weights) * (weights - proposed)).sum() / 2
        return {
            "fit.weights": proposed,
            "fit.average": proposed,
            "fit.penalties": penalties,
            "fit.accepted": weights,
            "fit.accepted_loss": np.array([loss * is_complete]),
            "model.remaining": np.array([promised / rows]),
        }

    def _estimate_penalties(self, weights: Floats, freedom: Floats, residual_variance: float) -> Floats:
        groups = self._groups
        squares = np.bincount(groups, (weights[1:] ** 2).sum(axis=1))
        degrees = np.bincount(groups, freedom[1:])
        kinds = np.arange(len(squares)) % 2
        typical = (np.bincount(kinds, squares) + 0.1 * residual_variance) / (np.bincount(kinds, degrees) + 1)
        variances = (squares + _POOLING * typical[kinds]) / (degrees + _POOLING)
        return np.append(0.0, np.clip(residual_variance / variances, *_PENALTIES)[groups])

    @cached_property
    def _groups(self) -> np.ndarray:
        """The group of each feature but the constant: 2i for the trend of input i, and 2i + 1 for its bends."""
        groups = np.zeros(self.features, np.int64)
        for index, block in enumerate(self.blocks):
            groups[block.features] = 2 * index
            if not isinstance(block.term.column, Category):
                groups[block.features][1:-1] += 1
        return groups[1:]


def _solve(curvature: Floats, gradient: Floats, weights: Floats, penalties: Floats) -> tuple[Floats, Floats]:
    """Return the weights after a Newton step, and each feature's effective degrees of freedom."""
    proposed = np.empty_like(weights)
    freedom = np.zeros(len(weights))
    for output, matrix in enumerate(curvature):
        inverse = _invert(matrix, penalties + 1e-6)
        proposed[:, output] = weights[:, output] - inverse @ (gradient[:, output] + penalties * weights[:, output])
        freedom += np.clip(1 - penalties * np.diagonal(inverse), 0, 1)
    return proposed, freedom


def _invert(curvature: Floats, penalties: Floats) -> Floats:
    """Return the inverse of the penalised curvature. A dishonest client can make it singular; the round still ends."""
    try:
        return np.asarray(np.linalg.inv(curvature + np.diag(penalties)), np.float64)
    except np.linalg.LinAlgError:
        return np.diag(1 / (np.abs(np.diagonal(curvature)) + penalties))
