"""Load the columns of an SPSS, Stata or SAS file, so that an odd cell affects no other.

pyreadstat gives up on a whole file at one badly encoded text, or at one date beyond the year 9999. Such a file is
loaded again without that conversion, which is then made cell by cell.
"""

import codecs
import math
import mmap
import re
import struct
from collections.abc import Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyreadstat

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.formats.date_formats import Unit, find_date_unit

_BYTES = "ISO-8859-1"  # maps each byte to one character
_UNICODE_STATA = (b"<release>118", b"<release>119", b"<release>12")  # earlier formats are read as Windows-1252
_STATA_HEAD_BYTES = 64
# An SPSS file's record of type 7 and subtype 3 has eight integers, of which the last is the code page.
_SPSS_CODE_PAGE = re.compile(re.escape(struct.pack("<4i", 7, 3, 4, 8)) + rb".{28}(.{4})", re.DOTALL)
_SPSS_ENCODINGS = {2: "cp1252", 3: "cp1252", 20127: "ascii", 28591: "latin-1", 28605: "iso8859-15"}
_SPSS_EPOCH = datetime(1582, 10, 14)
_EPOCH = datetime(1960, 1, 1)  # of Stata and SAS
_PERIODS_PER_YEAR = {"week": 52, "month": 12, "quarter": 4, "half-year": 2}  # as Stata counts them
_INVALID_DATE = "invalid date"
_READ_ERRORS = (pyreadstat.ReadstatError, pyreadstat.PyreadstatError, UnicodeError)
_DATE_ERRORS = (OverflowError, ValueError)


class Loaded(NamedTuple):
    """Some columns by name: their cells, and the value label of each code."""

    values: dict[str, list[Any]]
    labels: dict[str, dict[Any, str]]


class StatisticalFile:
    """An open file. Its constructor and methods raise TaskError if it is damaged.

    Args:
        kind: the format's name in pyreadstat's `read_*` functions.
        encoding: the declared one; None for the file's own.

    Attributes:
        float32_names: the columns of Stata's type `float`. Their cells are loaded widened: see `shorten_float32`.
    """

    def __init__(self, path: Path, kind: str, encoding: str | None) -> None:
        self._path = path
        self._kind = kind
        self._declared_encoding = encoding
        self._encoding = encoding or self._find_stata_encoding()
        try:
            _, header = self._call(encoding=encoding, metadataonly=True)
            self.names: list[str] = list(header.column_names)
            self._encoding = self._encoding or header.file_encoding or "utf-8"
        except _READ_ERRORS as error:  # a value label, which is often a cell's text, may be badly encoded
            self._encoding = self._encoding or self._find_spss_encoding()
            header = self._read_byte_header(error)
            self.names = [self._decode(name) for name in header.column_names]
        stored_types = [header.readstat_variable_types[name] for name in header.column_names]
        self.float32_names = {name for name, stored in zip(self.names, stored_types, strict=True) if stored == "float"}
        display_formats = [header.original_variable_types[name] for name in header.column_names]
        self._display_formats = dict(zip(self.names, display_formats, strict=True))

    def load(self, names: Sequence[str]) -> Loaded:
        """Return some columns. A date that the calendar lacks becomes a text that is no date."""
        with suppress(*_DATE_ERRORS):
            return self._load(names)
        if len(names) == 1:
            return self._load_with_invalid_dates(names[0])
        middle = len(names) // 2
        first = self.load(names[:middle])
        second = self.load(names[middle:])
        return Loaded(first.values | second.values, first.labels | second.labels)

    def load_stored(self, names: Sequence[str]) -> Loaded:
        """Return some columns, with their dates as the numbers that the file stores."""
        return self._load(names, disable_datetime_conversion=True)

    def convert_dates(self, name: str, cells: list[Any]) -> list[Any]:
        """Return a loaded column with the dates that pyreadstat has left as numbers, because it lacks their format.

        Its argument `extra_date_formats` would change how the whole process reads every later file.
        """
        unit = find_date_unit(self._kind, self._display_formats[name])
        if unit is None:
            return cells
        return [self._convert_number(cell, unit) if _is_stored_date(cell) else cell for cell in cells]

    def _convert_number(self, number: float, unit: Unit) -> date | str:
        try:
            if unit in _PERIODS_PER_YEAR:
                return _start_period(int(number), unit)
            moment = self._count_from_epoch(number, is_day=unit == "day")
        except _DATE_ERRORS:
            return _INVALID_DATE
        return moment.date() if unit == "day" else moment

    def _call(self, **options: Any) -> Any:
        reader = getattr(pyreadstat, f"read_{self._kind}")
        return reader(str(self._path), output_format="dict", **options)

    def _load(self, names: Sequence[str], **options: Any) -> Loaded:
        try:
            values, metadata = self._call(encoding=self._declared_encoding, usecols=list(names), **options)
        except _READ_ERRORS as error:
            return self._load_with_invalid_texts(names, error, **options)
        return Loaded(values, metadata.variable_value_labels)

    def _load_with_invalid_texts(self, names: Sequence[str], error: Exception, **options: Any) -> Loaded:
        byte_names = dict(zip(self.names, self._read_byte_header(error).column_names, strict=True))
        try:
            values, metadata = self._call(encoding=_BYTES, usecols=[byte_names[name] for name in names], **options)
        except _READ_ERRORS:
            raise self._describe_damage(error) from error
        loaded = Loaded({}, {})
        for name in names:
            labels = metadata.variable_value_labels.get(byte_names[name], {})
            loaded.values[name] = [self._decode(cell) for cell in values[byte_names[name]]]
            loaded.labels[name] = {self._decode(code): self._decode(label) for code, label in labels.items()}
        return loaded

    def _read_byte_header(self, error: Exception) -> Any:
        """Return the undecoded header of a file that has raised `error`, unless its cause is not the encoding."""
        try:
            _, header = self._call(encoding=_BYTES, metadataonly=True)
        except _READ_ERRORS:
            raise self._describe_damage(error) from error
        with suppress(LookupError):
            codecs.lookup(self._encoding or "")
            return header
        raise TaskError(f"{self._path}: {error}: declare `encoding` in [file] of client.toml") from error

    def _decode(self, cell: Any) -> Any:
        """Decode a text of bytes. Like pyreadstat, drop a last character that the column's width has cut short."""
        if not isinstance(cell, str):
            return cell
        assert self._encoding is not None, "`_read_byte_header` requires it"
        decoder = codecs.getincrementaldecoder(self._encoding)(errors="replace")
        return decoder.decode(cell.encode(_BYTES), final=False)

    def _find_stata_encoding(self) -> str | None:
        if self._kind != "dta":
            return None
        with self._path.open("rb") as file:
            head = file.read(_STATA_HEAD_BYTES)
        return "utf-8" if any(release in head for release in _UNICODE_STATA) else "cp1252"

    def _find_spss_encoding(self) -> str | None:
        """Return the encoding that the header states. pyreadstat reports it only if every value label is valid."""
        if self._kind != "sav" or not self._path.stat().st_size:
            return None
        with self._path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            record = _SPSS_CODE_PAGE.search(content)
            code_page = int.from_bytes(record[1], "little") if record else 0
        with suppress(LookupError):
            return codecs.lookup(_SPSS_ENCODINGS.get(code_page, f"cp{code_page}")).name
        return None

    def _load_with_invalid_dates(self, name: str) -> Loaded:
        stored = self.load_stored([name])
        numbers = stored.values[name]
        example = self._find_valid_date(name, numbers)
        return Loaded({name: [self._convert_date(number, example) for number in numbers]}, stored.labels)

    def _find_valid_date(self, name: str, numbers: Sequence[Any]) -> date | time | None:
        """Return the cell nearest to the epoch. Its type shows whether the column has dates, times or both."""
        distances = {row: abs(number) for row, number in enumerate(numbers) if _is_stored_date(number)}
        with suppress(*_DATE_ERRORS):
            row = min(distances, key=distances.__getitem__)
            example: date | time = self._load([name], row_offset=row, row_limit=1).values[name][0]
            return example
        return None

    def _convert_date(self, number: Any, example: date | time | None) -> Any:
        if not _is_stored_date(number):
            return number
        if example is None:
            return _INVALID_DATE
        is_day = not isinstance(example, datetime | time)
        try:
            moment = self._count_from_epoch(number, is_day=is_day)
        except OverflowError:
            return _INVALID_DATE
        if isinstance(example, time):
            return moment.time()
        return moment.date() if is_day else moment

    def _count_from_epoch(self, number: float, *, is_day: bool) -> datetime:
        if self._kind == "sav":
            return _SPSS_EPOCH + timedelta(seconds=number)
        if is_day:
            return _EPOCH + timedelta(days=int(number))
        if self._kind == "dta":
            return _EPOCH + timedelta(milliseconds=number)
        return _EPOCH + timedelta(seconds=number)

    def _describe_damage(self, error: Exception) -> TaskError:
        return TaskError(f"{self._path}: expected an intact {self._path.suffix} file: {error}")


def shorten_float32(cell: Any) -> Any:
    """Return a widened float32 as the shortest decimal that is stored alike, such as 99.9 for 99.9000015258789.

    A whole number stays exact, as in a column of integers: the shortest decimal for 123456792 would be 123456790.
    """
    if not isinstance(cell, float) or cell.is_integer():
        return cell
    return float(np.format_float_scientific(np.float32(cell), unique=True))


def _start_period(number: int, unit: Unit) -> date:
    """Return the first day of one of Stata's periods, which count from 1960."""
    years, period = divmod(number, _PERIODS_PER_YEAR[unit])
    new_year = date(_EPOCH.year + years, 1, 1)
    if unit == "week":
        return new_year + timedelta(weeks=period)
    return new_year.replace(month=1 + period * 12 // _PERIODS_PER_YEAR[unit])


def _is_stored_date(cell: Any) -> bool:
    return isinstance(cell, int | float) and not math.isnan(cell)
