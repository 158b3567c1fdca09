"""Count the persons behind a client's sums, to enforce its setting `min_rows`.

`min_rows` is the minimum number of persons that an exact sum (a sum without noise) must cover, unless it is empty. It
also applies to each *cell*: a group of rows that has its own sum, such as the rows with one level (value) of a
categorical column. If any cell is too small, the client refuses the whole study. Leaving out only that cell would give
a wrong total, and would show that the cell exists.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from fedbucket.learners.counted_rows import CountedRows
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.table import Column
from fedbucket.tables.rows.columns import Columns

_UNLISTED = ""  # the label of values that are missing, or are not a level in the schema


class SplitBy(NamedTuple):
    """Up to two categorical columns. A study has a separate sum for each combination of their levels.

    Attributes:
        is_term: whether the levels are terms or outcomes of a model, and not groups with figures of their own.
        counts_unlisted: whether the rows whose value is missing, or not a level in the schema, form a cell too.
        number: a column of numbers or dates. Only the rows that have a value in it count.
        is_binding: False if the counts are only shown in a review, and never cause a study to be refused.
    """

    columns: tuple[str, ...]
    is_term: bool = False
    counts_unlisted: bool = True
    number: str | None = None
    is_binding: bool = True


def count_persons(parts: Iterable[Columns]) -> int:
    """Count the persons or, without a person column, the rows. No person may occur in two parts."""
    sizes = [_count_units(rows) for rows in parts if len(rows)]
    if not sizes:
        return 0
    return max(1, sum(sizes))  # rows belong to at least one person, even if none has an identifier


def _count_units(rows: Columns) -> int:
    """Count the persons by the study's person column, or else by the site's own. Without either, count the rows."""
    if rows.persons is not None:
        return len(np.unique(rows.persons))
    if rows.own_persons is None:
        return len(rows)
    # Person 0 marks the rows without an identifier. They may belong to an identified person, so they are not counted.
    return int(np.count_nonzero(np.unique(rows.own_persons)))


def list_numbers(columns: Mapping[str, Column]) -> list[str]:
    """Return the names of the numeric and date columns."""
    return [name for name, column in columns.items() if column.kind != "category"]


def list_cells(table: Table, rows: Columns | Iterable[Columns], splits: Iterable[SplitBy]) -> list[CountedRows]:
    """Return the cell of all rows, and then every cell of `splits` that is not empty, smallest first.

    Args:
        rows: all of a site's summed rows, or several parts of them. No person may occur in two parts.
    """
    all_rows = SplitBy(columns=())
    tallies = [_Tally(split) for split in (all_rows, *splits)]
    parts = [rows] if isinstance(rows, Columns) else rows
    unit = "row"
    for part in parts:
        if part.persons is not None or part.own_persons is not None:
            unit = "person"
        for tally in tallies:
            tally.add(part)

    cells: list[CountedRows] = []
    for tally in tallies:
        cells.extend(tally.list_cells(table, unit))
    if not cells:  # there are no rows
        return [CountedRows(name="", size=0, unit=unit)]
    overall, *subgroups = cells
    return [overall, *sorted(subgroups, key=lambda cell: cell.size)]


class _Tally:
    """Counts the persons in each cell of one `SplitBy`, over the parts of a table."""

    def __init__(self, split: SplitBy) -> None:
        self._split = split
        self._sizes = Counter[tuple[int, ...]]()
        self._has_missing_values = False

    def add(self, rows: Columns) -> None:
        split = self._split
        # Keep only the grouping columns, so that `take` does not copy the others.
        counted = replace(rows, values={name: rows.values[name] for name in split.columns})
        if split.number is not None:
            is_missing = np.isnan(rows.values[split.number])
            if is_missing.any():
                counted = counted.take(~is_missing)
                self._has_missing_values = True
        for cell in _group_by(counted, split.columns):
            level_indices = tuple(int(cell.values[name][0]) for name in split.columns)  # equal in all rows of the cell
            self._sizes[level_indices] += _count_units(cell)

    def list_cells(self, table: Table, unit: str) -> Iterator[CountedRows]:
        split = self._split
        if split.number is not None and not self._has_missing_values:
            return  # no value is missing, so the cells would duplicate the same split without `number`
        number_conditions = [] if split.number is None else [f"a value in {split.number}"]
        for level_indices, size in sorted(self._sizes.items()):
            labels = [_find_level(table, name, index) for name, index in zip(split.columns, level_indices, strict=True)]
            if _UNLISTED in labels and not split.counts_unlisted:
                continue
            level_conditions = map(_name_level, split.columns, labels, strict=False)
            name = " and ".join([*level_conditions, *number_conditions])
            # Rows belong to at least one person, even if none has an identifier.
            yield CountedRows(name, max(1, size), unit, split.is_term, split.is_binding)


def _group_by(rows: Columns, categories: Sequence[str]) -> Iterator[Columns]:
    """Yield the rows of each combination of levels that occurs."""
    if categories:
        first_category, *other_categories = categories
        levels = rows.values[first_category]
        for level in np.unique(levels):
            yield from _group_by(rows.take(levels == level), other_categories)
    elif len(rows):
        yield rows


def _find_level(table: Table, name: str, index: int) -> str:
    """Return the label of a column's level, or `_UNLISTED` for an index after the last level."""
    levels: tuple[str, ...] = getattr(table.columns[name], "levels", ())
    return levels[index] if index < len(levels) else _UNLISTED


def _name_level(column: str, level: str) -> str:
    if level != _UNLISTED:
        return f"{column} = {level!r}"
    return f"{column} missing or unlisted"
