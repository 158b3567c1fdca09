"""Detect a private fit whose predictions contradict its own released sums.

If a level has no rows, or terms are collinear, the rows do not determine one combination of slopes and intercept. Noise
then makes long steps in that direction. They should cancel in every prediction, but the fit limits the intercept's step
separately, so all linear predictors can shift by a common amount, the *drift*. The determined terms are not affected.
A fit of a count can miss its total for other reasons too, which `count_total` covers.
"""

import numpy as np

from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.private_fit.clipped_intervals import publish_point
from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.table_models.regression.private_fit.state import ClippedState
from fedbucket.table_models.regression.status import FitStatus, Withheld
from fedbucket.tables.rows.encoding import Floats

# On the log or logit scale, a factor of 1.28. In a linear model, the unit is half the width of the outcome's bounds.
_LARGEST_DRIFT = 0.25


def has_drifted(model: RegressionModel) -> bool:
    """Return whether a fit with an undetermined term predicts far too much or too little on average."""
    is_clipped_fit = "late.information" in model.state
    if not is_clipped_fit or model.status != FitStatus.CONVERGED:
        return False
    if all(reason == Withheld.GIVEN for reason in model.withheld):
        return False
    return abs(measure_drift(model)) > _LARGEST_DRIFT


def measure_drift(model: RegressionModel) -> float:
    """Return how much too high the mean linear predictor is, by a Newton step in a common shift of the intercepts."""
    fit = ClippedState(model.state)
    sums = ClippedSums(model.design)
    unwhitening = np.linalg.inv(fit.whitening)
    information = unwhitening @ fit.late_information @ unwhitening.T
    measured_score = unwhitening @ fit.late_score
    published_score = measured_score - information @ _measure_last_move(model, sums)

    intercepts = slice(sums.slopes, None)
    return float(-published_score[intercepts].sum() / information[intercepts, intercepts].sum())


def _measure_last_move(model: RegressionModel, sums: ClippedSums) -> Floats:
    """Return the published parameters minus the late rounds' mean point, at which the sums were measured."""
    fit = ClippedState(model.state)
    measured = publish_point(sums, model.state, fit.late_points / fit.tally.rounds)
    coefficient_moves = model.tensors.coefficients - measured["model.coefficients"]
    term_moves = np.linalg.solve(model.design.from_balanced(), coefficient_moves)  # term 0 is the intercept
    if model.table.survival is None:
        return np.append(term_moves[1:], term_moves[0])
    return np.append(term_moves[1:], model.tensors.log_hazards - measured["model.log_hazards"])
