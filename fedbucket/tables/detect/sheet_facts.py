"""Inspect one sheet: its header, and what its values alone do not show. This never runs in a round."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Any, Literal, NamedTuple

import numpy as np

from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.detect.header_search import SEARCHED_LINES, describe_split_header, find_sheet_title
from fedbucket.tables.detect.totals import Row
from fedbucket.tables.formats.line_kinds import LineRules
from fedbucket.tables.formats.raw import Line, typed_text
from fedbucket.tables.formats.sheet_extent import name_column
from fedbucket.tables.formats.sources import tidy_names
from fedbucket.tables.formats.workbooks import Sheet, Workbook, find_header_row, read_headings

Cause = Literal["merged", "formula", "overflow"]


class LostCells(NamedTuple):
    """The cells of one column that show a value in a spreadsheet, but hold none.

    Attributes:
        position: the column's index in the header.
        example: the first such cell, as in "B3".
    """

    cause: Cause
    position: int
    cells: int
    example: str


@dataclass(frozen=True)
class SheetFacts:
    """What was found in a sheet. Only `name`, `title_lines` and `header` may decide a refusal that others see.

    Attributes:
        header: the column names; empty for an empty sheet.
        split_header: the result of `describe_split_header`.
        hidden_rows: how many rows of the table are hidden, for example by a filter.
        unheaded: the positions, counted from 1, of the columns that have a value but lie beyond the last heading.
        summaries: the rows whose formulas sum up other rows.
    """

    name: str
    title_lines: int = 0
    header: Sequence[str] = ()
    split_header: str | None = None
    hidden_rows: int = 0
    unheaded: frozenset[int] = frozenset()
    lost: Sequence[LostCells] = field(default_factory=list)
    summaries: Sequence[Row] = ()


def inspect_sheet(book: Workbook, name: str, declared: FileFormat) -> SheetFacts:
    """Load a sheet, and return its facts; raises TaskError."""
    sheet = book.load(name, with_marks=True)
    top_rows = [list(map(typed_text, row)) for row in sheet.rows[: declared.title_lines + SEARCHED_LINES]]
    title_lines = declared.title_lines
    if "title_lines" not in declared.model_fields_set:
        title_lines = find_sheet_title(top_rows)
    header_index = find_header_row(sheet.rows, title_lines)
    if header_index is None:
        return SheetFacts(name)
    body = _Body(sheet, header_index, declared)
    return SheetFacts(
        name,
        title_lines,
        tidy_names(body.headings),
        describe_split_header(top_rows, title_lines),
        body.count_hidden_rows(),
        body.find_unheaded_columns(),
        [
            *_group("merged", body.list_covered_cells()),
            *_group("formula", body.list_uncalculated_cells()),
            *_group("overflow", body.list_unreadable_cells()),
        ],
        list(body.list_summaries()),
    )


class _Body:
    """The part of a sheet below its header. Rows and columns count from 0, and a cell is a pair of them."""

    def __init__(self, sheet: Sheet, header_index: int, declared: FileFormat) -> None:
        self._rows = sheet.rows
        self._marks = sheet.marks
        self._first_row = header_index + 1
        self.headings = read_headings(sheet.rows[header_index])
        self._rules = LineRules(self.headings, declared, skip_empty=True)

    def count_hidden_rows(self) -> int:
        return sum(len(self._select_rows(hidden)) for hidden in self._marks.hidden_rows)

    def find_unheaded_columns(self) -> frozenset[int]:
        width = len(self.headings)
        positions: set[int] = set()
        for row in self._rows[self._first_row :]:
            beside = enumerate(row[width:], start=width + 1)
            positions.update(position for position, cell in beside if typed_text(cell).strip())
        return frozenset(positions)

    def list_covered_cells(self) -> Iterator[tuple[int, int]]:
        """Yield the empty cells that a merged cell covers. A note that is merged across the table covers no row."""
        for area in self._marks.merged:
            if area.rows.start < self._first_row or self._read(area.rows.start, area.columns.start) == "":
                continue
            columns = [column for column in area.columns[: len(self.headings)] if self._has_heading(column)]
            for row in self._select_rows(area.rows):
                cells = self._rows[row]
                if any(cell != "" for column, cell in enumerate(cells) if column not in area.columns):
                    yield from ((row, column) for column in columns if cells[column] == "")

    def list_uncalculated_cells(self) -> Iterator[tuple[int, int]]:
        """Yield the formulas without a result. Some programs store 0 instead, and ask for a calculation on opening."""
        results = {cell: self._read(*cell) for cell in self._marks.formulas}
        has_only_stand_ins = self._marks.is_uncalculated and not any(results.values())
        for (row, column), result in results.items():
            is_skipped = row < len(self._rows) and self._rules.classify(self._rows[row]) == "labelled"
            is_in_table = row >= self._first_row and self._has_heading(column) and not is_skipped
            if is_in_table and (result == "" or has_only_stand_ins):
                yield row, column

    def list_summaries(self) -> Iterator[Row]:
        """Yield the rows in which most numbers are formulas over their own column. A record may impute one mean."""
        formulas = Counter(row for row, _ in self._marks.aggregates)
        for row, count in formulas.items():
            if not self._select_rows(range(row, row + 1)):
                continue
            numbers = [cell for cell in self._rows[row] if isinstance(cell, int | float)]
            if 2 * count > len(numbers) > 0:
                yield Row(self._read_line(row), self._read_line(row - 1), np.array(numbers, np.float64))

    def _read_line(self, row: int) -> Line:
        return Line(row + 1, list(map(typed_text, self._rows[row])))

    def list_unreadable_cells(self) -> Iterator[tuple[int, int]]:
        """Yield all cells of the rows that could not be converted."""
        return product(self._marks.unreadable_rows, range(len(self.headings)))

    def _select_rows(self, rows: range) -> list[int]:
        """Return those of some rows that are read."""
        in_body = range(max(rows.start, self._first_row), min(rows.stop, len(self._rows)))
        return [row for row in in_body if self._rules.classify(self._rows[row]) is None]

    def _has_heading(self, column: int) -> bool:
        return 0 <= column < len(self.headings) and bool(self.headings[column].strip())

    def _read(self, row: int, column: int) -> Any:
        is_loaded = 0 <= row < len(self._rows) and 0 <= column < len(self._rows[row])
        return self._rows[row][column] if is_loaded else ""


def _group(cause: Cause, cells: Iterable[tuple[int, int]]) -> Iterator[LostCells]:
    rows_by_column: dict[int, list[int]] = {}
    for row, column in cells:
        rows_by_column.setdefault(column, []).append(row)
    for column, rows in sorted(rows_by_column.items()):
        yield LostCells(cause, column, len(rows), example=f"{name_column(column + 1)}{min(rows) + 1}")
