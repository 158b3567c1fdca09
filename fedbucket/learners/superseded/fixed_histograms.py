"""Histograms of all columns at once, as a vector of counts: what a statistics round makes with noise.

Each row has one bin in every column, so that one row more or less moves the vector by √columns. Ten bins part a range
that is agreed. Where a range is only learned from data, the bins are those of any table: 1, 2, 5, 10, 20, …
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.tables.rows.encoding import Floats, ends, parse_level_indices, parse_values, select_held_out, select_rows
from fedbucket.tables.rows.parsing import read_blocks

COUNTS = "counts"  # what the vector is called in a model of `counting`
_BINS = 10
_POWERS = range(-3, 10)
_LARGE = [digit * 10.0**power for power in _POWERS for digit in (1, 2, 5)]
_ANY_NUMBER = np.array([-number for number in reversed(_LARGE)] + _LARGE)  # the bin in the middle holds 0
_ANY_DAY = np.array([float(date(year, 1, 1).toordinal()) for year in range(1900, 2101, 5)])


@dataclass(frozen=True)
class Bins:
    """The bins of one column.

    Attributes:
        start: the place of its first bin in the vector of all counts.
        edges: between the bins of numbers or days, of which the last bin holds empty cells; none for a category.
        size: how many bins there are.
    """

    start: int
    edges: Floats
    size: int


def bins(table: Table) -> dict[str, Bins]:
    """Return the bins of each column, by name."""
    found = {}
    start = 0
    for name in sorted(table.columns):
        column = table.columns[name]
        if isinstance(column, Category):
            edges = np.empty(0)
        else:
            edges = _edges(column, name in table.learned)
        if isinstance(column, Category):
            size = len(column.levels) + 1
        else:
            size = len(edges) + 2
        found[name] = Bins(start, edges, size)
        start += size
    return found


def total(table: Table) -> int:
    """Return how many bins all columns have."""
    return sum(each.size for each in bins(table).values())


def row_bins(path: str | Path, table: Table) -> NDArray[np.int64]:
    """Return in which bins each row is that a client trains on, shape (n, columns); raises TaskError."""
    found = bins(table)
    parts = [np.empty((0, len(table.columns)), np.int64)]
    for block in read_blocks(path, table, table.read_columns):
        trained = select_rows(table, block) & ~select_held_out(table, block)
        columns = [_places(table.columns[name], block[name], each) for name, each in found.items()]
        parts.append(np.column_stack(columns)[trained])
    return np.concatenate(parts)


def _edges(column: Numeric | Date, learned: bool) -> Floats:
    if learned:
        if isinstance(column, Date):
            return _ANY_DAY
        return _ANY_NUMBER
    low, high = ends(column)
    return np.append(np.linspace(low, high, _BINS + 1)[:-1], np.nextafter(high, math.inf))


def _places(column: Numeric | Category | Date, cells: Sequence[str], own: Bins) -> NDArray[np.int64]:
    if isinstance(column, Category):
        return own.start + parse_level_indices(column, cells)
    found = parse_values(column, cells)
    return own.start + np.where(np.isnan(found), own.size - 1, np.searchsorted(own.edges, found, side="right"))
