"""The model to compare with: a softmax regression without noise or clipping, fitted to convergence."""

from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.encoder.head import Head, embedded_rows, encoder_of
from fedbucket.learners.encoder.learner import HeadLearner
from fedbucket.learners.sums.learner import Study
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import Total
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

_RIDGES = (10.0, 3.0, 1.0, 0.3, 0.1, 0.03, 0.01, 0.003)  # on the summed loss
_VALIDATED = 5  # one in so many rows chooses the ridge


def fit_baseline(table: Table, rows: Columns) -> Head | None:
    """Return the classifier on the federation's features, with the ridge that a fifth of the rows prefers."""
    rows = embedded_rows(table, Columns(rows.values, np.ones(len(rows))))
    if not len(rows):
        return None
    head = _prepare(table, rows)
    features = head.features(rows.values[encoder_of(table).column].astype(np.float64))
    targets = rows.values[table.target]
    is_validated = np.arange(len(rows)) % _VALIDATED == _VALIDATED - 1
    best = (np.inf, _RIDGES[0], head.weights)
    weights = head.weights
    for ridge in _RIDGES:
        weights = _minimize(features[~is_validated], targets[~is_validated], ridge, weights)
        loss, _ = _loss(weights, features[is_validated], targets[is_validated], 0.0)
        if loss >= best[0]:
            break
        best = (loss, ridge, weights)
    return replace(head, weights=_minimize(features, targets, best[1], best[2]), scale=1.0)


def _prepare(table: Table, rows: Columns) -> Head:
    """Return the head after the rounds that centre and whiten."""
    learner = HeadLearner(Study(table, rounds=1, rows=len(rows), noise_sd=0.0))
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        if planned.kind in ("centre", "whiten"):
            state = learner.advance(round_, state, Total(learner.row_sum(round_, state, Split(rows, rows)), 0.0))
    return Head.from_state(table, state)


def _minimize(features: Floats, targets: NDArray[Any], ridge: float, start: Floats) -> Floats:
    from scipy.optimize import minimize

    def objective(flat: Floats) -> tuple[float, Floats]:
        loss, gradient = _loss(flat.reshape(start.shape), features, targets, ridge)
        return loss, gradient.ravel()

    result = minimize(objective, start.ravel(), jac=True, method="L-BFGS-B", options={"maxiter": 200, "ftol": 1e-7})
    return np.reshape(result.x, start.shape)


def _loss(weights: Floats, features: Floats, targets: NDArray[Any], ridge: float) -> tuple[float, Floats]:
    """Return the summed log loss with its penalty, and the gradient. The intercept is hardly penalised."""
    scores = features @ weights
    rows = np.arange(len(targets))
    scores -= scores.max(axis=1, keepdims=True)
    log_risks = scores - np.log(np.exp(scores).sum(axis=1, keepdims=True))
    residuals = np.exp(log_risks)
    residuals[rows, targets] -= 1
    pull = ridge * weights * np.append(np.ones(len(weights) - 1), 1e-2)[:, None]
    return float((pull * weights).sum() / 2 - log_risks[rows, targets].sum()), features.T @ residuals + pull
