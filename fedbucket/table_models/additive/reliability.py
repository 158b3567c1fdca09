"""Warn if noise or clipping distorts the additive model. The checks read only public and released values."""

import math

import numpy as np

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.additive.methods import estimate_study_noise
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.state import AdditiveState, is_private
from fedbucket.table_models.sums.learner import State

# Learning ranges needs rows ≥ _ROWS_FOR_RANGES × noise_sd × √columns.
_ROWS_FOR_RANGES = 10
# Judging the target's skew needs this many rows per standard deviation of noise. With fewer, noise can fake a tail.
_ROWS_FOR_SHAPE = 100
_SKEW_THRESHOLD = 0.55  # (mean − median) / mean distance from the median. An exponential distribution has 0.44
_VARIATION_THRESHOLD = 0.9  # a long tail needs at least this ratio of standard deviation to mean
# The inputs leave the tail unexplained if clipping threshold / mean distance from the median exceeds this ratio.
_UNEXPLAINED_RATIO = 0.65
_EXCESS_NOISE = Notice(
    "excess-noise",
    "There are too few rows for this noise, so the model's predictions can be far off.",
    "Even the learned ranges of the numeric columns may be wrong.",
    "Give each number a `range`, or use more rows, fewer columns or a larger ε.",
)
_UNCHECKED = Notice(
    "unchecked-fit",
    "The model was not checked for distortion by noise or clipping, because no evaluation was completed.",
    remedy="Compare its predictions with your own outcomes before you rely on them.",
)


def warn_of_noise(table: Table, rows: float, noise_sd: float) -> list[Notice]:
    """Return a warning if ranges must be learned from too few rows.

    Args:
        noise_sd: the standard deviation of the noise in a total that spends the whole budget.
    """
    needed_rows = _ROWS_FOR_RANGES * noise_sd * math.sqrt(len(table.columns))
    if _learns_ranges(table) and rows < needed_rows:
        return [_EXCESS_NOISE]
    return []


def warn_of_distortion(table: Table, state: State) -> list[Notice]:
    """Warn if noise or clipping has distorted a finished private model.

    The size of the noise is read from the evaluation's tensors, so the checks cannot run if the evaluation's round was
    void or is still to come. The warning then says so.
    """
    fit = AdditiveState(state)
    noise_sd = estimate_study_noise(table, state)  # 0 without DP, and also without a completed evaluation
    # Only a numeric target has a tail. Under the log link, extra rounds after the fit correct the bias from clipping.
    may_have_clipped_tail = not table.classes and not table.has_log_link
    if is_private(state) and not noise_sd:
        needs_check = may_have_clipped_tail or _learns_ranges(table)
        return [_UNCHECKED] if needs_check else []

    notices = warn_of_noise(table, fit.rows, noise_sd)
    if not may_have_clipped_tail:
        return notices
    if not noise_sd or fit.rows < _ROWS_FOR_SHAPE * noise_sd:
        return notices

    tail_sign = _find_clipped_tail(AdditiveModel.from_state(table, state), fit.threshold * fit.target_scale)
    if tail_sign != 0:
        direction = "low" if tail_sign > 0 else "high"  # clipping an upper tail lowers the predictions
        notices.append(
            Notice(
                "clipped-values",
                f"The predictions of {table.target!r} are probably too {direction} on average.",
                "It has a long tail, which a private fit clips, so they are typical values and not means.",
                "Before adding them up, correct the model with `fedbucket client personalize`.",
            )
        )
    return notices


def _learns_ranges(table: Table) -> bool:
    continuous_columns = (column for column in table.columns.values() if not isinstance(column, Category))
    return any(column.range is None for column in continuous_columns)


def _find_clipped_tail(model: AdditiveModel, threshold: float) -> int:
    """Return 1 or -1 if the target has a long upper or lower tail that the inputs do not explain, and otherwise 0.

    Args:
        threshold: the size at which residuals were clipped, in the target's unit.
    """
    values, shares = model.target_distribution
    mean, deviation = model.target_moments
    median = values[np.searchsorted(np.cumsum(shares), 0.5)]
    mean_distance = shares @ np.abs(values - median)
    has_little_skew = abs(mean - median) <= _SKEW_THRESHOLD * mean_distance
    varies_little = deviation < _VARIATION_THRESHOLD * abs(mean)
    if has_little_skew or varies_little:
        return 0
    # The fit adapts the threshold to the size of the residuals, so a small threshold usually means that the inputs
    # explain the tail. But it is also small if most rows have the same target. The tail is then still clipped, which
    # shows in an intercept that is nearer to the median than to the mean.
    intercept = model.intercept[0]  # about the mean prediction
    stays_near_median = abs(intercept - median) < abs(intercept - mean)
    if stays_near_median or threshold > _UNEXPLAINED_RATIO * mean_distance:
        return int(np.sign(mean - median))
    return 0
