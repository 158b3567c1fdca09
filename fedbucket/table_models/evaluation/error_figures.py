"""Estimate a regression's r² from the totals of the evaluation rounds. This costs no further privacy budget.

Each row contributes its *error* (target minus prediction) and its *deviation* (target minus a centre). Both are clipped
at a *limit*, and divided by it. `error_sums` computes the sums.

The interval allows for two effects of clipping. A row just beyond the limit may lose more of its error or more of its
deviation, so it can move r² either way: `_estimate_r2` widens both ends for that. A target far beyond the limit loses
about the same of both, so the true r² is closer to 0: `_allow_for_outliers` extends the interval in that direction.
If the model predicts such a target well, the true r² is higher instead: see `_allow_for_predicted_outliers`.

The sampling error is first computed for normally distributed values. `_allow_for_long_tails` then adds to it.
"""

import math

import numpy as np

from fedbucket.learners.evaluation.figures import (
    CLIPPED,
    LARGEST_ERROR,
    TOO_FEW,
    TOO_WIDE,
    Clipping,
    Evaluation,
    gather_metrics,
)
from fedbucket.learners.results.intervals import (
    Estimate,
    Z,
    divide_sums,
    estimate_from_bounds,
    estimate_from_sd,
    estimate_ratio,
)
from fedbucket.table_models.evaluation.error_sums import ErrorMoments

_MIN_ROWS = 10
# Clipping removes an unknown part of a row's squared error and deviation. This is the assumed standard deviation
# of that part, in units of limit².
_LOST_SQUARE_SD = 1.0
_OUTLIER_LOST_SQUARE = 8.0  # what clipping removes from the square of an outlier at three times the limit: 3² − 1
_MIN_CLIPPING_SENSITIVITY = 0.2  # clipping widens the interval in proportion to |r²|, or to this if |r²| is smaller
_MAX_CLIPPED_SHARE = 0.05  # r² is withheld if a larger share of the rows is clipped
_NONE_CLIPPED = 1e-9  # a smaller clipped share counts as 0
# Factors of the two approximations in `_estimate_tail_variance`, chosen for the interval's coverage on public tables.
_LARGEST_ROW_FACTOR = 0.5
_FOURTH_POWER_FACTOR = 6.0


def evaluate_errors(total: ErrorMoments, scale: float = 1.0, largest_error: float = LARGEST_ERROR) -> Evaluation:
    """Return r², and how many rows were clipped at which limit.

    No bounded sum can show how far a clipped row lies beyond the limit, so r² is computed from the clipped values. Its
    interval is widened to allow for true values up to about three times the limit.

    Args:
        scale: the factor that converts `total.limit` to the target's unit.
        largest_error: the standard error beyond which r² is withheld.
    """
    rows = total.rows  # an estimate, because the number of rows may be noised too
    clipped_share = divide_sums(total.clipped_rows, rows)
    if clipped_share is None or rows.value < _MIN_ROWS:
        return gather_metrics({}, rows)  # {}: all metrics are withheld
    if clipped_share.value > _MAX_CLIPPED_SHARE:
        return gather_metrics({}, rows).model_copy(update={"withheld": CLIPPED})
    evaluation = gather_metrics({"r2": _estimate_r2(total, largest_error)}, rows)
    _, clipped_share_high = clipped_share.ends
    if evaluation.withheld or clipped_share_high < _NONE_CLIPPED:
        return evaluation
    clipping = Clipping(limit=total.limit * scale, share_beyond=clipped_share.within(0, 1))
    return evaluation.model_copy(update={"clipping": clipping})


def _estimate_r2(total: ErrorMoments, largest_error: float) -> Estimate | str:
    """Return r², or why it is withheld. The total must have at least `_MIN_ROWS` rows."""
    rows, deviations, squared_deviations, residual_squares, clipped_rows = total.sums.tolist()
    rows_sd, deviations_sd, squared_deviations_sd, residual_squares_sd, clipped_rows_sd = total.noise_sds

    # r² = 1 − residual sum of squares / total sum of squares. The delta method gives the noise in the divisor.
    mean = deviations / rows
    total_squares = squared_deviations - deviations * mean
    # Each sum's noise, times the derivative of `total_squares` with respect to that sum, apart from its sign.
    noise_terms = [rows_sd * mean**2, deviations_sd * (2 * mean), squared_deviations_sd]
    total_squares_variance = float(np.square(noise_terms).sum())
    sums = np.array([residual_squares, total_squares])
    variances = np.array([residual_squares_sd**2, total_squares_variance])

    # Scale the clipping error by |r²|. Unclipped, an extreme outcome would add about the same to both sums of squares,
    # which changes their ratio less the closer that ratio is to 1.
    if total_squares > 0:
        clipping_sensitivity = max(abs(1 - residual_squares / total_squares), _MIN_CLIPPING_SENSITIVITY)
    else:
        clipping_sensitivity = 1.0
    # Allow for the unknown part that each clipped row has lost, and for further clipped rows that noise may hide.
    clipping_sd = _LOST_SQUARE_SD * clipping_sensitivity * math.hypot(clipped_rows, clipped_rows_sd)
    sampling_sd = 2 * residual_squares / math.sqrt(rows)  # for normal values, the relative error is at most 2 / √rows
    # Adding a term with mean 0 to `residual_squares` includes both errors in the interval, without moving the estimate.
    extra_uncertainty = estimate_from_sd(0.0, math.hypot(sampling_sd, clipping_sd))
    # `estimate_ratio` divides two weighted sums of `sums`. These weights give residual_squares / total_squares.
    select_residual = np.array([1.0, 0])
    select_total = np.array([0.0, 1])
    unexplained = estimate_ratio(select_residual, select_total, sums, variances, added=extra_uncertainty)
    if unexplained is None:  # the divisor cannot be told from 0
        return TOO_FEW

    least_unexplained, most_unexplained = unexplained.ends
    r2 = estimate_from_bounds(1 - unexplained.value, 1 - most_unexplained, 1 - least_unexplained)
    largest_width = 4 * largest_error  # a 95 % interval is about four standard errors wide
    if r2.width > largest_width:
        return TOO_WIDE
    r2 = _allow_for_long_tails(r2, _estimate_tail_variance(total, total_squares))
    r2 = _allow_for_outliers(r2, total_squares, estimate_lost_squares(total))
    r2 = _allow_for_predicted_outliers(r2, total_squares, total.clipped_rows)
    return r2.within(maximum=1)


def _estimate_tail_variance(total: ErrorMoments, total_squares: float) -> float:
    """Approximate the relative sampling variance (variance / value²) that long tails give the sums of squares.

    A sum varies more between samples if a few rows make up much of it. The exact variance needs the deviations'
    fourth powers, which no study releases, so the largest row's share of the sum is used instead.

    `total.fourth_powers` sums the fourth powers of the errors, not of the deviations. Only a validation study without
    noise has it.
    """
    residual_squares = total.squared_errors.value
    # The sums are in units of limit². The largest row lies near the limit, so it adds about 1 to the larger sum.
    largest_share = 1 / max(total_squares, residual_squares, 1.0)
    variance = _LARGEST_ROW_FACTOR * largest_share
    if not total.fourth_powers or residual_squares <= 0:
        return variance
    # All sites of a validation share one limit, so a site may have no row near it. Then the site's own errors give a
    # better and smaller approximation: the relative variance of Σ error² is about Σ error⁴ / (Σ error²)².
    return min(variance, _FOURTH_POWER_FACTOR * total.fourth_powers / residual_squares**2)


def _allow_for_long_tails(r2: Estimate, tail_variance: float) -> Estimate:
    """Widen the interval of r² by the sampling error from long tails, as an independent error in log(1 − r²)."""
    # If r² is near 0, the two sums of squares are nearly equal in every sample, so their ratio varies little.
    log_variance = min(abs(r2.value), 1.0) * tail_variance
    factor = math.exp(Z * math.sqrt(log_variance))
    unexplained = 1 - r2.value
    low, high = r2.ends
    lower_margin = math.hypot(r2.value - low, unexplained * factor - unexplained)
    upper_margin = math.hypot(high - r2.value, unexplained - unexplained / factor)
    return estimate_from_bounds(r2.value, r2.value - lower_margin, r2.value + upper_margin)


def estimate_lost_squares(total: ErrorMoments) -> float:
    """Return how much clipping has removed from a sum of squares if the clipped rows are outliers, in limit²."""
    return _OUTLIER_LOST_SQUARE * max(total.clipped_rows.value, 0.0)


def _allow_for_outliers(r2: Estimate, total_squares: float, lost_squares: float) -> Estimate:
    """Extend the interval of r² towards 0, to allow for targets far beyond the clipping limit.

    Such a target adds about the same to the residual and the total sum of squares. Their difference stays the same,
    so r² shrinks by the factor by which the total grows.
    """
    shrinkage = total_squares / (total_squares + lost_squares)
    low, high = r2.ends
    return estimate_from_bounds(r2.value, min(low, shrinkage * low), max(high, shrinkage * high))


def _allow_for_predicted_outliers(r2: Estimate, total_squares: float, clipped_rows: Estimate) -> Estimate:
    """Raise the upper end of r², to allow for clipped targets that the model predicts well.

    They add to the total sum of squares, but hardly to the residual one. How well they are predicted is unknown, so
    the allowance is scaled by r².
    """
    outliers = max(clipped_rows.value, clipped_rows.error)  # noise may hide some
    explained_squares = _OUTLIER_LOST_SQUARE * outliers * max(r2.value, 0.0)
    if not explained_squares:
        return r2
    gain = (1 - r2.value) * explained_squares / (total_squares + explained_squares)
    low, high = r2.ends
    return estimate_from_bounds(r2.value, low, r2.value + math.hypot(high - r2.value, gain))
