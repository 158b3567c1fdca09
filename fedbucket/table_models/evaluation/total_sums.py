"""Evaluate a model of *amounts*: non-negative targets, such as costs, that are predicted with the log link.

The main metric, *predicted over observed*, divides the sum of the predictions by the sum of the amounts on held-out
rows. Each value is capped, to bound one row's influence. A site calls `sum_totals`, and `add_totals` reads the total.
"""

import math

import numpy as np

from fedbucket.learners.evaluation.figures import TOO_FEW, Capping, Evaluation, gather_metrics
from fedbucket.learners.results.intervals import Estimate, divide_sums, estimate_from_bounds, estimate_from_sd
from fedbucket.learners.results.scores import RATIO
from fedbucket.tables.rows.encoding import Floats

SHARE_ABOVE_CAP = "share_above_cap"
WEIGHTS = np.sqrt([0.05, 0.3, 0.35, 0.1, 0.1, 0.1])  # one for each sum of `sum_totals`: the squares add up to 1
_MIN_ROWS = 10
_MIN_CAP = 1e-100  # prevents a division by 0
_SIGNIFICANT_SDS = 2.5  # a count of rows above the cap is significant beyond this many standard deviations of noise
_ROUNDING_MARGIN = 1e-3  # added to that threshold, so that rounding error is not significant if there is no noise
_MAX_CAPPED_SHARE = 0.02  # if the cap is expected to remove more of the total, the ratio is only an upper bound
_NO_R2 = "there are too few held-out rows for amounts that vary so widely"
_LARGE_PREDICTIONS = "too many predictions exceed the cap that differential privacy requires"


def sum_totals(cap: float, predicted: Floats, observed: Floats, weights: Floats) -> Floats:
    """Return six weighted sums, to which a row adds a vector of norm at most 1 for any cap and any prediction.

    A row's six values are: 1, its capped prediction, its capped amount, their squared difference, 1 if its amount
    exceeds the cap, and 1 if its prediction does. Predictions and amounts are divided by the cap. Each of the six
    sums is multiplied by its element of `WEIGHTS`, which gives the bound on the norm.

    Args:
        weights: the weight of each row, of shape (rows,).
    """
    cap = max(cap, _MIN_CAP)
    capped_predicted, capped_observed = np.clip(np.nan_to_num([predicted, observed]), 0.0, cap) / cap
    squares = (capped_predicted - capped_observed) ** 2
    row_values = np.array(
        [np.ones(len(weights)), capped_predicted, capped_observed, squares, observed > cap, predicted > cap]
    )
    sums = row_values @ weights  # shape (6,)
    return np.asarray(WEIGHTS * sums, np.float64)


def add_totals(errors: Evaluation, total: Floats, noise_sd: float, cap: float, lost_share: float) -> Evaluation:
    """Return an evaluation with three metrics: R², predicted over observed, and the share of rows above the cap.

    Capped sums cannot show how much lies above the cap. If the cap removes a notable part of the observed total, the
    ratio is therefore only an upper bound, and its interval starts at 0.

    Args:
        errors: the evaluation of the prediction errors, which supplies R². With too few rows, it is returned as it is.
        total, noise_sd: the noised total of `sum_totals`, and the standard deviation of each element's noise.
        lost_share: the share of the observed total that the cap is expected to remove, estimated from the training
            rows. It is needed because noise can hide a small count of held-out rows above the cap, even if their
            amounts are very large.
    """
    sums = map(estimate_from_sd, (total / WEIGHTS).tolist(), (noise_sd / WEIGHTS).tolist(), strict=True)
    rows, predicted, observed, squares, amounts_above_cap, predictions_above_cap = sums
    share_above = divide_sums(amounts_above_cap, rows)
    if share_above is None or rows.value < _MIN_ROWS:
        return errors

    is_upper_bound = _is_significant(amounts_above_cap) or bool(lost_share > _MAX_CAPPED_SHARE)
    ratio: Estimate | str  # a string in place of a metric is the reason why it is withheld
    if _is_significant(predictions_above_cap):
        ratio = _LARGE_PREDICTIONS
    else:
        ratio = _estimate_ratio(predicted, observed, squares, is_upper_bound)
    metrics = {
        "r2": errors.metrics.get("r2") or _NO_R2,
        RATIO: ratio,
        SHARE_ABOVE_CAP: share_above.within(0, 1),
    }
    evaluation = gather_metrics(metrics, rows)
    capping = Capping(cap=cap, is_cut=is_upper_bound)
    return evaluation.model_copy(update={"clipping": errors.clipping, "capping": capping})


def _estimate_ratio(predicted: Estimate, observed: Estimate, squares: Estimate, is_upper_bound: bool) -> Estimate | str:
    """Return predicted over observed, or why it is withheld. The interval of an upper bound starts at 0."""
    # Each amount varies around its prediction, so `squares`, which is Σ(prediction − amount)², estimates the sampling
    # variance of the observed total. Add one standard error, in case noise has lowered that sum.
    sampling_variance = max(squares.value, 0.0) + squares.error
    observed_sd = math.sqrt(observed.error**2 + sampling_variance)
    ratio = divide_sums(predicted, estimate_from_sd(observed.value, observed_sd))
    if ratio is None:
        return TOO_FEW
    ratio = ratio.within(minimum=0)
    if is_upper_bound:
        _, upper_bound = ratio.ends
        return estimate_from_bounds(ratio.value, 0.0, upper_bound)
    return ratio


def _is_significant(count: Estimate) -> bool:
    return count.value > _SIGNIFICANT_SDS * count.error + _ROUNDING_MARGIN
