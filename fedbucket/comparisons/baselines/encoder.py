"""Fit the local-only and pooled models with which a study's classifier on embeddings is compared.

Each is a softmax regression without noise or clipping, fitted to convergence.
"""

from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import Total
from fedbucket.table_models.encoder.head import Head, embedded_rows, encoder_of
from fedbucket.table_models.encoder.learner import HeadLearner
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

_RIDGES = (10.0, 3.0, 1.0, 0.3, 0.1, 0.03, 0.01, 0.003)  # the candidate penalties, relative to the summed loss
_VALIDATION_STRIDE = 5  # every fifth row is used to choose the ridge
_INTERCEPT_PENALTY = 1e-2  # the intercepts' penalty, as a fraction of the other weights' penalty


def fit_baseline(table: Table, rows: Columns) -> Head | None:
    """Fit the classifier on features that are prepared as in the study.

    The ridge penalty is chosen on a fifth of the rows. None is returned if no row has an embedding.
    """
    rows = embedded_rows(table, Columns(rows.values, weights=np.ones(len(rows))))
    if not len(rows):
        return None
    head = _fit_preprocessing(table, rows)
    features = head.features(rows.values[encoder_of(table).column].astype(np.float64))
    targets = rows.values[table.target]

    row_numbers = np.arange(1, len(rows) + 1)
    is_validation = row_numbers % _VALIDATION_STRIDE == 0
    best_loss = np.inf
    best_ridge = _RIDGES[0]
    best_weights = head.weights
    weights = head.weights
    for ridge in _RIDGES:
        weights = _minimize(features[~is_validation], targets[~is_validation], ridge, start=weights)
        loss, _ = _compute_loss_and_gradient(weights, features[is_validation], targets[is_validation], ridge=0.0)
        if loss >= best_loss:  # the ridges descend, so the remaining ones are expected to overfit even more
            break
        best_loss = loss
        best_ridge = ridge
        best_weights = weights

    final_weights = _minimize(features, targets, best_ridge, start=best_weights)
    # `scale` is the factor on the scores that a study calibrates. These weights were fitted to unscaled scores.
    return replace(head, weights=final_weights, scale=1.0)


def _fit_preprocessing(table: Table, rows: Columns) -> Head:
    """Run the study's centring and whitening rounds on `rows`, without noise, and return the untrained classifier."""
    learner = HeadLearner(StudyParameters(table, rounds=1, rows=len(rows), noise_sd=0.0))
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        if planned.kind in ("centre", "whiten"):
            sums = learner.row_sum(round_, state, Split(rows, rows))  # these rounds do not read the held-out part
            state = learner.advance(round_, state, Total(sums, noise_sd=0.0))
    return Head.from_state(table, state)


def _minimize(features: Floats, targets: NDArray[Any], ridge: float, start: Floats) -> Floats:
    """Return the weights that minimise the penalised log loss, found by L-BFGS from the weights `start`."""
    from scipy.optimize import minimize

    def objective(flat: Floats) -> tuple[float, Floats]:
        loss, gradient = _compute_loss_and_gradient(flat.reshape(start.shape), features, targets, ridge)
        return loss, gradient.ravel()

    solution = minimize(objective, start.ravel(), jac=True, method="L-BFGS-B", options={"maxiter": 200, "ftol": 1e-7})
    return np.reshape(solution.x, start.shape)


def _compute_loss_and_gradient(
    weights: Floats, features: Floats, targets: NDArray[Any], ridge: float
) -> tuple[float, Floats]:
    """Return the summed log loss with its penalty, and the gradient. The intercept is hardly penalised.

    Args:
        weights: shape (features, classes).
        features: shape (rows, features).
        targets: each row's class index.
    """
    scores = features @ weights
    row_indices = np.arange(len(targets))
    scores -= scores.max(axis=1, keepdims=True)  # prevents overflow, and does not change the softmax
    log_probabilities = scores - np.log(np.exp(scores).sum(axis=1, keepdims=True))
    residuals = np.exp(log_probabilities)
    residuals[row_indices, targets] -= 1  # the probabilities minus the one-hot targets

    penalty_factors = np.append(np.ones(len(weights) - 1), _INTERCEPT_PENALTY)  # the last row has the intercepts
    penalty_gradient = ridge * weights * penalty_factors[:, None]
    penalty = (penalty_gradient * weights).sum() / 2  # ½·ridge·weight², summed over the weights
    loss = float(penalty - log_probabilities[row_indices, targets].sum())
    return loss, features.T @ residuals + penalty_gradient
