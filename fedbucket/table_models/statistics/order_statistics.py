"""Find the k-th smallest value of a column from counts that are summed over the sites, for `ExactStatisticsLearner`.

A *bracket* is an interval that contains the wanted value. Each round cuts it into parts, and keeps the part with the
value. All parts contain equally many float64 numbers, so every round gains the same number of digits, whatever the unit
of the column and however far its outliers lie.
"""

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds
from fedbucket.table_models.sums.distribution import round_between
from fedbucket.tables.rows.encoding import Floats

WIDEST = 1e100  # the first bracket is from −WIDEST to WIDEST


def cut_bracket(low: float, high: float, parts: int) -> Floats:
    """Return `parts` + 1 edges from `low` to `high`, with about equally many floats between neighbours."""
    first = _to_float_index(low)
    span = _to_float_index(high) - first
    indices = [first + span * edge // parts for edge in range(parts + 1)]
    return _from_float_indices(np.array(indices, np.int64))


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


def _to_float_index(value: float) -> int:
    """Return a float's position among all floats: 0 for 0.0, 1 for the next larger float, −1 for the next smaller.

    The bits of a positive float, read as an integer, are that position.
    """
    magnitude = int(np.float64(abs(value)).view(np.int64))
    return -magnitude if value < 0 else magnitude


def _from_float_indices(indices: NDArray[np.int64]) -> Floats:
    """Return the floats at these positions. This inverts `_to_float_index`."""
    magnitudes = np.abs(indices).view(np.float64)
    return np.asarray(np.sign(indices) * magnitudes, np.float64)
