"""Personalise an additive model by stacking it with a site's own models (Breiman, "Stacked Regressions", 1996)."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import minimize, nnls

from fedbucket.client.holdout_key import public_holdout_key
from fedbucket.comparisons.baselines.own_models import OwnModels, fit_own_models
from fedbucket.comparisons.cross_validation import measure_loss
from fedbucket.comparisons.personalization.personalized import Personalized
from fedbucket.learners.prediction.frames import open_as_file
from fedbucket.protocol.model_file import NOT_COVERED
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.stacking.stack import Stack, StackedTableModel
from fedbucket.table_models.sums.link import find_balancing_shift, measure_tweedie_loss, read_offsets
from fedbucket.tables.checks.fitness import require_trainable_table
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.training_rows import read_training_rows

# The prior mean of the weights, in the order of `_MODEL_NAMES`. With few rows, the stack stays near this mean.
_PRIOR_WEIGHTS = np.array([1.0, 0.0, 0.0])
_WEIGHT_PENALTY = 4.0  # the inverse variance of a weight's normal prior
_INTERCEPT_PENALTY = 0.25  # the inverse variance of the intercept's normal prior
_MIN_DISPERSION = 1e-100
_MIN_RELATIVE_SCALE = 1e-6  # as a share of the target's standard deviation
_MODEL_NAMES = ("federated", "own additive", "own boosted trees")


def personalize_additive(federated: AdditiveModel, local_models: OwnModels) -> tuple[Personalized, Stack]:
    """Stack the federated model with a site's local-only models. `federated` must include that site's effect."""
    assert local_models.additive is not None, "an additive study's table is never too wide for a local additive model"
    # Fit the weights on the rows of the cross-validation folds. The local models' scores for them are out-of-fold.
    rows = local_models.validated.values
    scores = np.array([federated.scores(rows), local_models.scores["additive"], local_models.scores["boosting"]])
    table = federated.table
    targets = rows[table.target]
    if table.classes:
        weights, intercept = _fit_weights(scores, partial(measure_loss, targets=targets))
    elif table.has_log_link:
        offsets = read_offsets(table, local_models.validated)
        weights, intercept = _fit_log_link_weights(scores, offsets, targets[:, None])
    else:
        weights, intercept = _fit_numeric_weights(scores, targets)

    stack = Stack(federated, local_models.additive, local_models.boosting, weights, intercept)
    if table.has_log_link:
        assert local_models.fitted is not None, "the log link needs the rows that fit_own_models keeps"
        # Shift the intercept, so that the predictions for the training rows add up to their targets.
        training_rows = local_models.fitted.values
        shift = find_balancing_shift(stack.outputs(training_rows), training_rows[table.target])
        stack = replace(stack, intercept=intercept + shift)
    formula = " + ".join(f"{weight:.2f} × {part}" for weight, part in zip(weights, _MODEL_NAMES, strict=True))
    return Personalized(stack.to_tensors(), formula, local_models.rows), stack


def personalize_on_table(
    federated: AdditiveModel, own_rows: Any, person: str | None, site: str | None
) -> StackedTableModel:
    """Return the stack that `client personalize` would save, from all rows of a frame or a file."""
    table = federated.table
    with open_as_file(own_rows, "own_rows") as path:
        require_trainable_table(path, table)
        any_key = public_holdout_key("")  # the split does not matter, because held-out rows are used too
        rows, persons = read_training_rows(path, table, any_key, person, with_held_out=True)
    _, stack = personalize_additive(federated, fit_own_models(table, rows, persons, is_final=True))
    # `NOT_COVERED` is the privacy statement: the stack has seen these rows without noise.
    return StackedTableModel(stack, NOT_COVERED, is_fitted=True, client=site)


def _fit_log_link_weights(scores: Floats, offsets: Floats, amounts: Floats) -> tuple[Floats, Floats]:
    """Return the stacking weights and intercept under the log link.

    They minimise the penalised Tweedie loss. The loss is first divided by the smallest of the models' dispersions, so
    that the penalty's strength does not depend on the target's unit.
    """
    if not amounts.any():
        return _PRIOR_WEIGHTS, np.zeros(1)
    _, model_slopes, curvatures = measure_tweedie_loss(scores + offsets, amounts)  # shape (models, n, 1)
    # At a dispersion of 1, the loss's squared slope and its curvature have equal means, so their ratio estimates it.
    dispersions = (model_slopes**2).sum(axis=1) / curvatures.sum(axis=1)
    dispersion = max(float(dispersions.min()), _MIN_DISPERSION)  # above 0 even if a model fits perfectly

    def measure(stacked: Floats) -> tuple[float, Floats]:
        losses, slopes, _ = measure_tweedie_loss(stacked + offsets, amounts)
        return float(losses.sum()) / dispersion, slopes / dispersion

    return _fit_weights(scores, measure)


def _fit_numeric_weights(scores: Floats, targets: NDArray[Any]) -> tuple[Floats, Floats]:
    """Return the stacking weights and intercept of a numeric target, by non-negative least squares.

    That solver finds the exact optimum even if one model's predictions are far off.
    """
    means = scores.mean(axis=1)  # from shape (models, n, 1) to (models, 1)
    centred = scores[:, :, 0] - means
    centred_targets = targets - targets.mean()
    residuals = centred_targets - centred  # shape (models, n)
    best_residual_sd = residuals.std(axis=1).min()
    # The scale must stay above 0 even if a model fits perfectly, or if the target is constant.
    scale = max(best_residual_sd, _MIN_RELATIVE_SCALE * centred_targets.std())
    if scale == 0:
        scale = 1.0

    # The prior enters as one more observation per model.
    inverse_prior_sd = np.sqrt(_WEIGHT_PENALTY)
    design = np.vstack([centred.T / scale, inverse_prior_sd * np.eye(len(_PRIOR_WEIGHTS))])
    response = np.append(centred_targets / scale, inverse_prior_sd * _PRIOR_WEIGHTS)
    norms = np.linalg.norm(design, axis=0)  # solve with columns of unit length, for numerical stability
    scaled_weights, _ = nnls(design / norms, response, maxiter=100)
    weights = scaled_weights / norms
    return weights, targets.mean() - weights @ means


def _fit_weights(scores: Floats, measure: Callable[[Floats], tuple[float, Floats]]) -> tuple[Floats, Floats]:
    """Return the non-negative weights and the intercept with the least penalised loss.

    Args:
        scores: shape (models, n, outputs).
        measure: returns the summed loss of stacked scores, and its derivative.
    """
    models, _, outputs = scores.shape
    means = scores.mean(axis=1)
    centred = scores - means[:, None, :]
    base_score = np.median(means, axis=0)  # unlike the mean, the median is robust to one very poor model
    prior = np.append(_PRIOR_WEIGHTS, np.zeros(outputs))
    penalties = np.repeat([_WEIGHT_PENALTY, _INTERCEPT_PENALTY], [models, outputs])

    def objective(parameters: Floats) -> tuple[float, Floats]:
        model_weights, score_shift = np.split(parameters, [models])
        stacked = np.tensordot(model_weights, centred, axes=1) + base_score + score_shift
        loss, slopes = measure(stacked)
        weight_gradient = np.tensordot(centred, slopes, axes=2)  # summed over rows and outputs
        shift_gradient = slopes.sum(axis=0)
        gradient = np.append(weight_gradient, shift_gradient)
        from_prior = parameters - prior
        return loss + float(penalties @ from_prior**2) / 2, gradient + penalties * from_prior

    bounds = [(0.0, np.inf)] * models + [(-np.inf, np.inf)] * outputs
    solution = minimize(objective, prior, jac=True, method="L-BFGS-B", bounds=bounds)
    weights, shift = np.split(solution.x, [models])
    # The weights were fitted on centred scores, so the intercept must subtract the models' weighted means.
    return weights, base_score + shift - weights @ means
