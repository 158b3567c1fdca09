"""Judge how much clipping may have distorted a private validation of a numeric outcome.

No bounded sum shows how far a clipped row lies beyond the limit. The judgement therefore rests on the clipped rows'
*weight*: their number, divided by the outcome's sum of squares in units of limit². It is near 0 for a light tail, and
near 1 if nearly all variation was clipped away, as with rare costs. The thresholds were chosen for their coverage on
simulated costs and public tables.
"""

from dataclasses import replace
from typing import Literal

import numpy as np

from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds
from fedbucket.table_models.evaluation.error_sums import SQUARED_DEVIATIONS_INDEX, ErrorMoments
from fedbucket.table_models.sums.distribution import Distribution
from fedbucket.table_models.validation.outcomes import Figure

Distortion = Literal["negligible", "notable", "severe", "dominant"]
"""Notable clipping gets a warning. Severe clipping distorts r² and the RMSE, and dominant clipping all figures."""

_SIGNIFICANT_SDS = 3.0  # standard deviations of noise
_EXCEEDED_SDS = 2.5  # noise alone reaches this in 0.6 % of the studies
_MEAN_EXCESS = 2.0  # how far beyond the limit the counted rows may lie on average, in units of the limit
_CLEAR_SDS = 8.0  # from here on, the sum of squared deviations passes the checks without the help of noise
_SELECTED_NOISE_FACTOR = 1.75
_NOTABLE_WEIGHT = 0.05
_SEVERE_WEIGHT = 0.3
_DOMINANT_WEIGHT = 0.7
_QUANTILES = np.array([0.1, 0.5, 0.9])
_LOPSIDED_RATIO = 4.0  # between the two deciles' distances from the median; an exponential distribution has 2.7
_MIN_RELATIVE_SPAN = 0.15  # the distance between those deciles, over the limit; a normal outcome has about 0.8


def may_hide_tail(outcomes: Distribution, limit: float) -> bool:
    """Return whether an outcome is very skewed or mostly constant, so that a few rows can dominate its errors.

    Args:
        limit: the clipping limit, in the outcome's unit.
    """
    low, median, high = outcomes.quantiles(_QUANTILES).tolist()
    shorter, longer = sorted([median - low, high - median])
    return bool(longer > _LOPSIDED_RATIO * shorter or high - low < _MIN_RELATIVE_SPAN * limit)


def count_surely_clipped(moments: ErrorMoments) -> float:
    """Return a lower bound on the number of clipped rows; 0 if noise can explain their count."""
    clipped = moments.clipped_rows
    return max(clipped.value - _SIGNIFICANT_SDS * clipped.error, 0.0)


def exceeds_range(moments: ErrorMoments) -> bool:
    """Return whether significantly many rows lie beyond a limit that covers the agreed range."""
    clipped = moments.clipped_rows
    return clipped.value > _EXCEEDED_SDS * clipped.error


def allow_for_excess(figures: dict[str, Figure], moments: ErrorMoments, limit: float) -> dict[str, Figure]:
    """Extend the intervals of both mean errors by what the clipped rows may have lost, including those in the noise.

    Args:
        limit: the clipping limit, in the outcome's unit.
    """
    clipped = moments.clipped_rows
    # Noise may hide one standard deviation of further rows, each at twice the limit.
    lost = _MEAN_EXCESS * max(clipped.value, 0.0) + clipped.error
    excess = limit * lost / max(moments.rows.value, 1.0)
    return figures | {
        "mean_error": _extend(figures["mean_error"], down=excess, up=excess),
        "mae": _extend(figures["mae"], down=0.0, up=excess),
    }


def allow_for_selection(moments: ErrorMoments) -> ErrorMoments:
    """Enlarge the stated noise of the squared deviations, if their sum is not far above it.

    r² is given only if that sum, its divisor, is large enough. A sum that barely passes owes that partly to its noise.
    """
    noise_sds = moments.noise_sds.copy()
    if moments.sums[SQUARED_DEVIATIONS_INDEX] < _CLEAR_SDS * noise_sds[SQUARED_DEVIATIONS_INDEX]:
        noise_sds[SQUARED_DEVIATIONS_INDEX] *= _SELECTED_NOISE_FACTOR
    return replace(moments, noise_sds=noise_sds)


def _extend(figure: Figure, down: float, up: float) -> Figure:
    if not isinstance(figure, Estimate):
        return figure
    low, high = figure.ends
    return estimate_from_bounds(figure.value, low - down, high + up)


def judge_clipping(moments: ErrorMoments, has_doubtful_tail: bool) -> Distortion:
    """Return how much clipping matters. With a doubtful tail, the clipped rows that noise may hide count too."""
    clipped = count_surely_clipped(moments)
    if has_doubtful_tail:
        clipped = max(moments.clipped_rows.value, 0.0) + _SIGNIFICANT_SDS * moments.clipped_rows.error
    rows, deviations, squared_deviations, *_ = moments.sums.tolist()
    total_squares = max(squared_deviations - deviations**2 / max(rows, 1.0), 0.0)
    if clipped > _DOMINANT_WEIGHT * total_squares:
        return "dominant"
    if clipped > _SEVERE_WEIGHT * total_squares:
        return "severe"
    if clipped > _NOTABLE_WEIGHT * total_squares:
        return "notable"
    return "negligible"
