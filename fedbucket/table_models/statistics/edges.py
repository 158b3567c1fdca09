"""Choose the bin edges of the histograms that a statistics study counts in its last round.

The argument `learned` is a column's expected distribution, usually an estimate from the earlier rounds that locate
each column's values (the *range rounds*).
"""

import math

import numpy as np

from fedbucket.protocol.settings import Date, Numeric
from fedbucket.table_models.sums.distribution import Distribution, round_between
from fedbucket.tables.rows.encoding import Floats, range_ends

BINS = 10
# An upper bound on the number of edges that `round_edges` returns for `BINS` bins. Rounding the width at most doubles
# the number of bins, each end may add another bin, and n bins have n + 1 edges.
EQUAL_EDGES = 2 * BINS + 3
NARROW = 0.02  # a bin narrower than this share of the widest one is taken to hold one repeated value
_MIN_SPAN = 1e-12  # the shortest range that `round_edges` divides into bins
_MIN_RELATIVE_SPAN = 1e-9  # the same, as a share of the larger end's magnitude


def agreed_edges(column: Numeric | Date, bins: int = BINS) -> Floats:
    """Return the edges of equal bins over the agreed range. The last bin includes the range's end."""
    low, high = range_ends(column)
    lower_edges = np.linspace(low, high, bins + 1)[:-1]
    just_above_high = np.nextafter(high, math.inf)
    return np.append(lower_edges, just_above_high)


def round_edges(column: Numeric | Date, low: float, high: float, bins: int = BINS) -> Floats:
    """Return the edges of about `bins` equal bins, at round numbers, that cover `low` to `high`."""
    # Keep the edges distinct even if the two ends are equal, or both 0.
    magnitude = max(abs(low), abs(high))
    span = max(high - low, _MIN_RELATIVE_SPAN * magnitude, _MIN_SPAN)
    width = span / bins
    step = round_between(0.6 * width, 1.5 * width)  # a round number near the width
    if isinstance(column, Date):
        step = max(1.0, float(round(step)))  # whole days
    first_multiple = math.floor(low / step)  # gives the nearest edge at or below `low`
    last_multiple = math.floor(high / step) + 1  # gives the nearest edge above `high`
    multiples = range(first_multiple, last_multiple + 1)
    # Rounding to 15 digits removes floating-point error, as in 3 × 0.1 = 0.30000000000000004.
    return np.array([float(f"{step * multiple:.15g}") for multiple in multiples])


def split_full_bins(edges: Floats, learned: Distribution, max_edges: int) -> Floats:
    """Split the bins that `learned` expects to be fullest, until there are `max_edges` or no bin is worth splitting.

    Equal bins alone would put every quartile of a skewed column into the first bin.
    """
    min_width = NARROW * float(np.diff(edges).max())
    min_rows = learned.mass.sum() / max_edges  # about the rows per bin, if all bins ended up equally full
    for _ in range(max_edges - len(edges)):
        cut = _cut_fullest_bin(edges, learned, min_rows, min_width)
        if cut is None:
            break
        edges = np.union1d(edges, [cut])
    return edges


def _cut_fullest_bin(edges: Floats, learned: Distribution, min_rows: float, min_width: float) -> float | None:
    """Return a cut in the fullest bin that has enough rows and can be split; None if there is none."""
    rows = np.diff(learned.rows_below(edges))
    for index in np.argsort(-rows, kind="stable"):
        if rows[index] > min_rows:
            cut = _find_cut(learned, edges[index], edges[index + 1], min_width)
            if cut is not None:
                return cut
    return None


def _find_cut(learned: Distribution, low: float, high: float, min_width: float) -> float | None:
    """Return a value that about halves the rows of a bin; None if it cannot be split.

    An edge of the learned distribution is preferred, because those edges enclose the values that many rows share.
    """
    inner = learned.edges[(learned.edges > low) & (learned.edges < high)]
    if len(inner):
        rows_below_middle = learned.rows_below(np.array([low, high])).mean()
        distances = np.abs(learned.rows_below(inner) - rows_below_middle)
        return float(inner[np.argmin(distances)])
    width = high - low
    if width <= min_width:
        return None
    return round_between(low + 0.35 * width, low + 0.65 * width)  # a round number near the middle
