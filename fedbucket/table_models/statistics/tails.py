"""Extend a mean's interval by what clipping may have taken from a long tail.

The rows of a Pareto tail of index ξ exceed an edge by ξ/(1 − ξ) times the edge's distance from the origin, on average.
The allowance takes ξ + ξ², which stays finite. Each tail's index is estimated from the released histogram, with the
opposite edge as its origin. Equal tails cancel in the mean, so only the difference of the two indices counts. No
histogram can show a few outliers that the noise hides.

The constants are heuristic. `benchmarks.tables.mean_coverage` measures the resulting coverage.
"""

import math

import numpy as np

from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds
from fedbucket.tables.rows.encoding import Floats

_TAIL_SDS = 40  # a tail has the rows of this many standard deviations of noise, but at most half of all rows
_MAX_INDEX = 0.8  # larger estimates come from the bulk of a column with many zeros, and not from its tail
_CHANCE_SKEW = 0.01  # the noise gives a symmetric column about this much, which needs no allowance
_SAFETY = 4  # multiplies the allowance, because the index is uncertain
_AT_ORIGIN = 1e-6  # an edge within this share of the range from the origin only separates repeated values, such as 0


def allow_for_tail(mean: Estimate, edges: Floats, counts: Floats, noise_sd: float) -> Estimate:
    """Return the mean with its interval extended towards the longer tail. `BinnedColumn` describes the histogram."""
    width = float(edges[-1] - edges[0])
    skew = _estimate_skew(mean.value, edges, counts, noise_sd)
    counted_beyond = counts[-1] if skew > 0 else counts[0]
    clipped_share = (max(counted_beyond, 0) + noise_sd) / counts.sum()
    index = max(abs(skew) - _CHANCE_SKEW, 0.0)
    mean_excess = (index + index**2) * width
    allowance = float(_SAFETY * clipped_share * mean_excess)

    low, high = mean.ends
    if skew > 0:
        high = mean.value + math.hypot(high - mean.value, allowance)
    else:
        low = mean.value - math.hypot(mean.value - low, allowance)
    return estimate_from_bounds(mean.value, low, high)


def _estimate_skew(mean: float, edges: Floats, counts: Floats, noise_sd: float) -> float:
    """Return how much longer the upper tail is than the lower one, from −1 to 1."""
    upper_index = _estimate_index(edges, counts, noise_sd)
    lower_index = _estimate_index(-edges[::-1], counts[::-1], noise_sd)
    by_tails = float(np.clip(upper_index - lower_index, -_MAX_INDEX, _MAX_INDEX))
    # Heaps at whole numbers can hide the tail of a sparse count. A mean near one end of the range still shows it.
    position = (mean - edges[0]) / (edges[-1] - edges[0])
    by_mean = float(1 - 2 * position) ** 3
    return max(by_tails, by_mean, key=abs)


def _estimate_index(edges: Floats, counts: Floats, noise_sd: float) -> float:
    """Return Hill's estimate of the upper tail's index. The rows beyond the last edge are censored there."""
    distances = edges - edges[0]
    possible_starts = np.flatnonzero(distances[:-1] > _AT_ORIGIN * distances[-1])
    if not len(possible_starts):
        return 0.0
    rows_above = np.cumsum(counts[::-1])[::-1][1:]  # by edge
    has_enough_rows = rows_above[possible_starts] > min(_TAIL_SDS * noise_sd, counts.sum() / 2)
    start = possible_starts[has_enough_rows].max(initial=possible_starts[0])

    edge_logs = np.log(distances[start:] / distances[start])
    bin_logs = (edge_logs[:-1] + edge_logs[1:]) / 2
    rows_in_bins = counts[start + 1 : -1]
    total_log = rows_in_bins @ bin_logs + counts[-1] * edge_logs[-1]
    return max(float(total_log / max(rows_in_bins.sum(), 1)), 0.0)
