"""Predicted over observed amounts on held-out rows: the capped sums, and the figures that follow from them."""

import math

import numpy as np

from fedbucket.learners.evaluation.figures import TOO_FEW, Capping, Evaluation, gather_metrics
from fedbucket.learners.results.intervals import Estimate, around, between, estimate_ratio
from fedbucket.tables.rows.encoding import Floats

RATIO = "predicted_over_observed"
SHARE_ABOVE_CAP = "share_above_cap"
WEIGHTS = np.sqrt([0.05, 0.3, 0.35, 0.1, 0.1, 0.1])  # of the sums of `sum_totals`: the squares add up to 1
_FEWEST_ROWS = 10
_CLEARLY_ABOVE = 2.5  # standard deviations of noise from which rows are believed to exceed the cap
_CUT = 0.02  # the expected share of the total above the cap, from which the ratio is only an upper bound
_NO_R2 = "the held-out rows are too few for the spread of the amounts"
_LARGE_PREDICTIONS = "too many predictions exceed the cap of its private sum"


def sum_totals(cap: float, predicted: Floats, observed: Floats, weights: Floats) -> Floats:
    """Return six weighted sums, to which a row adds a vector of norm at most 1 for any cap and any prediction.

    They are the rows, the capped predictions and amounts in units of the cap, their squared differences, and the rows
    whose amount and whose prediction exceed the cap.
    """
    cap = max(cap, 1e-100)
    capped_predicted, capped_observed = np.clip(np.nan_to_num([predicted, observed]), 0.0, cap) / cap
    squares = (capped_predicted - capped_observed) ** 2
    parts = np.array(
        [np.ones(len(weights)), capped_predicted, capped_observed, squares, observed > cap, predicted > cap]
    )
    return np.asarray(WEIGHTS * (parts @ weights), np.float64)


def add_totals(errors: Evaluation, total: Floats, noise_sd: float, cap: float, lost_share: float) -> Evaluation:
    """Return an evaluation of r² with predicted over observed, and the share of the rows above the cap.

    No capped sum shows how much lies above the cap. Where the tail is cut, the ratio's interval therefore starts at 0.

    Args:
        total, noise_sd: the noised total of `sum_totals`, and the standard deviation of each element's noise.
        lost_share: the share of the observed total that the cap is expected to remove, by the training rows. The few
            held-out rows that hold it can vanish in the noise of their count.
    """
    sums = total / WEIGHTS
    noise_sds = noise_sd / WEIGHTS
    above = _divide(sums[[4, 0]], noise_sds[[4, 0]])
    if above is None or sums[0] < _FEWEST_ROWS:
        return errors
    has_large_amounts, has_large_predictions = sums[4:] > _CLEARLY_ABOVE * noise_sds[4:] + 1e-3
    is_cut = bool(has_large_amounts or lost_share > _CUT)
    if has_large_predictions:
        ratio = _LARGE_PREDICTIONS
    else:
        ratio = _estimate_ratio(sums, noise_sds, is_cut)
    metrics = {
        "r2": errors.metrics.get("r2") or _NO_R2,
        RATIO: ratio,
        SHARE_ABOVE_CAP: above.within(0, 1),
    }
    evaluation = gather_metrics(metrics, around(float(sums[0]), float(noise_sds[0])))
    return evaluation.model_copy(update={"clipping": errors.clipping, "capping": Capping(cap=cap, is_cut=is_cut)})


def _estimate_ratio(sums: Floats, noise_sds: Floats, is_cut: bool) -> Estimate | str:
    _, predicted, observed, squares, _, _ = sums.tolist()
    sampling_variance = max(squares, 0.0) + noise_sds[3]  # noise may hide some of it
    observed_sd = math.sqrt(noise_sds[2] ** 2 + sampling_variance)
    ratio = _divide(np.array([predicted, observed]), np.array([noise_sds[1], observed_sd]))
    if ratio is None:
        return TOO_FEW
    ratio = ratio.within(0)
    if is_cut:
        return between(ratio.value, 0.0, ratio.ends[1])
    return ratio


def _divide(pair: Floats, deviations: Floats) -> Estimate | None:
    """Return the first of two noised sums over the second; None if noise hides the second."""
    return estimate_ratio(np.array([1.0, 0.0]), np.array([0.0, 1.0]), pair, deviations**2)
