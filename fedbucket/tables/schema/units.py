"""Tell a column that some sites measure in another unit from one whose values really differ between sites.

Real sites usually form a continuum. Another unit splits them into two groups with a gap between, and multiplies the
values and their spread by about the same factor.
"""

import re
from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

import numpy as np

_QUANTILES = (0.1, 0.5, 0.9)
_MIN_FACTOR = 1.5  # a mile has 1.6 kilometres
# The factors of the values and of their spread may differ by this much. For body temperature in °F, they differ by 1.5.
_SPREAD_TOLERANCE = 2.0
_UNMISTAKABLE_FACTOR = 20  # between the values of two groups; from here on, their spreads are not compared
_DIVERSITY_POWER = 1.5  # on a log scale, the gap must be this many times as wide as each group
_COUNT_NAME = re.compile(
    r"(?i)(^|[\W_])(n|num|number|counts?|cases|events|deaths|births|visits|admissions|claims|population|pop)($|[\W_])"
)


class CentralRange(NamedTuple):
    """The 10th, 50th and 90th percentile of a column in one file."""

    low: float
    middle: float
    high: float
    file: str


def names_count(column: str) -> bool:
    """Return whether a column's name suggests a count, which has no unit."""
    return _COUNT_NAME.search(column) is not None


def find_central_range(numbers: Mapping[float, int], file: str) -> CentralRange:
    """Return a column's percentiles, given the number of rows with each value."""
    values = np.fromiter(numbers, np.float64)
    order = values.argsort()
    cumulative_rows = np.fromiter(numbers.values(), np.int64)[order].cumsum()
    ranks = [share * cumulative_rows[-1] for share in _QUANTILES]
    low, middle, high = values[order[np.searchsorted(cumulative_rows, ranks)]].tolist()
    return CentralRange(low, middle, high, file)


def find_unit_mismatch(ranges: Sequence[CentralRange]) -> tuple[CentralRange, CentralRange] | None:
    """Return the ranges on both sides of a gap that suggests different units; None if there is no such gap."""
    ordered = sorted(ranges, key=lambda central: central.middle)
    for split in range(1, len(ordered)):
        lower = ordered[:split]
        upper = ordered[split:]
        has_gap = median(central.high for central in lower) < median(central.low for central in upper)
        are_neighbours_apart = lower[-1].high < upper[0].low
        if has_gap and are_neighbours_apart and _differ_by_factor(lower, upper):
            return lower[-1], upper[0]
    return None


def _differ_by_factor(lower: Sequence[CentralRange], upper: Sequence[CentralRange]) -> bool:
    """Return whether even the nearest files of two groups differ by a large factor, and the spreads agree with it."""
    smaller, larger = sorted([abs(lower[-1].middle), abs(upper[0].middle)])
    ends = [lower[-1].low, lower[-1].high, upper[0].low, upper[0].high]
    have_one_sign = min(ends) >= 0 or max(ends) <= 0
    if not have_one_sign or smaller == 0 or larger < _MIN_FACTOR * smaller:
        return False
    if larger >= _UNMISTAKABLE_FACTOR * smaller:
        return True
    # If the sites of one group differ widely among themselves, as firms do in size, a gap is no surprise.
    if larger / smaller < max(_measure_diversity(lower), _measure_diversity(upper)) ** _DIVERSITY_POWER:
        return False
    narrower, wider = sorted([_measure_relative_spread(lower), _measure_relative_spread(upper)])
    return wider <= _SPREAD_TOLERANCE * narrower


def _measure_diversity(group: Sequence[CentralRange]) -> float:
    """Return the factor between a group's largest and smallest median, ignoring medians of 0."""
    sizes = [abs(central.middle) for central in group if central.middle]
    return max(sizes) / min(sizes)


def _measure_relative_spread(group: Sequence[CentralRange]) -> float:
    return sum(central.high - central.low for central in group) / sum(abs(central.middle) for central in group)
