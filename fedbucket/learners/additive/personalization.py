"""Personalises an additive model by stacking it with a site's own models (Breiman, "Stacked Regressions", 1996)."""

from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import minimize, nnls

from fedbucket.learners.additive.model import AdditiveModel
from fedbucket.learners.personalization import Personalized, measure_loss
from fedbucket.learners.stacking.own_models import OwnModels
from fedbucket.learners.stacking.stack import Stack
from fedbucket.tables.encoding import Floats

_PRIOR = np.array([1.0, 0.0, 0.0])  # with few rows, the stack stays near the federated model
_WEIGHT_PENALTY, _INTERCEPT_PENALTY = 4.0, 0.25  # the precisions of normal priors
_PARTS = ("federated", "own additive", "own boosted trees")


def personalize_additive(federated: AdditiveModel, own: OwnModels) -> tuple[Personalized, Stack]:
    """Return the stack of a site's own models and the federated one, which has that site's effect."""
    assert own.additive is not None, "the table of an additive study is not too wide for one"
    rows = own.validated.values
    scores = np.array([federated.scores(rows), own.scores["additive"], own.scores["boosting"]])
    fit = _weigh_logits if federated.table.classes else _weigh_values
    weights, intercept = fit(scores, rows[federated.table.target])
    stack = Stack(federated, own.additive, own.boosting, weights, intercept)
    strength = " + ".join(f"{weight:.2f} × {part}" for weight, part in zip(weights, _PARTS, strict=True))
    return Personalized(stack.to_tensors(), strength, own.rows), stack


def _weigh_values(scores: Floats, targets: NDArray[Any]) -> tuple[Floats, Floats]:
    """Do what `_weigh_logits` does by least squares, which stays exact if one model is off by orders of magnitude."""
    means = scores.mean(axis=1)
    centred, deviations = scores[:, :, 0] - means, targets - targets.mean()
    error = max((deviations - centred).std(axis=1).min(), 1e-6 * deviations.std()) or 1.0  # that of the best model
    root = np.sqrt(_WEIGHT_PENALTY)
    design = np.vstack([centred.T / error, root * np.eye(len(_PRIOR))])
    norms = np.linalg.norm(design, axis=0)
    weights = nnls(design / norms, np.append(deviations / error, root * _PRIOR), maxiter=100)[0] / norms
    return weights, targets.mean() - weights @ means


def _weigh_logits(scores: Floats, targets: NDArray[Any]) -> tuple[Floats, Floats]:
    """Return the non-negative weights and the intercept with the least penalised loss.

    Args:
        scores: shape (models, n, outputs).
    """
    models, _, outputs = scores.shape
    means = scores.mean(axis=1)
    centred, level = scores - means[:, None, :], np.median(means, axis=0)  # one ruined model does not move it
    prior = np.append(_PRIOR, np.zeros(outputs))
    penalties = np.repeat([_WEIGHT_PENALTY, _INTERCEPT_PENALTY], [models, outputs])

    def objective(parameters: Floats) -> tuple[float, Floats]:
        stacked = np.tensordot(parameters[:models], centred, 1) + level + parameters[models:]
        loss, residuals = measure_loss(stacked, targets)
        gradient, pull = np.append(np.tensordot(centred, residuals), residuals.sum(axis=0)), parameters - prior
        return loss + float(penalties @ pull**2) / 2, gradient + penalties * pull

    bounds = [*[(0.0, np.inf)] * models, *[(-np.inf, np.inf)] * outputs]
    weights, shift = np.split(minimize(objective, prior, jac=True, method="L-BFGS-B", bounds=bounds).x, [models])
    return weights, level + shift - weights @ means
