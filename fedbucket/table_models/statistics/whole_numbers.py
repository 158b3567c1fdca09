"""Recognise a column of whole numbers from its noised histogram, so that its quantiles are not interpolated."""

import math

import numpy as np

from fedbucket.tables.rows.encoding import Floats

_SIGNIFICANT_SDS = 3.0
_MIN_EXPECTED_ROWS = 10
_MAX_FILLED_SHARE = 0.25  # of the rows that a continuous column would have between the whole numbers


def holds_whole_numbers(edges: Floats, counts: Floats, noise_sd: float) -> bool:
    """Return whether the bins between whole numbers are empty, although a continuous column would fill them.

    Args:
        counts: the rows between the edges, without the two outer bins.
    """
    starts = edges[:-1]
    is_gap = np.ceil(starts) >= edges[1:]
    units = np.floor(starts)
    rows_below = np.append(0.0, np.cumsum(counts))
    rows_in_unit = np.interp(units + 1, edges, rows_below) - np.interp(units, edges, rows_below)
    is_evidence = is_gap & (units != 0)  # a continuous amount, too, can be exactly 0 and never just above it
    expected = (rows_in_unit * np.diff(edges))[is_evidence].sum()
    observed = counts[is_gap].sum()
    margin = _SIGNIFICANT_SDS * noise_sd * math.sqrt(is_gap.sum())
    is_informative = expected > max(margin, _MIN_EXPECTED_ROWS)
    return bool(is_informative and observed <= min(margin, _MAX_FILLED_SHARE * expected))


def choose_whole_number(value: float, bin_start: float, bin_end: float) -> float:
    """Return the whole number that an interpolated quantile stands for. A bin includes its start, and not its end."""
    first = math.ceil(bin_start)
    last = math.ceil(bin_end) - 1
    if first > last:
        return float(round(value))
    # Each whole number gets an equal share of the bin. The last bin of the range 0 to 10 has both 9 and 10.
    share = (value - bin_start) / (bin_end - bin_start)
    offset = math.floor(share * (last - first + 1))
    return float(min(first + max(offset, 0), last))
