"""Find the k-th smallest value of a column from counts that are summed over the sites, for `ExactStatisticsLearner`.

A *bracket* is an interval that contains the wanted value. Each round cuts it into parts, and keeps the part with the
value. All parts contain equally many float64 numbers, so every round gains the same number of digits, whatever the unit
of the column and however far its outliers lie.
"""

import numpy as np

from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds
from fedbucket.learners.sums.distribution import round_between
from fedbucket.tables.rows.encoding import Floats

WIDEST = 1e100  # the first bracket is from −WIDEST to WIDEST


def cut_bracket(low: float, high: float, parts: int) -> Floats:
    """Return `parts` + 1 edges from `low` to `high`, with about equally many floats between neighbours."""
    first = _rank_among_floats(low)
    last = _rank_among_floats(high)
    ranks = np.array([first + (last - first) * index // parts for index in range(parts + 1)], np.int64)
    magnitudes = np.abs(ranks).view(np.float64)  # inverts `_rank_among_floats`
    return np.asarray(np.sign(ranks) * magnitudes, np.float64)


def narrow_bracket(edges: Floats, below: Floats, rank: int) -> tuple[float, float]:
    """Return the two edges around the value of a zero-based `rank`. `below` counts the values below each edge.

    The value can leave the bracket if a different set of sites answers. The new bracket then reaches from the nearer
    edge to ±`WIDEST`.
    """
    edges_up_to_value = int(np.count_nonzero(below <= rank + 0.5))  # the 0.5 allows for rounding error in the counts
    low = edges[edges_up_to_value - 1] if edges_up_to_value > 0 else -WIDEST
    high = edges[edges_up_to_value] if edges_up_to_value < len(edges) else WIDEST
    return float(low), float(high)


def read_bracket(low: float, high: float) -> Estimate:
    """Return the number with the fewest digits in a bracket. This recovers a value such as 36.6 exactly."""
    last = max(low, float(np.nextafter(high, low)))  # a bracket excludes its upper end
    return estimate_from_bounds(round_between(low, last), low, last)


def _rank_among_floats(value: float) -> int:
    """Return the rank of a float among all floats, counted from 0.0. Positive floats are ordered like their bits."""
    magnitude = int(np.float64(abs(value)).view(np.int64))
    return -magnitude if value < 0 else magnitude
