"""The histograms of all columns as one vector of counts, which `counting_task.py` releases with noise.

Each row falls into one bin of every column, so the vector's L2 sensitivity to adding or removing a row is √columns. A
column with an agreed range gets ten equal bins inside it, and one on either side. A range that was learned from a
client's data is ignored, so that the edges do not depend on those data. Its column gets fixed edges: 1, 2, 5, 10, 20, …
for numbers, and five-year steps for dates.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.tables.rows.encoding import (
    Floats,
    parse_level_indices,
    parse_values,
    range_ends,
    select_held_out,
    select_rows,
)
from fedbucket.tables.rows.parsing import read_blocks

COUNTS = "counts"  # the name of the vector in the counting task's model
_BINS = 10
_POWERS = range(-3, 10)
_LEADING_DIGITS = (1, 2, 5)
_POSITIVE_EDGES = [digit * 10.0**power for power in _POWERS for digit in _LEADING_DIGITS]  # 0.001, 0.002, 0.005, …
# The bin in the middle holds 0.
_NUMBER_EDGES = np.array([-number for number in reversed(_POSITIVE_EDGES)] + _POSITIVE_EDGES)
_EDGE_DATES = [date(year, 1, 1) for year in range(1900, 2101, 5)]
_DAY_EDGES = np.array([float(day.toordinal()) for day in _EDGE_DATES])


@dataclass(frozen=True)
class Bins:
    """The bins of one column.

    Attributes:
        start: the index of the column's first bin in the vector of all counts.
        edges: the edges of a numeric or date column's bins; empty for a category.
        size: the number of bins. The last bin holds missing numbers or dates, or unlisted categories.
    """

    start: int
    edges: Floats
    size: int


def bins(table: Table) -> dict[str, Bins]:
    """Return the bins of each column, by name."""
    layouts = {}
    start = 0
    for name in sorted(table.columns):
        column = table.columns[name]
        if isinstance(column, Category):
            edges = np.empty(0)
            size = len(column.levels) + 1  # one more for unlisted values
        else:
            edges = _edges(column, has_learned_range=name in table.learned)
            size = len(edges) + 2  # n edges make n + 1 bins, and missing values have another
        layouts[name] = Bins(start, edges, size)
        start += size
    return layouts


def total(table: Table) -> int:
    """Return the total number of bins, over all columns."""
    return sum(layout.size for layout in bins(table).values())


def row_bins(path: str | Path, table: Table) -> NDArray[np.int64]:
    """Return the bins of each training row, shape (n, columns); raises TaskError."""
    layouts = bins(table)
    parts = [np.empty((0, len(table.columns)), np.int64)]  # gives the right shape to a table without rows
    for block in read_blocks(path, table, table.read_columns):
        is_training = select_rows(table, block) & ~select_held_out(table, block)
        columns = [_find_bins(table.columns[name], block[name], layout) for name, layout in layouts.items()]
        parts.append(np.column_stack(columns)[is_training])
    return np.concatenate(parts)


def _edges(column: Numeric | Date, has_learned_range: bool) -> Floats:
    if has_learned_range:
        if isinstance(column, Date):
            return _DAY_EDGES
        return _NUMBER_EDGES
    low, high = range_ends(column)
    lower_edges = np.linspace(low, high, _BINS + 1)[:-1]
    # The last edge lies just above `high`, so that `high` itself counts as inside the range.
    return np.append(lower_edges, np.nextafter(high, math.inf))


def _find_bins(column: Numeric | Category | Date, cells: Sequence[str], layout: Bins) -> NDArray[np.int64]:
    if isinstance(column, Category):
        return layout.start + parse_level_indices(column, cells)
    values = parse_values(column, cells)
    value_bins = np.searchsorted(layout.edges, values, side="right")
    missing_bin = layout.size - 1
    return layout.start + np.where(np.isnan(values), missing_bin, value_bins)
