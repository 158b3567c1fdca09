"""Keep a private Poisson model from predicting a wrong total. Everything here uses only released sums.

A fit without noise predicts exactly the observed total. A private fit can miss it in three ways. Its intercept can
drift, and it clips the scores of rows with extreme inputs, so nothing holds their predictions down. `correct_counts`
corrects both. And its sums may be too noisy or too clipped to determine the total, which `has_uncertain_total` detects.
"""

import math

import numpy as np

from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.regression.private_fit.clipped import infer_event_count_noise_sd
from fedbucket.learners.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.learners.regression.private_fit.drift import measure_drift
from fedbucket.learners.regression.private_fit.long_tails import estimate_clipped_covariance
from fedbucket.learners.regression.private_fit.responses import BoundedResponses
from fedbucket.learners.regression.private_fit.state import ClippedState
from fedbucket.learners.regression.status import Withheld
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats

_LARGEST_ERROR = 0.17  # relative to the total; chosen on public tables, so that few totals are off by over a quarter
_CHANCE_SDS = 2.0  # two measurements of the total may differ by this many standard deviations of their noise


def is_private_count(model: RegressionModel) -> bool:
    """Return whether the model is a Poisson regression with differential privacy."""
    return model.is_noised and model.table.family == "poisson"


def correct_counts(model: RegressionModel, parsed: Parsed, counts: Floats) -> Floats:
    """Return predicted counts, shape (n, 1), without the drift, and within the bound that the fit's counts had.

    That limit grows in proportion to an exposure that is far above the typical one.
    """
    if _needs_check(model):
        counts = counts * math.exp(-measure_drift(model))
    responses = BoundedResponses(model.design)
    _, bound = responses.response_range
    if model.table.exposure is None:
        return np.minimum(counts, bound)
    exposures = model.design.values_of(model.table.exposure, parsed) / responses.exposure_unit(model.state)
    return np.asarray(np.minimum(counts, bound * np.maximum(exposures, 1)[:, None]))


def has_uncertain_total(model: RegressionModel) -> bool:
    """Return whether a fit that withholds a term cannot vouch for the total of its predictions."""
    if not is_private_count(model) or not _needs_check(model):
        return False
    return not estimate_total_error(model) <= _LARGEST_ERROR  # NaN counts as too large


def _needs_check(model: RegressionModel) -> bool:
    """Return whether a private fit withholds a term, and has the measurements by which to check its total."""
    is_measured = "late.information" in model.state and ClippedState(model.state).tally.rounds > 0
    return is_measured and any(reason != Withheld.GIVEN for reason in model.withheld)


def estimate_total_error(model: RegressionModel) -> float:
    """Return the root mean square error of the predicted total, relative to that total.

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

    score_noise = fit.caps.score * noise_sd * np.linalg.norm(to_intercept @ np.linalg.inv(fit.squeeze))
    hidden_variance = 0.0
    if sums.allows_for_tail:
        hidden_tail = estimate_clipped_covariance(sums, model.state, fit.late_meat / rounds, noise_sd)
        hidden_variance = max(float(to_intercept @ hidden_tail @ to_intercept), 0.0)
    seen = predicted + float(to_intercept @ fit.late_score) / rounds
    seen_noise = fit.caps.information * noise_sd * float(to_intercept @ to_intercept)
    return math.hypot(
        score_noise / predicted,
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
