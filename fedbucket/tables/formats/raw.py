"""A file's cells before they are parsed: the interface between the file formats and `rows/parsing.py`.

A *typed* file, such as Parquet or a workbook, stores numbers and dates as such, and not as text.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from datetime import date, timedelta
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol import shell
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.formats.limits import MAX_CELL
from fedbucket.tables.formats.progress import Advance

Indices = NDArray[np.intp]
BLOCK_ROWS = 50_000


class RawColumn:
    """Consecutive cells of a column. A subclass may be faster, but must give each cell the same value.

    Attributes:
        is_category: whether a typed file marks the column as categorical. It is used only to propose a study's schema.
        level_order: the order in which such a file lists the column's values, also only for proposals.
        labels: the value labels of an SPSS or Stata column.
        has_fillers: whether some of its codes are read as such, because their labels only fill a scale.
    """

    is_category = False
    level_order: Sequence[str] = ()
    labels: Sequence[str] = ()
    has_fillers = False

    def __init__(self, cells: Any) -> None:
        self._cells = cells

    def __len__(self) -> int:
        return len(self._cells)

    def texts(self) -> Sequence[str]:
        """Return the cells as written."""
        cells: Sequence[str] = self._cells
        return cells

    def take(self, rows: Indices) -> "RawColumn":
        """Return some of the cells."""
        return RawColumn([self._cells[row] for row in rows.tolist()])

    def distinct(self) -> tuple[list[str], Indices]:
        """Return the distinct texts, and each cell's index among them. A text longer than `MAX_CELL` becomes ""."""
        indices = {text: index for index, text in enumerate(dict.fromkeys(self._cells))}
        cell_indices = np.fromiter(map(indices.__getitem__, self._cells), np.intp, len(self))
        texts = [text if len(text) <= MAX_CELL else "" for text in indices]
        return texts, cell_indices

    def list_label_codes(self) -> list[str | None]:
        """Return the code behind each text of `distinct` that is a value label; empty for a column without labels."""
        return []

    def plain_numbers(self, thousands: str) -> tuple[NDArray[np.float64], Indices]:
        """Convert the cells that need no special parsing. This base class converts none.

        Args:
            thousands: the mark that groups digits, from `thousands_mark`.

        Returns:
            The numbers, with NaN for all other cells, and the indices of the rows that still need parsing.
        """
        return np.full(len(self), np.nan), np.arange(len(self))

    def is_in(self, texts: Set[str]) -> NDArray[np.bool_]:
        """Return which cells are written exactly as one of `texts`."""
        return np.fromiter(map(texts.__contains__, self._cells), np.bool_, len(self))

    def has_empty(self) -> bool:
        """Return whether a cell is empty."""
        return "" in self._cells

    def without_times(self) -> "RawColumn":
        """Return the cells without their times of day, if that is cheap, so that fewer distinct texts need parsing."""
        return self

    def durations(self) -> NDArray[np.float64] | None:
        """Return each typed duration in days, and NaN for any other cell; None if there is no duration."""
        return None


class TypedCells(RawColumn):
    """Cells that a library has read as Python values. They become text only if that is asked for."""

    def __init__(self, values: Sequence[Any]) -> None:
        self._values = values

    @cached_property
    def _cells(self) -> list[str]:
        if not self._is_plain:
            return list(map(typed_text, self._values))
        texts = {value: typed_text(value) for value in set(self._values)}
        return [texts[value] if value else typed_text(value) for value in self._values]  # 0 and −0 are one key

    @cached_property
    def _is_plain(self) -> bool:
        return set(map(type, self._values)) <= {float, str}

    def __len__(self) -> int:
        return len(self._values)

    def take(self, rows: Indices) -> RawColumn:
        return RawColumn(TypedCells([self._values[row] for row in rows.tolist()]).texts())

    def plain_numbers(self, thousands: str) -> tuple[NDArray[np.float64], Indices]:
        numbers = np.array([value if type(value) is float else np.nan for value in self._values], np.float64)
        is_plain = np.isfinite(numbers)
        return np.where(is_plain, numbers, np.nan), np.flatnonzero(~is_plain)

    def durations(self) -> NDArray[np.float64] | None:
        if self._is_plain:
            return None
        days = np.array([count_days(value) for value in self._values], np.float64)
        return None if np.isnan(days).all() else days


def count_days(value: Any) -> float:
    """Return a duration of Python, pandas or NumPy in days; NaN for any other value."""
    if isinstance(value, np.timedelta64):
        return float(value / np.timedelta64(1, "D"))
    if isinstance(value, timedelta):
        return value / timedelta(days=1)
    return np.nan


class Skipped(NamedTuple):
    """A malformed line that was left out: its number, and how many cells it has (0 if its quotes do not match)."""

    line: int
    cells: int


class Line(NamedTuple):
    """All cells of one row, with its line in a text file or its row in a sheet, counted from 1."""

    number: int
    cells: Sequence[str]

    @property
    def filled(self) -> list[str]:
        """The cells that hold more than white space."""
        return [cell.strip() for cell in self.cells if cell.strip()]


@dataclass(frozen=True)
class RawTable:
    """An open file.

    Attributes:
        names: the header.
        read: yields blocks of the columns at the given positions, and reports the share of the file it has read.
        separator: the character between the cells of a text file; empty for other formats.
        skipped: the malformed lines that `read` has left out.
        other_lines: how many lines `read` has left out because they are no rows, by their `LineKind`.
        find_line: returns a whole row of the block that `read` has yielded last, given its index in that block. It
            is None for a format that stores columns instead of lines.
    """

    names: list[str]
    read: Callable[[Sequence[int], Advance], Iterator[list[RawColumn]]]
    separator: str = ""
    skipped: list[Skipped] = field(default_factory=list)
    other_lines: Counter[str] = field(default_factory=Counter)
    find_line: Callable[[int], Line] | None = None


def require_library(path: Path, library: str, extra: str) -> None:
    """Raise TaskError unless the library that reads a file is installed."""
    if find_spec(library) is None:
        raise TaskError(f"{path}: {library} is missing: {shell.pip_install(extra)}")


def thousands_mark(declared: FileFormat, name: str, separator: str = "") -> str:
    """Return the mark that groups digits in a column. Files with semicolons have none unless it is declared."""
    thousands_by_decimal = {".": ",", ",": "."}
    column_decimal = declared.column(name).decimal
    if column_decimal:  # overrides the marks that are declared for the whole file
        return thousands_by_decimal[column_decimal]
    if declared.thousands is not None:
        return declared.thousands
    if declared.decimal:
        return thousands_by_decimal[declared.decimal]
    return "" if separator == ";" else ","  # in a file with semicolons, a comma is often the decimal mark


def typed_text(value: Any) -> str:
    """Return a typed value as text that parses the same, whatever decimal mark or date format the site declares."""
    if type(value) is str:
        return value
    if value is None or value != value:  # NaN and NaT differ from themselves
        return ""
    if isinstance(value, float):
        text = repr(float(value)).removesuffix(".0")
        _, _, decimals = text.partition(".")
        has_three_decimals = len(decimals) == 3 and "e" not in text
        if has_three_decimals:  # with "." as the thousands mark, 1.234 would be read as 1234, but 1.2340 would not
            return f"{text}0"
        return text
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return str(value)
