"""Fit the calibration line to an evaluation's bins. This costs no further privacy budget.

The line gives the observed log-odds as intercept + slope × the predicted log-odds (Cox, 1958). A slope above 1 means
that the predicted risks are too close to each other, and one below 1 that they are too extreme.

The fit is a logistic regression on the bins by quasi-likelihood. Each bin is weighted by its variance from sampling,
from the noise, and from not knowing where its rows lie within it.
"""

import math
from typing import NamedTuple

import numpy as np

from fedbucket.learners.evaluation.risk_bins import expit
from fedbucket.learners.evaluation.risk_sums import RiskCounts
from fedbucket.learners.results.exhibits import CI
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.rounding import format_ratio
from fedbucket.protocol.notices import Notice
from fedbucket.tables.rows.encoding import Floats

RECALIBRATE = "Recalibrate the model on your own rows before you use its outputs as risks."

_MAX_STEPS = 200
_MAX_STEP_SIZE = 1.0
_TOLERANCE = 1e-9  # far below that of `fedbucket verify`, which recomputes a rescaled model
_MIN_BINS = 3  # with rows that stand out from the noise
_MIN_OUTCOME_ROWS = 10  # of each outcome
_SIGNIFICANT_SDS = 2.0
_EMPTY_COUNT = 1e-3
_TINY = 1e-12
_NOTABLE_SLOPE = 1.25  # only a slope that is off by this factor gets a warning


class CalibrationLine(NamedTuple):
    """The observed log-odds as a function of the predicted ones."""

    intercept: float
    slope: Estimate


class _Bins(NamedTuple):
    """The bins with rows. `counts` has the shape (2, bins), and `logits` (bins, points)."""

    counts: Floats
    logits: Floats
    noise_sd: float


def fit_calibration_line(total: RiskCounts) -> CalibrationLine | None:
    """Return the line; None if the bins cannot determine it. Three classes or more are each set against the rest."""
    counts = total.counts.sum(axis=0)  # shape (2, bins): the rows without the outcome, and those with it
    noise_sd = total.noise_sd * math.sqrt(len(total.counts))
    is_occupied = counts.sum(axis=0) > _SIGNIFICANT_SDS * math.sqrt(2) * noise_sd + _EMPTY_COUNT
    if is_occupied.sum() < _MIN_BINS or counts.sum(axis=1).min() < _MIN_OUTCOME_ROWS:
        return None
    bins = _Bins(counts[:, is_occupied], total.bins.typical_logits[is_occupied], noise_sd)
    with np.errstate(all="ignore"):  # the counts are not trusted, and may overflow
        return _solve(bins)


def warn_of_slope(total: RiskCounts, remedy: str) -> list[Notice]:
    """Warn if the calibration slope is clearly off. A model that may predict nothing has another warning."""
    line = fit_calibration_line(total)
    if line is None:
        return []
    low, high = line.slope.ends
    if low > 1 and line.slope.value > _NOTABLE_SLOPE:
        sentence = "The predicted risks are too flat: low ones are too high, and high ones too low."
    elif low > 0 and high < 1 / _NOTABLE_SLOPE:  # on small tables, a lower slope is often chance
        sentence = "The predicted risks are too extreme: low ones are too low, and high ones too high."
    else:
        return []
    detail = f"The calibration slope is {format_ratio(line.slope, CI)}, and should be 1."
    return [Notice("miscalibrated", sentence, detail, remedy)]


def _solve(bins: _Bins) -> CalibrationLine | None:
    """Fit the line by Gauss-Newton steps."""
    line = np.array([0.0, 1.0])
    for _ in range(_MAX_STEPS):
        residuals, derivatives = _standardise(bins, line)
        information = derivatives.T @ derivatives
        if not np.linalg.det(information) > _TINY:  # includes NaN
            return None
        step = np.linalg.solve(information, derivatives.T @ residuals)
        largest_move = float(np.abs(step).max())
        if largest_move < _TOLERANCE:
            intercept, slope = line.tolist()
            error = math.sqrt(np.linalg.inv(information)[1, 1])
            return CalibrationLine(intercept, estimate_from_sd(slope, error))
        line += step / max(largest_move / _MAX_STEP_SIZE, 1.0)
    return None  # as when the predictions separate the outcomes


def _standardise(bins: _Bins, line: Floats) -> tuple[Floats, Floats]:
    """Return each bin's excess of events, and the expected events' derivatives, both over the bin's standard error."""
    intercept, slope = line
    _non_events, events = bins.counts
    rows = bins.counts.sum(axis=0)
    point_risks = expit(intercept + slope * bins.logits)
    point_variances = point_risks * (1 - point_risks)
    risks = point_risks.mean(axis=1)
    by_intercept = rows * point_variances.mean(axis=1)
    by_slope = rows * (point_variances * bins.logits).mean(axis=1)

    sampling_variance = rows * risks * (1 - risks)
    noise_variance = bins.noise_sd**2 * (risks**2 + (1 - risks) ** 2)  # both counts are noised
    # All rows of a bin may have the same prediction, so this error does not average out.
    binning_variance = np.square(by_intercept * slope) * bins.logits.var(axis=1)
    sds = np.sqrt(sampling_variance + noise_variance + binning_variance + _TINY)
    return (events - rows * risks) / sds, np.column_stack([by_intercept, by_slope]) / sds[:, None]
