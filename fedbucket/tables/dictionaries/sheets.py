"""Find a dictionary's table in a delimited text file or a workbook: its header, and its rows by heading."""

import csv
import io
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.formats import workbooks
from fedbucket.tables.formats.delimited import open_text
from fedbucket.tables.formats.normalising import fold_text
from fedbucket.tables.formats.raw import typed_text
from fedbucket.tables.formats.sources import detect_kind

_SEPARATORS = ",;\t|"
_MAX_TITLE_LINES = 20
_LONGEST_CELL = 2**24  # characters; REDCap lists all choices of a field in one cell
_MARKDOWN_RULE = re.compile(r"[\s:-]*|```\w*")
_MARKED = re.compile(r"(`|\*\*)(?P<text>[^`*]+)\1")

Line = tuple[int, list[str]]
"""The number of a row's first line, and its cells."""
Headings = Mapping[str, Sequence[str]]
"""For each role of a dictionary's column, such as "name", the headings that it may have, the most specific first."""


@dataclass(frozen=True)
class Row:
    """One row below the header. `surplus` has the filled cells that lie beyond the header's last heading."""

    line: int
    cells: Mapping[str, str]
    surplus: tuple[str, ...] = ()

    def __getitem__(self, role: str) -> str:
        return self.cells.get(role, "")


@dataclass(frozen=True)
class Sheet:
    """A dictionary's table. `separator` is empty for a workbook. `unread` has the headings without a role."""

    roles: frozenset[str]
    rows: Sequence[Row]
    separator: str = ""
    unread: tuple[str, ...] = ()


@contextmanager
def _allow_long_cells() -> Iterator[None]:
    """Raise the csv module's limit for a while. It holds for the whole process, and tables of data keep theirs."""
    earlier_limit = csv.field_size_limit(_LONGEST_CELL)
    try:
        yield
    finally:
        csv.field_size_limit(earlier_limit)


@_allow_long_cells()
def find_sheet(path: Path, headings: Headings, required: Sequence[set[str]]) -> Sheet | None:
    """Return the table whose header has all roles of one of the `required` sets; None if the file has no such header.

    Raises:
        TaskError: the file cannot be read, or a quotation mark is not closed.
    """
    for separator, lines in _list_readings(path):
        for _ in range(_MAX_TITLE_LINES + 1):
            _, header = next(lines, (0, []))
            positions = _locate_roles(header, headings)
            if any(roles <= positions.keys() for roles in required):
                rows = list(_read_rows(lines, header, positions))
                others = [heading.strip() for index, heading in enumerate(header) if index not in positions.values()]
                return Sheet(frozenset(positions), rows, separator, unread=tuple(filter(None, others)))
    return None


def heading_key(heading: str) -> str:
    """Return a heading in lower case, with single spaces in place of its punctuation."""
    return " ".join(re.findall(r"[^\W_]+", fold_text(heading)))


def _list_readings(path: Path) -> Iterator[tuple[str, Iterator[Line]]]:
    """Yield each way to read the file: a workbook's sheets, or a text with each separator."""
    kind = detect_kind(path)
    if kind == "workbook":
        for name in workbooks.list_sheets(path):
            rows = workbooks.read_sheet(path, name)
            yield "", ((number, [typed_text(cell) for cell in row]) for number, row in enumerate(rows, start=1))
    elif kind == "text":
        with open_text(path, encoding=None) as file:
            text = file.read().replace("\0", "")
        for separator in _SEPARATORS:
            yield separator, _split_lines(path, text, separator)


def _split_lines(path: Path, text: str, separator: str) -> Iterator[Line]:
    end_marker = "end of the dictionary"  # a cell whose quotation mark is never closed swallows it
    reader = csv.reader(io.StringIO(f"{text}\n{end_marker}"), delimiter=separator, skipinitialspace=True)
    line = 1
    try:
        for cells in reader:
            if cells == [end_marker]:
                return
            if cells and cells[-1].endswith(end_marker):
                raise TaskError(f"{path}, line {line}: expected a closing quotation mark: add it")
            yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise TaskError(f"{path}, line {line}: expected a row of a table: {error}") from error


def _locate_roles(header: Sequence[str], headings: Headings) -> dict[str, int]:
    keys = [heading_key(heading) for heading in header]
    without_remarks = [heading_key(heading.partition("(")[0]) for heading in header]  # as in "Units (if any)"
    positions: dict[str, int] = {}
    for candidates in (keys, without_remarks):
        for role, spellings in headings.items():
            matches = (candidates.index(spelling) for spelling in spellings if spelling in candidates)
            position = next((position for position in matches if position not in positions.values()), None)
            if position is not None:
                positions.setdefault(role, position)
    return positions


def _read_rows(lines: Iterator[Line], header: Sequence[str], positions: Mapping[str, int]) -> Iterator[Row]:
    width = 1 + max(position for position, heading in enumerate(header) if heading.strip())
    for line, cells in lines:
        is_empty = all(_MARKDOWN_RULE.fullmatch(cell) for cell in cells)
        if is_empty or cells == header:
            continue
        by_role = {role: _unmark(cells[position]) for role, position in positions.items() if position < len(cells)}
        yield Row(line, by_role, surplus=tuple(cell for cell in cells[width:] if cell.strip()))


def _unmark(cell: str) -> str:
    """Return a cell without Markdown's marks for code or bold text around it."""
    match = _MARKED.fullmatch(cell.strip())
    return match["text"] if match else cell.strip()
