"""Choose the bins of numeric and date columns for boosted trees, in two rounds of counts, and assign rows to bins.

The first round counts the rows in the *cells* (intervals) of a floating-point grid that fits any column. The parent
joins the occupied cells into *spans*, and the second round ("zoom") counts in finer cells within each span. From these
counts the parent chooses the *cuts*: the boundaries between bins, at which a tree can split. Values are compared as
float32, as in XGBoost and most other tools for trees.
"""

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.protocol.sums import State
from fedbucket.table_models.sums.ranges import within_agreed_range
from fedbucket.table_models.trees.schedule import LARGEST_UPLOAD, OTHER_NUMBERS
from fedbucket.table_models.trees.state import MIN_TARGET_SCALE, TreesState
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats

LARGEST = float(np.finfo(np.float32).max)
"""The value that fills a column's unused cuts. Inputs are clipped to half of it, so none reaches such a cut."""

_FLOAT32_BITS = 32
_MAX_GRID_BITS = 14  # the grid uses these leading bits of a float32
_MIN_GRID_BITS = 9  # only the sign and the exponent
_INFINITY_BITS = 0x7F800000  # as an integer, this exceeds every finite positive float32
_SPANS = 256  # the occupied cells of a column are joined into this many spans
_MAX_ZOOMED_CELLS = 8192  # cells per column in the second round
MAX_NUMBERS: int = (LARGEST_UPLOAD - OTHER_NUMBERS) // 2**_MIN_GRID_BITS
"""The maximum number of numeric and date columns whose counts on the coarsest grid fit into one upload."""


def as_float32(column: Numeric | Date, values: Floats) -> Floats:
    """Return the values within their agreed range, rounded to float32. Missing ones stay NaN."""
    limited = np.clip(within_agreed_range(column, values), -LARGEST / 2, LARGEST / 2)
    return limited.astype(np.float32).astype(np.float64)


def bin_rows(table: Table, cuts: Floats, rows: Parsed) -> list[NDArray[np.intp]]:
    """Return each row's bin in each input, as one array of shape (n,) per input.

    A number's bin is the number of cuts that do not exceed it. The last bin is for missing values.

    Args:
        cuts: shape (numeric inputs, bins − 2), each row increasing.
    """
    bins = []
    cuts_by_column = iter(cuts)
    for name, column in table.features.items():
        if isinstance(column, Category):
            bins.append(rows[name].astype(np.intp))
        else:
            bins.append(_count_cuts(next(cuts_by_column), as_float32(column, rows[name])))
    return bins


def _count_cuts(cuts: Floats, values: Floats) -> NDArray[np.intp]:
    """Count the cuts that do not exceed each value. NaN gets len(cuts) + 1.

    This equals `np.searchsorted(np.append(cuts, np.inf), values, "right")`. For speed, it is written as a binary search
    of all values at once, without branches. With 6 cuts, for example, each value tries to pass 4 cuts, then 2 more, and
    then 1 more. It passes them unless it is below the last of them.
    """
    missing_bin = len(cuts) + 1
    bits = missing_bin.bit_length()  # enough for the largest result
    padded = np.append(cuts, np.full(2**bits - len(cuts), np.inf))  # no finite value passes the padding
    counts = np.zeros(len(values), np.min_scalar_type(2**bits - 1))
    for bit in reversed(range(bits)):
        stride = 2**bit
        last_cut_to_pass = padded[stride - 1 :].take(counts)  # padded[counts + stride − 1]
        passes = ~(values < last_cut_to_pass)  # unlike `>=`, this is true for NaN, so NaN passes the padding too
        counts += passes.view(np.uint8) * counts.dtype.type(stride)  # counts[passes] += stride
    return np.asarray(np.minimum(counts, missing_bin), np.intp)


class BinFinder:
    """The two binning rounds. They count each numeric or date input, and then the target if it is numeric.

    Args:
        bins: the largest number of bins per numeric input, including the bin for missing values.

    Attributes:
        grid_size, zoom_size: the length of each round's sum.
    """

    def __init__(self, table: Table, bins: int) -> None:
        columns = {name: table.columns[name] for name in (*table.features, table.target)}
        self._columns = {name: column for name, column in columns.items() if not isinstance(column, Category)}
        # A regression's target is the last of these columns, and is not an input.
        self._numeric_inputs = len(self._columns) if table.classes else len(self._columns) - 1
        self._cuts_per_column = bins - 2  # k cuts make k + 1 bins, and missing values have one more
        cells_per_column = (LARGEST_UPLOAD - OTHER_NUMBERS) // max(1, len(self._columns))
        affordable_bits = cells_per_column.bit_length() - 1  # a grid of b bits has just under 2^b cells
        self._grid = _make_grid(min(_MAX_GRID_BITS, affordable_bits))
        self._zoom_cells = min(_MAX_ZOOMED_CELLS, cells_per_column)
        self.grid_size = len(self._columns) * (len(self._grid) - 1)
        self.zoom_size = len(self._columns) * self._zoom_cells

    def initial_state(self) -> State:
        """Return the tensors before the first round. Each span is stored as (start, end, number of cells)."""
        return {
            "bins.spans": np.zeros((len(self._columns), _SPANS, 3)),
            "model.cuts": np.full((self._numeric_inputs, self._cuts_per_column), LARGEST),
            "model.ranges": np.zeros((self._numeric_inputs, 2)),
            "model.target": np.array([0.0, 1.0]),  # a numeric target's mean and standard deviation
        }

    def count_on_grid(self, rows: Parsed) -> Floats:
        """Return the sum of the first round."""
        lower_edges = self._grid[:-1]  # the same for every column
        return self._count(rows, [lower_edges] * len(self._columns), size=len(lower_edges))

    def count_in_spans(self, state: State, rows: Parsed) -> Floats:
        """Return the sum of the second round."""
        lower_edges = [lows for lows, _ in map(self._list_cell_edges, TreesState(state).spans)]
        return self._count(rows, lower_edges, self._zoom_cells)

    def read_grid(self, total: Floats) -> State:
        """Return the spans of the second round, and coarse bins that serve if that round is void."""
        by_column = total.reshape(len(self._columns), len(self._grid) - 1)
        lows = self._grid[:-1]
        highs = self._grid[1:]
        spans = np.array([self._join_cells(counts) for counts in by_column]).reshape(-1, _SPANS, 3)
        return {"bins.spans": spans, **self._place_bins([(lows, highs, counts) for counts in by_column])}

    def read_spans(self, state: State, total: Floats) -> State:
        """Return the final bins."""
        by_column = total.reshape(len(self._columns), self._zoom_cells)
        histograms = []
        for spans, padded_counts in zip(TreesState(state).spans, by_column, strict=True):
            lows, highs = self._list_cell_edges(spans)
            histograms.append((lows, highs, padded_counts[: len(lows)]))
        return self._place_bins(histograms)

    def _count(self, rows: Parsed, lower_edges: list[Floats], size: int) -> Floats:
        """Return the row counts in each column's cells, padded to `size` and concatenated. NaN is not counted."""
        counts = np.zeros((len(self._columns), size))
        for histogram, (name, column), edges in zip(counts, self._columns.items(), lower_edges, strict=True):
            values = np.sort(as_float32(column, rows[name]))
            upper_edges = np.append(edges[1:], np.inf)
            rows_below_edge = np.searchsorted(values, upper_edges)  # NaN sorts after infinity, so it is below no edge
            rows_per_cell = np.diff(rows_below_edge, prepend=0)
            histogram[: len(rows_per_cell)] = rows_per_cell
        return counts.ravel()

    def _list_cell_edges(self, spans: Floats) -> tuple[Floats, Floats]:
        """Return the lower and upper edges of the second round's cells.

        The parent's spans are not trusted, so the lower edges are forced into ascending order.
        """
        starts, ends, cell_counts = spans.T  # `spans` has the shape (spans, 3)
        cells_per_span = np.clip(cell_counts, 0, self._zoom_cells).astype(np.intp)
        span_of_cell = np.repeat(np.arange(len(spans)), cells_per_span)[: self._zoom_cells]
        first_cells = np.cumsum(cells_per_span) - cells_per_span
        index_in_span = np.arange(len(span_of_cell)) - first_cells[span_of_cell]
        widths = (ends[span_of_cell] - starts[span_of_cell]) / cells_per_span[span_of_cell]
        lows = np.maximum.accumulate(starts[span_of_cell] + index_in_span * widths)
        return lows, lows + widths

    def _join_cells(self, counts: Floats) -> Floats:
        """Join a column's occupied grid cells into spans. Each span gets finer cells in proportion to √(its rows)."""
        spans = np.zeros((_SPANS, 3))
        occupied = np.flatnonzero(counts >= 1)
        if len(occupied):
            groups = np.array_split(occupied, min(_SPANS, len(occupied)))
            shares = np.sqrt([counts[group].sum() for group in groups])
            starts = [self._grid[group[0]] for group in groups]
            ends = [self._grid[group[-1] + 1] for group in groups]  # the upper edge of each group's last cell
            usable_cells = self._zoom_cells - 1  # keep a margin of one cell
            spare_cells = usable_cells - len(groups)  # what remains after each span has its first cell
            cell_counts = 1 + np.floor(spare_cells * shares / shares.sum())
            spans[: len(groups)] = np.column_stack([starts, ends, cell_counts])
        return spans

    def _place_bins(self, histograms: list[tuple[Floats, Floats, Floats]]) -> State:
        """Return the inputs' cuts and ranges, and a numeric target's mean and standard deviation.

        Args:
            histograms: for each column, the lower edges, upper edges and row counts of its cells.
        """
        state = {name: tensor for name, tensor in self.initial_state().items() if name.startswith("model.")}
        for index, (all_lows, all_highs, all_counts) in enumerate(histograms):
            occupied = all_counts >= 1
            lows = all_lows[occupied]
            highs = all_highs[occupied]
            counts = all_counts[occupied]
            if not len(counts):
                continue
            if index == self._numeric_inputs:  # the target follows the inputs
                state["model.target"] = _measure_mean_and_sd((lows + highs) / 2, highs - lows, counts)
                continue
            gap_midpoints = (highs[:-1] + lows[1:]) / 2
            cuts = choose_cuts(gap_midpoints, counts, self._cuts_per_column)
            state["model.cuts"][index, : len(cuts)] = cuts
            state["model.ranges"][index] = lows[0], highs[-1]
        return state


def _make_grid(bits: int) -> Floats:
    """Return, in ascending order, the finite float32 values whose bits are all 0 after the leading `bits`.

    With 9 bits (the sign and the exponent), these are 0 and ± the powers of two. Each further bit halves every cell.
    """
    shift = _FLOAT32_BITS - bits
    patterns = np.arange(_INFINITY_BITS >> shift, dtype=np.uint32) << shift
    non_negative = patterns.view(np.float32).astype(np.float64)
    positive = non_negative[1:]
    return np.concatenate([-np.flip(positive), non_negative])


def choose_cuts(gaps: Floats, counts: Floats, max_cuts: int) -> Floats:
    """Choose up to `max_cuts` cuts that give bins of about equally many rows. A frequent value fills only one bin.

    Args:
        gaps: the candidate cuts, one between each two neighbouring occupied cells, shape (k − 1,).
        counts: the rows in those cells, shape (k,).
    """
    if len(gaps) > max_cuts:
        bins = max_cuts + 1
        capped_counts = np.minimum(counts, counts.sum() / bins)  # no cell counts for more than an average bin
        rows_below_gap = np.cumsum(capped_counts)[:-1]  # no gap follows the last cell
        rows_below_last_gap = rows_below_gap[-1]
        # Space the cuts evenly by rows. Each cut takes the first gap with at least the wanted rows below it.
        wanted_rows_below_cut = rows_below_last_gap * np.arange(1, bins) / bins
        chosen_indices = np.searchsorted(rows_below_gap, wanted_rows_below_cut)
        gaps = gaps[chosen_indices]
    # A value that equals a cut belongs to the bin above it, so round the cuts up to float32. Otherwise a cut just
    # above 0 could become 0, and would no longer separate the zeros from the positive values.
    rounded = gaps.astype(np.float32)
    rounded = np.where(rounded < gaps, np.nextafter(rounded, np.float32(np.inf)), rounded)
    return np.unique(rounded).astype(np.float64)


def _measure_mean_and_sd(middles: Floats, widths: Floats, counts: Floats) -> Floats:
    """Return the mean and the standard deviation of a histogram; the latter is never 0."""
    mean = np.sum(counts * middles) / counts.sum()
    within_bins = widths**2 / 12  # the variance of a uniform distribution
    between_bins = (middles - mean) ** 2
    variance = np.sum(counts * (between_bins + within_bins)) / counts.sum()
    return np.array([mean, max(float(np.sqrt(variance)), MIN_TARGET_SCALE)])
