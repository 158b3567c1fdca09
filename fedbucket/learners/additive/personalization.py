"""Personalises an additive model: a recalibration of its scores, plus ridge-penalised corrections of its curves."""

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse
from scipy.optimize import minimize

from fedbucket.learners.additive.basis import blocks_of, build_matrix
from fedbucket.learners.additive.model import AdditiveModel
from fedbucket.learners.personalization import UNCHANGED, Indices, Personalized, choose_candidate, split_folds
from fedbucket.tables.columns import Columns
from fedbucket.tables.encoding import Floats

_WAVES = 4
_FOLDS = 5
_ENOUGH_ROWS = 2000  # validation rows, beyond which a further fold is not worth its time
_MOST_ROWS = 20_000  # that choose the penalty. It acts as a prior, so it carries over to the fit on all rows
_PENALTIES = (np.inf, *(4.0**power for power in range(6, -3, -1)))  # of the curves; the first only recalibrates
_MOST_ITERATIONS = 200


def personalize_additive(model: AdditiveModel, rows: Columns, persons: Indices) -> Personalized:
    """Return `model` adapted to a client's training rows, with the penalty that cross-validation chooses.

    Args:
        persons: shape (n,): rows with the same number are validated together.
    """
    folds, problem = split_folds(persons, _FOLDS)[: -(-_ENOUGH_ROWS * _FOLDS // len(rows))], _Problem.of(model, rows)
    stride = -(-len(rows) // _MOST_ROWS)
    parts = [(problem.take(fitted[::stride]), problem.take(validated[::stride])) for fitted, validated in folds]
    penalties = [each for each in _PENALTIES if each == np.inf or each <= len(rows)]  # larger ones change little
    losses = (sum(held.loss(part.solve(penalty))[0] for part, held in parts) for penalty in penalties)
    chosen = choose_candidate(sum(held.loss(problem.zeros())[0] for _, held in parts), losses)
    if chosen is None:
        return Personalized(_tensors_of(model), UNCHANGED, len(rows))
    penalty = penalties[chosen]
    strength = "recalibrated" + ("" if penalty == np.inf else f", and curves corrected with L2 penalty {penalty:g}")
    return Personalized(_tensors_of(problem.apply(model, problem.solve(penalty))), strength, len(rows))


@dataclass(frozen=True)
class _Problem:
    """The loss of a correction on some rows. Scores and numeric targets are divided by `unit`.

    A correction is one vector: a slope for the centred global scores, and then weights of shape (features, outputs).

    Attributes:
        positions: shape (n, nodes + 1): how much of each node a row takes. The last node is the intercept.
        basis: shape (nodes + 1, features). The last feature is the intercept.
        scores: shape (n, outputs): those of the global model.
        centre: shape (outputs,): their mean over all training rows.
        targets: class numbers or, as floats, the values of a regression.
        unit: the global model's root mean squared error for a regression, else 1.
    """

    positions: Any
    basis: Any
    scores: Floats
    centre: Floats
    targets: NDArray[Any]
    unit: float

    @classmethod
    def of(cls, model: AdditiveModel, rows: Columns) -> "_Problem":
        scores, targets, unit = model.scores(rows.values), rows.values[model.table.target], 1.0
        if not model.table.classes:
            unit = float(np.sqrt(np.mean((targets - scores[:, 0]) ** 2))) or 1.0
            scores, targets = scores / unit, targets / unit
        positions = _locate_rows(model, rows)
        mass = np.asarray(positions.sum(axis=0)).ravel()
        matrices = [
            build_matrix(block, model.knots, ends, mass[block.term.nodes], noise_sd=0.0)
            for block, ends in zip(blocks_of(model.table, _WAVES), model.ranges, strict=False)
        ]
        return cls(
            positions,
            sparse.block_diag([*matrices, np.ones((1, 1))], "csr"),
            scores,
            scores.mean(axis=0),
            targets,
            unit,
        )

    def take(self, rows: Indices) -> "_Problem":
        return replace(self, positions=self.positions[rows], scores=self.scores[rows], targets=self.targets[rows])

    def zeros(self) -> Floats:
        return np.zeros(1 + self.basis.shape[1] * len(self.centre))

    def loss(self, correction: Floats) -> tuple[float, Floats]:
        """Return the summed loss, and its gradient."""
        centred = self.scores - self.centre
        scores = self.scores + correction[0] * centred + self.positions @ self._at_nodes(correction)
        loss, residuals = _loss_of_scores(scores, self.targets)
        return loss, np.append((residuals * centred).sum(), (residuals.T @ self.positions @ self.basis).T)

    def solve(self, penalty: float) -> Floats:
        """Return the correction with the least penalised loss. The slope and the intercept have the penalty 1."""
        spread = np.ones_like(self.zeros())
        spread[1 : -len(self.centre)] = penalty**-0.5

        def objective(standardised: Floats) -> tuple[float, Floats]:
            loss, gradient = self.loss(spread * standardised)
            return loss + float(standardised @ standardised) / 2, spread * gradient + standardised

        options = {"maxiter": _MOST_ITERATIONS, "ftol": 1e-6}
        return np.asarray(spread * minimize(objective, self.zeros(), jac=True, method="L-BFGS-B", options=options).x)

    def apply(self, model: AdditiveModel, correction: Floats) -> AdditiveModel:
        """Return the model whose scores include the correction."""
        slope, added = correction[0], self.unit * self._at_nodes(correction)
        effects = (1 + slope) * model.effects
        effects[: len(added) - 1] += added[:-1]
        intercept = (1 + slope) * model.intercept - slope * self.unit * self.centre + added[-1]
        return replace(model, effects=effects, intercept=intercept)

    def _at_nodes(self, correction: Floats) -> Floats:
        return np.asarray(self.basis @ correction[1:].reshape(-1, len(self.centre)))


def _locate_rows(model: AdditiveModel, rows: Columns) -> Any:
    """Return the sparse matrix that interpolates values at the inputs' nodes, with a last column of ones."""
    blocks, row = [], np.tile(np.arange(len(rows), dtype=np.int32), 2)
    for term in model.terms:
        at = term.locate(model.knots, rows.values)
        entries = np.append(1 - at.fraction, at.fraction), (row, np.append(at.lower, at.upper).astype(np.int32))
        blocks.append(sparse.csr_array(entries, shape=(len(rows), term.size)))
    return sparse.hstack([*blocks, sparse.csr_array(np.ones((len(rows), 1)))], "csr")


def _loss_of_scores(scores: Floats, targets: NDArray[Any]) -> tuple[float, Floats]:
    """Return the summed log loss, or half the squared error, and its derivative by the scores."""
    if targets.dtype.kind == "f":
        errors = scores - targets[:, None]
        return float((errors**2).sum() / 2), errors
    logits = np.column_stack([np.zeros(len(scores)), scores]) if scores.shape[1] == 1 else scores
    logs, observed = logits - np.logaddexp.reduce(logits, axis=1, keepdims=True), (np.arange(len(targets)), targets)
    residuals = np.exp(logs)
    residuals[observed] -= 1
    return -float(logs[observed].sum()), residuals[:, -scores.shape[1] :]


def _tensors_of(model: AdditiveModel) -> dict[str, Floats]:
    tensors = {f"model.{name}": getattr(model, name) for name in ("knots", "effects", "intercept", "mass", "ranges")}
    return tensors | {"model.fitted_rounds": np.array([float(model.fitted_rounds)])}
