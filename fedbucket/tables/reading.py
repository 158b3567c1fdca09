"""A table file as text, block by block: CSV with any usual separator and encoding, or Parquet by row groups.

What a cell says hangs on the cell, the header and the agreed schema, never on another row: under unit "example" a row
must not change how others are read. So the header alone decides on the separator, and each cell on its own encoding.
"""

import codecs
import csv
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple, TextIO

from fedbucket.exchange.errors import TaskError
from fedbucket.exchange.visible import visible
from fedbucket.tables.progress import track_reading

Cells = Iterable[str]
Block = Mapping[str, Sequence[str]]
"""Some rows: by column, the text of their cells."""

_ROWS = 50_000  # of a block: much memory for each row is needed for a moment only
_CACHED_ROWS = 1024  # of a block to train on: its cells stay in the CPU cache while each column is parsed
_SEPARATORS = ",;\t|"
_MARKS = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}
_OTHERS = {b"PK\x03\x04": "an Excel file or a zip", b"\xd0\xcf\x11\xe0": "an old Excel file", b"\x1f\x8b": "compressed"}
_NUMBER = re.compile(r"\s*[-+]?[\d.,]*\d[\d.,]*(?:[eE][-+]?\d+)?\s*")
_DECIMAL_COMMA = re.compile(r"\s*[-+]?(\d+|\d{1,3}(\.\d{3})+),\d+\s*")
_REPORTED_LINES = 10_000
_SHOWN = 5  # columns in an error


class _Opened(NamedTuple):
    names: list[str]
    rows: Iterator[Cells]
    has_decimal_commas: bool = False


def _as_western(error: UnicodeError) -> tuple[str, int]:
    """Read bytes that are no UTF-8 as Windows-1252, or as Latin-1 what that lacks; all others stay as they are."""
    assert isinstance(error, UnicodeDecodeError)
    found = error.object[error.start : error.end]
    return "".join(byte.decode("cp1252", "ignore") or byte.decode("latin-1") for byte in _each(found)), error.end


def _each(data: bytes) -> Iterator[bytes]:
    return (data[place : place + 1] for place in range(len(data)))


WESTERN = "fedbucket.western"
codecs.register_error(WESTERN, _as_western)


def columns_of(path: Path) -> list[str]:
    """Return the names of a table's columns; raises TaskError if the file is no table."""
    return list(_open(path)[0])


def blocks(path: Path, wanted: Sequence[str] | None = None) -> Iterator[Block]:
    """Yield a table's rows, some at a time.

    Args:
        wanted: the columns to read, all of them if None.

    Raises:
        TaskError: the file is no table, lacks a column, or has a row with more or fewer cells than names.
    """
    return (block for block, _ in _blocks(path, _open(path, wanted), _CACHED_ROWS, wanted))


def blocks_to_score(path: Path, wanted: Sequence[str], kept: Sequence[str] = ()) -> Iterator[tuple[Block, Block]]:
    """Yield every row of a table, some at a time: the `wanted` columns, and the `kept` ones exactly as written.

    Unlike in `blocks`, a row counts even if all its cells are empty, and a table may have a single column. There, a
    blank line is an empty cell, except at the end of the file.

    Raises:
        TaskError: as in `blocks`.
    """
    return _blocks(path, _open(path, list(dict.fromkeys([*wanted, *kept])), every_row=True), _ROWS, wanted, kept)


def _blocks(
    path: Path, table: _Opened, size: int, wanted: Sequence[str] | None, kept: Sequence[str] = ()
) -> Iterator[tuple[Block, Block]]:
    names, rows, has_decimal_commas = table
    places = {name: place for place, name in enumerate(names)}
    wanted = names if wanted is None else wanted
    if missing := [name for name in dict.fromkeys([*wanted, *kept]) if name not in places]:
        raise TaskError(f"{path}: {describe_missing(missing, names)}")
    while block := list(islice(rows, size)):
        columns = list(zip(*block, strict=True))
        read = {name: columns[places[name]] for name in wanted}
        if has_decimal_commas:
            read = {name: tuple(map(_with_point, cells)) for name, cells in read.items()}
        yield read, {name: columns[places[name]] for name in kept}


def unnamed(place: int) -> str:
    """Return what a column without a name is called; the first one has place 1."""
    return f"column {place}"


def describe_missing(missing: Sequence[str], names: Sequence[str]) -> str:
    """Return the message for agreed columns that a header lacks."""

    def shown(some: Sequence[str]) -> str:
        more = f" and {len(some) - _SHOWN} more" if len(some) > _SHOWN else ""
        return ", ".join(visible(repr(name)) for name in some[:_SHOWN]) + more

    return f"expected the agreed columns, and {shown(missing)} missing; the file has {shown(names)}"


def _open(path: Path, wanted: Sequence[str] | None = None, every_row: bool = False) -> _Opened:
    """Return the names of the columns, and the rows below them, whose cells are needed in the `wanted` columns."""
    try:
        with path.open("rb") as file:
            head = file.read(4096)
    except OSError as error:
        raise TaskError(f"{path}: expected a CSV or Parquet file: {error.strerror or error}") from error
    if head.startswith(b"PAR1"):
        from fedbucket.tables.parquet import open_parquet  # here and not above: few tables need its library

        return _Opened(*open_parquet(path, wanted))
    encoding = next((name for mark, name in _MARKS.items() if head.startswith(mark)), "utf-8")
    other = next((name for mark, name in _OTHERS.items() if head.startswith(mark)), None)
    if head.lstrip().startswith((b"{", b"[")):
        other = "JSON"
    if other or (b"\0" in head and encoding != "utf-16"):
        raise TaskError(f"{path}: expected a CSV or Parquet file, got {other or 'binary data'}: save it as CSV")
    return _open_text(path, encoding, every_row)


def _open_text(path: Path, encoding: str, every_row: bool) -> _Opened:
    headers = {separator: _header(path, encoding, separator) for separator in _SEPARATORS}
    separator = max(_SEPARATORS, key=lambda each: len(headers[each]))
    names = [name.strip() or unnamed(place) for place, name in enumerate(headers[separator], start=1)]
    if len(names) < (1 if every_row else 2):
        raise TaskError(
            f"{path}: expected a table: names in the first line, with one of , ; | or a tab between them, got "
            + (visible(repr(names[0][:80])) if names else "an empty file")
        )
    if all(_NUMBER.fullmatch(name) for name in names):
        raise TaskError(f"{path}: expected the names of the columns in the first line, got numbers: add such a line")
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise TaskError(f"{path}: expected every name once in the first line, got {visible(repr(twice[0]))} twice")
    if len(names) == 1:
        separator = "\t"  # so that a comma stays in its cell
    rows = _records(path, encoding, separator, every_row, path.stat().st_size)
    next(rows)
    if every_row:
        rows = _with_empty_rows(rows, len(names))
    return _Opened(names, (_row(path, line, cells, len(names)) for line, cells in rows), separator == ";")


def _with_empty_rows(rows: Iterator[tuple[int, list[str]]], width: int) -> Iterator[tuple[int, list[str]]]:
    """Yield the rows, with empty ones at full width. A blank line is a row only in a table of one column."""
    blank_lines = 0
    for line, cells in rows:
        if not cells:
            blank_lines += width == 1
            continue
        yield from ((blank, [""]) for blank in range(line - blank_lines, line))
        blank_lines = 0
        yield line, cells if any(cells) else [""] * width


def _with_point(cell: str) -> str:
    """Return 1.234,5 as 1234.5: semicolons part the columns where commas are decimal points."""
    if "," not in cell or not _DECIMAL_COMMA.fullmatch(cell):
        return cell
    return cell.replace(".", "").replace(",", ".")


def _header(path: Path, encoding: str, separator: str) -> list[str]:
    with suppress(TaskError):  # quotation marks end where another separator stands
        for _, cells in _records(path, encoding, separator):
            return cells
    return []


def _records(
    path: Path, encoding: str, separator: str, every_row: bool = False, size: int = 0
) -> Iterator[tuple[int, list[str]]]:
    """Yield each row with the number of its line: those that are not empty, and with `every_row` all after the first.

    A row is one line. A cell that went on in the next one could take any number of other rows into it.

    Args:
        size: of the file, to report progress; 0 reports none.
    """
    with path.open(encoding=encoding, errors=WESTERN, newline="") as file, track_reading(path, size) as advance:
        rows, line = csv.reader(_without_nul(file), delimiter=separator, strict=True), 0
        takes_empty = False
        while True:
            line += 1
            if size and line % _REPORTED_LINES == 0:
                advance(os.lseek(file.fileno(), 0, os.SEEK_CUR) / size)
            try:
                cells = next(rows, None)
            except (csv.Error, UnicodeError) as error:
                if rows.line_num > line or "end of data" in str(error):
                    raise _not_closed(path, line) from error
                raise TaskError(f"{path}, line {line}: expected a row of a CSV file: {error}") from error
            if cells is None:
                return
            if rows.line_num > line:
                raise _not_closed(path, line)
            says_separator = line == 1 and re.fullmatch("sep=.?", cells[0] if cells else "")  # what Excel heeds
            if (takes_empty or any(cells)) and not says_separator:
                takes_empty = every_row
                yield line, cells


def _not_closed(path: Path, line: int) -> TaskError:
    return TaskError(
        f"{path}, line {line}: a quotation mark is opened and not closed in this line; expected a row on one line: "
        "take line breaks out of cells, or save the table as Parquet"
    )


def _without_nul(file: TextIO) -> Iterator[str]:
    return (line.replace("\0", "") for line in file)


def _row(path: Path, line: int, cells: list[str], width: int) -> list[str]:
    """Return the cells of a row, without empty ones beyond the last name; raises TaskError for too few or too many."""
    if len(cells) == width:
        return cells
    if len(cells) < width or any(cells[width:]):
        raise TaskError(
            f"{path}, line {line}: expected {width} cells, as many as names in the first line, got {len(cells)}"
        )
    return cells[:width]
