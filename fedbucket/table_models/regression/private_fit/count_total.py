"""Decide whether a private regression can vouch for the total of its predictions, from released sums alone.

The level round measures the total of a logistic or Poisson model. If the round was void, or the study has none, the
sums of the fit give a rougher estimate of the total's error.
"""

import math

import numpy as np

from fedbucket.protocol.settings import Numeric
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.private_fit.clipped import infer_event_count_noise_sd
from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.table_models.regression.private_fit.drift import has_drifted, measure_drift
from fedbucket.table_models.regression.private_fit.level import LARGEST_TOTAL_ERROR
from fedbucket.table_models.regression.private_fit.long_tails import estimate_clipped_covariance, ignores_tail
from fedbucket.table_models.regression.private_fit.state import ClippedState
from fedbucket.table_models.regression.status import Withheld

_LARGEST_ERROR = 0.17  # relative to the total; chosen on public tables, so that few totals are off by over a quarter
_CHANCE_SDS = 2.0  # two measurements of the total may differ by this many standard deviations of their noise


def is_private_count(model: RegressionModel) -> bool:
    """Return whether the model is a Poisson regression with differential privacy."""
    return model.is_noised and model.table.family == "poisson"


def has_uncertain_total(model: RegressionModel) -> bool:
    """Return whether a private fit's predictions may well be far too high or too low on average.

    Each test is written so that NaN counts as too large an error.
    """
    fit = ClippedState(model.state)
    if "late.information" not in model.state or not fit.tally.rounds:
        return False
    if fit.level.rounds:
        return not fit.level.error <= LARGEST_TOTAL_ERROR
    if has_drifted(model):
        return True
    if _is_amount(model):
        return not _estimate_mean_error(model) <= LARGEST_TOTAL_ERROR
    withholds_a_term = any(reason != Withheld.GIVEN for reason in model.withheld)
    return is_private_count(model) and withholds_a_term and not estimate_total_error(model) <= _LARGEST_ERROR


def _is_amount(model: RegressionModel) -> bool:
    """Return whether the model is linear, and its outcome is never negative. Other outcomes have no relative error."""
    target = model.table.columns[model.table.target]
    is_linear = model.table.family == "gaussian"
    return is_linear and isinstance(target, Numeric) and target.range is not None and target.range[0] >= 0


def _estimate_mean_error(model: RegressionModel) -> float:
    """Return the standard deviation of the noise in a linear model's mean prediction, relative to that mean."""
    fit = ClippedState(model.state)
    unwhitening = np.linalg.inv(fit.whitening)
    products = unwhitening @ unwhitening[-1]  # each parameter's term times the intercept's, averaged over the units
    mean = fit.target_centre + fit.target_scale * products @ fit.late_points / fit.tally.rounds / products[-1]
    rows = fit.scale.rows * products[-1]
    return float(fit.target_scale * _estimate_score_noise(fit) / rows / mean) if mean > 0 else math.inf


def _estimate_score_noise(fit: ClippedState) -> float:
    """Return the standard deviation of the noise in the intercept's score, which is the sum of the residuals."""
    noise_sd = math.sqrt(fit.tally.noise_variance) / fit.tally.rounds
    to_intercept = np.linalg.inv(fit.whitening)[-1]
    return float(fit.caps.score * noise_sd * np.linalg.norm(to_intercept @ np.linalg.inv(fit.squeeze)))


def estimate_total_error(model: RegressionModel) -> float:
    """Return the root mean square error of a count's predicted total, relative to that total.

    The intercept's information is the sum of the predicted counts, and its score the sum of the residuals.
    """
    fit = ClippedState(model.state)
    sums = ClippedSums(model.design)
    rounds = fit.tally.rounds
    noise_sd = math.sqrt(fit.tally.noise_variance) / rounds  # in the mean of the late rounds' totals
    to_intercept = np.linalg.inv(fit.whitening)[-1]
    predicted = float(to_intercept @ fit.late_information @ to_intercept) / rounds
    if predicted <= 0:
        return math.inf

    hidden_variance = 0.0
    if sums.may_have_tail and not ignores_tail(model.table):
        hidden_tail = estimate_clipped_covariance(sums, model.state, fit.late_meat / rounds, noise_sd)
        hidden_variance = max(float(to_intercept @ hidden_tail @ to_intercept), 0.0)
    seen = predicted + float(to_intercept @ fit.late_score) / rounds
    seen_noise = fit.caps.information * noise_sd * float(to_intercept @ to_intercept)
    return math.hypot(
        _estimate_score_noise(fit) / predicted,
        math.sqrt(hidden_variance) / predicted,
        measure_drift(model),
        _measure_unseen_share(model, seen, seen_noise),
    )


def _measure_unseen_share(model: RegressionModel, seen: float, seen_noise: float) -> float:
    """Return the share by which the total that the clipped fit has `seen` clearly differs from the counted total."""
    is_comparable = not (model.table.person or model.was_not_counted or model.attendance.outcomes)
    if not is_comparable:  # the totals round has weighted persons equally, or has missed sites
        return 0.0
    counted = float(model.tensors.counts.responses)
    counted_noise = infer_event_count_noise_sd(model.design, model.state)
    difference = abs(seen - counted) - _CHANCE_SDS * math.hypot(seen_noise, counted_noise)
    return max(difference, 0.0) / max(seen, counted, 1.0)
