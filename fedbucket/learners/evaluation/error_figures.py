"""Estimate a regression's r² from clipped sums. This costs no further privacy budget."""

import math

import numpy as np

from fedbucket.learners.evaluation.error_sums import ErrorMoments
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
    divide_sums,
    estimate_from_bounds,
    estimate_from_sd,
    estimate_ratio,
)

_MIN_ROWS = 10
# Clipping removes an unknown part of a row's square. This is the assumed standard deviation of that part, in limit².
_LOST_SQUARE_SD = 1.0
_MIN_IMBALANCE = 0.2  # a floor on |r²| in the allowance for clipping
_MAX_CLIPPED_SHARE = 0.05  # r² is withheld if a larger share of the rows is clipped
_NONE_CLIPPED = 1e-9  # a smaller clipped share counts as 0


def evaluate_errors(total: ErrorMoments, scale: float = 1.0, largest_error: float = LARGEST_ERROR) -> Evaluation:
    """Return r², and how many rows were clipped at which limit.

    No bounded sum can show how far a clipped row lies beyond the limit, so r² is computed from the clipped values. Its
    interval is widened to allow for true values up to about twice the limit.

    Args:
        scale: the factor that converts `total.limit` to the target's unit.
        largest_error: the standard error beyond which r² is withheld.
    """
    rows = total.rows
    clipped_share = divide_sums(total.clipped_rows, rows)
    if clipped_share is None or rows.value < _MIN_ROWS:
        return gather_metrics({}, rows)
    if clipped_share.value > _MAX_CLIPPED_SHARE:
        return gather_metrics({}, rows).model_copy(update={"withheld": CLIPPED})
    evaluation = gather_metrics({"r2": _estimate_r2(total, largest_error)}, rows)
    _, clipped_share_high = clipped_share.ends
    if evaluation.withheld or clipped_share_high < _NONE_CLIPPED:
        return evaluation
    clipping = Clipping(limit=total.limit * scale, share_beyond=clipped_share.within(0, 1))
    return evaluation.model_copy(update={"clipping": clipping})


def _estimate_r2(total: ErrorMoments, largest_error: float) -> Estimate | str:
    """Return r², or why it is withheld. The sampling error assumes normally distributed residuals."""
    rows, deviations, squares, errors, clipped = total.sums.tolist()
    if rows < _MIN_ROWS:
        return TOO_FEW
    rows_sd, deviations_sd, squares_sd, errors_sd, clipped_sd = total.noise_sds

    # r² = 1 − errors / spread. The delta method gives the noise in the spread.
    mean = deviations / rows
    spread = squares - deviations * mean
    spread_variance = float(np.square([rows_sd * mean**2, deviations_sd * (2 * mean), squares_sd]).sum())
    sums = np.array([errors, spread])
    variances = np.array([errors_sd**2, spread_variance])

    # Without clipping, an extreme outcome would add about the same to `errors` and to `spread`. The closer their ratio
    # is to 1, the less that would change it.
    if spread > 0:
        imbalance = max(abs(1 - errors / spread), _MIN_IMBALANCE)
    else:
        imbalance = 1.0
    clipping = _LOST_SQUARE_SD * imbalance * math.hypot(clipped, clipped_sd)
    # The sampling error of errors / spread is taken to be 2 / √rows of that ratio.
    sampling = estimate_from_sd(0.0, math.hypot(2 * errors / math.sqrt(rows), clipping))
    select_errors = np.array([1.0, 0])
    select_spread = np.array([0.0, 1])
    unexplained = estimate_ratio(select_errors, select_spread, sums, variances, sampling)
    if unexplained is None:
        return TOO_FEW

    least_unexplained, most_unexplained = unexplained.ends
    r2 = estimate_from_bounds(1 - unexplained.value, 1 - most_unexplained, 1 - least_unexplained)
    if r2.width <= 4 * largest_error:  # a 95 % interval is about four standard errors wide
        return r2.within(most=1)
    return TOO_WIDE
