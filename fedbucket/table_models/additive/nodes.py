"""Locate rows on the curves of an additive model.

A curve is given by its values at nodes. A numeric column has `KNOTS` nodes with linear interpolation between them, and
one more for a missing value. A category has one node per level, and one more for any other text. The nodes of all
columns are numbered consecutively.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.table_models.sums.ranges import within_agreed_range
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats

KNOTS = 33


@dataclass(frozen=True)
class Position:
    """The rows of one column, as points between two of its nodes.

    Attributes:
        lower, upper: shape (n,): the nodes, counted within the column. They are adjacent, or equal with fraction 0.
        fraction: shape (n,), from 0 at `lower` to 1 at `upper`.
    """

    lower: NDArray[Any]
    upper: NDArray[Any]
    fraction: Floats

    @property
    def is_at_nodes(self) -> bool:
        """Whether interpolation can be skipped.

        This is true for a categorical column, for which `Term.locate` passes the same array as `lower` and `upper`.
        """
        return self.lower is self.upper

    def select(self, rows: slice) -> "Position":
        """Return the positions of some rows."""
        lower = self.lower[rows]
        return Position(lower, lower if self.is_at_nodes else self.upper[rows], self.fraction[rows])

    def interpolate(self, at_nodes: Floats) -> Floats:
        """Return the rows' values, shape (n, k), from values at the nodes, shape (nodes, k).

        Only elementwise IEEE operations are used, so a row's result does not depend on the other rows.
        """
        at_nodes = np.asarray(at_nodes, np.float64)
        values: Floats = at_nodes.take(self.lower, axis=0)
        if not self.is_at_nodes:
            values *= (1 - self.fraction)[:, None]
            values += at_nodes.take(self.upper, axis=0) * self.fraction[:, None]
        return values

    def accumulate(self, weights: Floats, nodes: int) -> Floats:
        """Sum the rows' weights at each node, shape (nodes,). This is the transpose of `interpolate`.

        A row between two nodes divides its weight between them.
        """
        if self.is_at_nodes:
            return np.asarray(np.bincount(self.lower, weights, minlength=nodes), np.float64)
        upper_weights = weights * self.fraction
        lower_sums = np.bincount(self.lower, weights - upper_weights, minlength=nodes)
        upper_sums = np.bincount(self.upper, upper_weights, minlength=nodes)
        return np.asarray(lower_sums + upper_sums, np.float64)


def interpolate_table(first: Position, second: Position, table: Floats) -> Floats:
    """Interpolate bilinearly in a table over two columns' nodes, and return shape (n,).

    Only elementwise operations are used, so a row's result does not depend on the other rows.
    """

    def along_second(first_nodes: NDArray[Any]) -> Floats:
        values = np.asarray(table[first_nodes, second.lower], np.float64)
        if not second.is_at_nodes:
            values *= 1 - second.fraction
            values += table[first_nodes, second.upper] * second.fraction
        return values

    lower = along_second(first.lower)
    if first.is_at_nodes:
        return lower
    upper = along_second(first.upper)
    return np.asarray(lower * (1 - first.fraction) + upper * first.fraction, np.float64)


@dataclass(frozen=True)
class Term:
    """One column of the model.

    Attributes:
        nodes: this column's slice of the nodes of all columns.
        is_offset: whether the column is the exposure of a model with the log link. It gets a histogram, but no curve.
    """

    name: str
    column: Numeric | Category | Date
    nodes: slice
    is_offset: bool = False

    @property
    def size(self) -> int:
        """The number of the column's nodes."""
        return int(self.nodes.stop - self.nodes.start)

    def knots(self, all_knots: Floats) -> Floats:
        """Return a numeric column's knots in order, from a tensor with one element per node."""
        return np.sort(all_knots[self.nodes][:KNOTS])

    def shares(self, mass: Floats) -> Floats:
        """Return the share of the rows at each of this column's nodes. `mass` has the row counts of all columns."""
        total_rows = max(float(mass[self.nodes].sum()), 1e-12)  # the floor prevents a division by 0
        return mass[self.nodes] / total_rows

    def locate(self, all_knots: Floats, rows: Parsed) -> Position:
        """Return the rows' positions. Values beyond the outer knots are clipped to those knots."""
        if isinstance(self.column, Category):
            levels = rows[self.name]
            return Position(levels, levels, np.zeros(len(levels)))
        knots = self.knots(all_knots)
        values = within_agreed_range(self.column, rows[self.name])
        missing = np.flatnonzero(np.isnan(values))
        values = np.clip(values, knots[0], knots[-1])
        values[missing] = knots[0]  # a placeholder that gives the fraction 0; the real node is set below

        # The index of a value's lower node is the number of inner knots below the value. Counting them is faster
        # than a binary search, which mispredicts its branches.
        is_above = values > knots[1:-1, None]  # shape (inner knots, n)
        knots_below = is_above.view(np.uint8).sum(axis=0, dtype=np.uint8)  # bytes for speed; KNOTS is below 256
        lower = knots_below.astype(np.intp)
        upper = lower + 1

        # Turn the values into fractions of their intervals, in place.
        widths = np.diff(knots)
        values -= knots.take(lower)
        divisors = np.where(widths > 0, widths, np.inf)  # between equal knots, this gives the fraction 0
        values /= divisors.take(lower)
        lower[missing] = upper[missing] = KNOTS  # the index of the node for missing values
        return Position(lower, upper, fraction=values)


def terms_of(table: Table) -> list[Term]:
    """Return the terms of the model's inputs in the order of their names, followed by the target's term."""
    terms = []
    start = 0
    for name in (*table.features, table.target):
        column = table.columns[name]
        if isinstance(column, Category):
            size = len(column.levels) + 1  # the last node is for unlisted values
        else:
            size = KNOTS + 1  # the last node is for missing values
        terms.append(Term(name, column, slice(start, start + size), is_offset=name == table.exposure_column))
        start += size
    return terms


def count_outputs(table: Table) -> int:
    """Return how many scores a row has: one for a regression or two classes, else one per class."""
    if len(table.classes) > 2:
        return len(table.classes)
    return 1
