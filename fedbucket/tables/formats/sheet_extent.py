"""Measure a sheet before it is read, and refuse one whose stray cells span a huge empty area.

The workbook library allocates the whole rectangle up to the last filled row and column, and aborts the process if it
cannot. So the XML is first streamed here. Whatever is malformed is left for that library to report.

The same pass finds a sheet's `SheetMarks`, which the library does not report.
"""

import posixpath
import re
import zipfile
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from string import ascii_uppercase
from typing import IO, NamedTuple
from xml.parsers import expat

from fedbucket.protocol.errors import LimitExceeded
from fedbucket.tables.formats.limits import MAX_BLANK_CELLS, MAX_COLUMNS, MAX_SHEET_CELLS

_MIN_FILLED_SHARE = 0.01  # a sheet with fewer filled cells is no table, so all its empty cells count as blank
_CELL_NAME = re.compile(r"([A-Za-z]{1,7})([0-9]{1,10})")
_CELL_TAG = re.compile(rb"c(?<=[<:]c)[\s>/]")
_USUAL_COLUMN = re.compile(rb'<c r="([A-Z]{1,3})[0-9]{1,7}"')
_USUAL_ROW = re.compile(rb'<c r="[A-Z]{1,3}([0-9]{1,7})"')
_FORMULA_OR_HIDDEN_ROW = re.compile(rb"""<(?:\w+:)?(?:f[\s>/]|row\s[^>]*hidden=["'](?:1|true))""")
# A formula that is one function of a range in one column, such as SUM(D2:D9), SUBTOTAL(109,D2:D9) or MAX([.D2:.D9]).
_AGGREGATE = re.compile(r"(?:of:)?=?[\w.]+\((?:\d+[,;])?\[?\.?\$?([A-Z]{1,3})\$?\d+:\.?\$?\1\$?\d+\]?\)")
_TRUE = ("1", "true")
_CHUNK_BYTES = 2**20
_MALFORMED = (expat.ExpatError, zipfile.BadZipFile, zlib.error, EOFError, LookupError, RuntimeError, ValueError)
_Attributes = dict[str, str]


class Area(NamedTuple):
    """A rectangle of cells. Rows and columns count from 0."""

    rows: range
    columns: range


@dataclass
class SheetMarks:
    """What a sheet's values do not show. Rows and columns count from 0.

    Attributes:
        formulas: the cells with a formula whose result is stored as a number, or not at all, as (row, column).
        aggregates: the cells whose formula covers several rows of their own column, as a total or an average does.
        is_uncalculated: whether the workbook asks to be calculated on opening, as one that a script has written does.
        unreadable_rows: the rows that the library cannot convert, because of a date that is far out of range.
    """

    hidden_rows: list[range] = field(default_factory=list)
    merged: list[Area] = field(default_factory=list)
    formulas: list[tuple[int, int]] = field(default_factory=list)
    aggregates: list[tuple[int, int]] = field(default_factory=list)
    is_uncalculated: bool = False
    unreadable_rows: list[int] = field(default_factory=list)


@dataclass
class _Extent:
    """The filled cells of a sheet. Rows and columns count from 1.

    Attributes:
        lowest, rightmost: a filled cell in the last row and in the last column, as (row, column).
    """

    sheet: str
    num_cells: int = 0
    num_rows: int = 0
    columns: set[int] = field(default_factory=set)
    lowest: tuple[int, int] = (0, 0)
    rightmost: tuple[int, int] = (0, 0)
    _previous_row: int = 0

    def add(self, row: int, column: int, height: int = 1) -> None:
        """Count `height` filled cells of a column, down to `row`."""
        self.num_cells += height
        self.columns.add(column)
        if row != self._previous_row:
            self.num_rows += height
            self._previous_row = row
        if row > self.lowest[0]:
            self.lowest = (row, column)
        if column > self.rightmost[1]:
            self.rightmost = (row, column)

    def check(self, path: Path) -> None:
        """Raise LimitExceeded, with the outermost cell, if the sheet spans too many cells."""
        height, _ = self.lowest
        _, width = self.rightmost
        area = height * width
        blank_cells = area - self.num_rows * len(self.columns)
        if self.num_cells < _MIN_FILLED_SHARE * area:
            blank_cells = area - self.num_cells
        if blank_cells > MAX_BLANK_CELLS:
            is_stray_below = height / self.num_rows > width / len(self.columns)
            cell = _name_cell(*(self.lowest if is_stray_below else self.rightmost))
            raise LimitExceeded(
                f"{path}: the cell {cell} of the sheet {self.sheet!r} lies far outside the table: expected at most "
                f"{MAX_BLANK_CELLS:,} blank cells in between, got {blank_cells:,}. Delete that cell and any like it"
            )
        if area > MAX_SHEET_CELLS or width > MAX_COLUMNS:
            raise LimitExceeded(
                f"{path}: the sheet {self.sheet!r} extends to {_name_cell(height, width)}: expected at most "
                f"{MAX_SHEET_CELLS:,} cells and {MAX_COLUMNS:,} columns. Export the table as CSV"
            )


class _ExcelScan:
    """Collects the extent of one sheet of an .xlsx file. A row or cell without a position follows the previous one."""

    def __init__(self, sheet: str) -> None:
        self.extent = _Extent(sheet)
        self.marks = SheetMarks()
        self._cell_type = ""
        self._is_in_data = True
        self._formula: list[str] | None = None  # the text of the formula that is being read
        self._shared_id = ""
        self._shared_aggregates: set[str] = set()  # only the first cell of a shared formula has its text
        self._row = 0
        self._column = 0

    def add_text(self, text: str) -> None:
        if self._formula is not None:
            self._formula.append(text)

    def _end_formula(self, formula: str) -> None:
        self._formula = None
        if _is_aggregate(formula, self._column) or self._shared_id in self._shared_aggregates:
            self.marks.aggregates.append((self._row - 1, self._column - 1))
            self._shared_aggregates.update(filter(None, [self._shared_id]))

    def visit(self, tag: str, attributes: _Attributes) -> None:
        if self._formula is not None:
            self._end_formula("".join(self._formula))
        if tag == "c":
            self._cell_type = attributes.get("t", "n")
            position = _CELL_NAME.fullmatch(attributes.get("r", ""))
            if position:
                self._column = _parse_column(position[1])
                self._row = int(position[2])
            else:
                self._column += 1
        elif tag in ("v", "is"):  # a value or an inline string; a cell that is only formatted has neither
            self.extent.add(self._row, self._column)
        elif tag == "f" and self._cell_type == "n" and self._is_in_data:
            self.marks.formulas.append((self._row - 1, self._column - 1))
            self._formula = []
            self._shared_id = attributes.get("si", "")
        elif tag == "row":
            self._row = int(attributes.get("r", self._row + 1))
            self._column = 0
            if attributes.get("hidden") in _TRUE:
                self.marks.hidden_rows.append(range(self._row - 1, self._row))
        elif tag == "extLst":  # its rules for validation and formatting have formulas too
            self._is_in_data = False


class _OpenDocumentScan:
    """Collects the extents of all sheets of an .ods file, whose rows and cells can be repeated."""

    def __init__(self) -> None:
        self.extents: list[_Extent] = []
        self.marks: dict[str, SheetMarks] = {}
        self._marks = SheetMarks()
        self._row = 0
        self._column = 0
        self._height = 1

    def visit(self, tag: str, attributes: _Attributes) -> None:
        if tag == "table":
            self.extents.append(_Extent(attributes.get("table:name", "")))
            self._marks = self.marks.setdefault(self.extents[-1].sheet, SheetMarks())
            self._row = 0
        elif tag == "table-row":
            self._height = max(1, int(attributes.get("table:number-rows-repeated", 1)))
            self._row += self._height
            self._column = 0
            if attributes.get("table:visibility", "visible") != "visible":
                self._marks.hidden_rows.append(range(self._row - self._height, self._row))
        elif tag in ("table-cell", "covered-table-cell") and self.extents:
            first_column = self._column + 1
            self._column += int(attributes.get("table:number-columns-repeated", 1))
            self._mark_merge(self._row - self._height, first_column - 1, attributes)
            if _is_aggregate(attributes.get("table:formula", ""), first_column):
                self._marks.aggregates.append((self._row - 1, first_column - 1))
            extent = self.extents[-1]
            if "office:value-type" in attributes:
                extent.add(self._row, self._column, self._height)
                repeats = range(first_column, min(self._column, MAX_COLUMNS))
                extent.columns.update(repeats)
                extent.num_cells += len(repeats) * self._height

    def _mark_merge(self, row: int, column: int, attributes: _Attributes) -> None:
        height = int(attributes.get("table:number-rows-spanned", 1))
        width = int(attributes.get("table:number-columns-spanned", 1))
        if height * width > 1:
            self._marks.merged.append(Area(range(row, row + height), range(column, column + width)))


def _is_aggregate(formula: str, column: int) -> bool:
    """Return whether a formula sums up a range of its own column, which is counted from 1."""
    function = _AGGREGATE.fullmatch(formula.strip())
    return function is not None and _parse_column(function[1]) == column


def check_open_document(path: Path, archive: zipfile.ZipFile) -> dict[str, SheetMarks]:
    """Check every sheet of an OpenDocument workbook, since opening it reads them all; raises LimitExceeded.

    Returns the marks by sheet, and none for another format.
    """
    scan = _OpenDocumentScan()
    _stream(archive, "content.xml", scan.visit)
    for extent in scan.extents:
        extent.check(path)
    return scan.marks


def check_excel_sheet(path: Path, sheet: str, *, with_marks: bool = False) -> SheetMarks:
    """Check one sheet of an .xlsx workbook; raises LimitExceeded. Other formats pass.

    Args:
        with_marks: whether the returned marks must list the formulas and hidden rows, which takes longer.
    """
    if not zipfile.is_zipfile(path):
        return SheetMarks()
    scan = _ExcelScan(sheet)
    with zipfile.ZipFile(path) as archive:
        member = _find_sheet_member(archive, sheet)
        with suppress(*_MALFORMED), archive.open(member) as file:
            if _is_plainly_compact(file, without_marks=with_marks):
                return SheetMarks()
        _stream(archive, member, scan.visit, scan.add_text if with_marks else None)
        scan.marks.is_uncalculated = _is_uncalculated(archive)
    scan.extent.check(path)
    return scan.marks


def check_loaded_sheet(path: Path, sheet: str, rows: Sequence[Sequence[object]]) -> None:
    """Check a sheet of a binary workbook, which has no XML to measure before it is loaded; raises LimitExceeded."""
    if sum(map(len, rows)) > MAX_BLANK_CELLS:
        _measure_rows(sheet, rows).check(path)


def _has_value(cells: Sequence[object]) -> bool:
    return cells.count("") < len(cells)


def _measure_rows(sheet: str, rows: Sequence[Sequence[object]]) -> _Extent:
    extent = _Extent(sheet)
    for row, cells in enumerate(rows, start=1):
        if not _has_value(cells):
            continue
        for column, cell in enumerate(cells, start=1):
            if cell != "":
                extent.add(row, column)
    return extent


def _is_plainly_compact(file: IO[bytes], *, without_marks: bool) -> bool:
    """Return whether a sheet in Excel's usual spelling is within the limits. This is far faster than parsing it.

    Args:
        without_marks: also require that the sheet has no formula and no hidden row.
    """
    height = 0
    num_values = 0
    letters: set[bytes] = set()
    rest = b""
    while chunk := file.read(_CHUNK_BYTES):
        text, tag_end, rest = (rest + chunk).rpartition(b">")
        text += tag_end
        columns = _USUAL_COLUMN.findall(text)
        if len(rest) > _CHUNK_BYTES or len(columns) != len(_CELL_TAG.findall(text)):
            return False
        if without_marks and _FORMULA_OR_HIDDEN_ROW.search(text):
            return False
        letters.update(columns)
        rows = map(int, set(_USUAL_ROW.findall(text)))
        height = max([height, *rows])
        num_values += text.count(b"<v>") + text.count(b"<is>")
    width = max((_parse_column(column.decode()) for column in letters), default=0)
    return 0 < height * width <= min(num_values + MAX_BLANK_CELLS, MAX_SHEET_CELLS)


def _find_sheet_member(archive: zipfile.ZipFile, sheet: str) -> str:
    """Return the name of the archive's member that holds a sheet; empty if there is none."""
    link_ids: list[str] = []
    targets = {}

    def visit(tag: str, attributes: _Attributes) -> None:
        if tag == "sheet" and attributes.get("name") == sheet:
            link_ids.extend(value for name, value in attributes.items() if name.endswith(":id"))
        elif tag == "Relationship":
            targets[attributes.get("Id")] = attributes.get("Target", "")

    _stream(archive, "xl/workbook.xml", visit)
    _stream(archive, "xl/_rels/workbook.xml.rels", visit)
    if not link_ids:
        return ""
    target = targets.get(link_ids[0], "").removeprefix("xl/")
    return posixpath.normpath(posixpath.join("/xl", target)).lstrip("/")


def _is_uncalculated(archive: zipfile.ZipFile) -> bool:
    requests = []

    def visit(tag: str, attributes: _Attributes) -> None:
        if tag == "calcPr":
            requests.append(attributes.get("fullCalcOnLoad") in _TRUE)

    _stream(archive, "xl/workbook.xml", visit)
    return any(requests)


def _stream(
    archive: zipfile.ZipFile,
    member: str,
    visit: Callable[[str, _Attributes], None],
    add_text: Callable[[str], None] | None = None,
) -> None:
    """Call `visit` with each element's name, without its prefix, and attributes, as far as the member is readable."""
    names = {name.lower().replace("\\", "/"): name for name in archive.namelist()}
    if member.lower() not in names:
        return
    parser = expat.ParserCreate()
    parser.StartElementHandler = lambda tag, attributes: visit(tag.rpartition(":")[2], attributes)
    parser.CharacterDataHandler = add_text
    with suppress(*_MALFORMED), archive.open(names[member.lower()]) as file:
        parser.ParseFile(file)


@lru_cache(maxsize=MAX_COLUMNS)
def _parse_column(letters: str) -> int:
    column = 0
    for letter in letters.upper():
        column = column * len(ascii_uppercase) + ascii_uppercase.index(letter) + 1
    return column


def _name_cell(row: int, column: int) -> str:
    return f"{name_column(column)}{row}"


def name_column(column: int) -> str:
    """Return a spreadsheet's letters for a column, counted from 1."""
    letters = ""
    while column:
        column, index = divmod(column - 1, len(ascii_uppercase))
        letters = ascii_uppercase[index] + letters
    return letters
