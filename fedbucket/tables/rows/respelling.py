"""Respell a column's cells before the schema sees them, so that no schema can tell twins such as 1 and 1.0 apart.

A cell's new text depends only on the spelling that its twins share. Whatever levels, labels, missing codes, criteria or
date formats then read it, they read its twins alike.
Only `[file]` makes exceptions: `twin_levels`, and a column's `exact_codes`.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric, Table
from fedbucket.tables.formats.raw import Indices, RawColumn
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.formats.spellings import find_padded_twins, find_twins, plain_spelling, unpadded_spelling

Respell = Callable[[str], str]

_ISO_DAY = re.compile(r"\s*([0-9]{4}-[0-9]{2}-[0-9]{2})(?:[ T][0-9]{2}:[0-9]{2}.*)?\s*")
_DAY_AND_TIME_FORMAT = re.compile(r"%Y-%[md]-%[md](.*)")
_DECIMAL_DATE = re.compile(r"[0-9]+(?P<mark>[.,])(?P<fraction>[0-9]+)")  # such as 12.2001
_MIDNIGHT = datetime(2001, 12, 31, tzinfo=UTC)


class _RespelledCells(RawColumn):
    """The cells of another column, with respelled texts. A text repeats in `distinct` if the file has its twins."""

    def __init__(self, written: RawColumn, respell: Respell) -> None:
        super().__init__(written)
        self._written = written
        self._respell = respell

    def texts(self) -> Sequence[str]:
        texts, indices = self.distinct()  # it gives typed numbers one spelling, but blanks an overlong text
        return [texts[index] or cell for index, cell in zip(indices.tolist(), self._written.texts(), strict=True)]

    def take(self, rows: Indices) -> RawColumn:
        return _RespelledCells(self._written.take(rows), self._respell)

    def distinct(self) -> tuple[list[str], Indices]:
        texts, indices = self._written.distinct()
        return list(map(self._respell, texts)), indices

    def list_label_codes(self) -> list[str | None]:
        return self._written.list_label_codes()

    def plain_numbers(self, thousands: str) -> tuple[NDArray[np.float64], Indices]:
        return self._written.plain_numbers(thousands)  # twins are the same number

    def has_empty(self) -> bool:
        return self._written.has_empty()

    def without_times(self) -> RawColumn:
        return _RespelledCells(self._written.without_times(), self._respell)

    def durations(self) -> NDArray[np.float64] | None:
        return self._written.durations()


def respell_cells(
    cells: RawColumn, name: str, column: Numeric | Category | Date | None, declared: FileFormat, thousands: str
) -> RawColumn:
    """Return a column of `table.version = 2` as it is parsed. `column` is None unless the schema lists it."""
    spell: Respell = plain_spelling
    if not keeps_padding(name, column, declared):
        spell = partial(unpadded_spelling, thousands=thousands)
        if isinstance(column, Date):
            spell = _pad_dates(spell, declared.column(name).date_format or declared.date_format or column.format)
    return _RespelledCells(cells, _choose_respelling(name, column, declared, spell))


def keeps_padding(name: str, column: Numeric | Category | Date | None, declared: FileFormat) -> bool:
    """Return whether 250.1 and 250.10 stay apart in a column. Under privacy, the study has no say in that."""
    in_file = declared.column(name)
    if not declared.ignores_padding or in_file.exact_codes or find_padded_twins(in_file.levels or ()):
        return True
    return declared.twin_levels and _has_exact_codes(column)


def respell_text_block(table: Table, block: Block, declared: FileFormat) -> Block:
    """Return a block of `table.version = 1` as it is parsed. Its numbers are read by their values anyway."""
    respelled = dict(block)
    for name in block.keys() & table.columns.keys():
        column = table.columns[name]
        if isinstance(column, Numeric):
            continue
        if isinstance(column, Date):
            respell: Respell = partial(_respell_date, midnight=_format_midnight(column.format))
        else:
            respell = _choose_respelling(name, column, FileFormat(twin_levels=declared.twin_levels), plain_spelling)
        spellings = {text: respell(text) for text in set(block[name])}
        respelled[name] = [spellings[text] for text in block[name]]
    return respelled


def with_twin_levels(declared: FileFormat, table: Table) -> FileFormat:
    """Return the declaration for rows that need no differential privacy: twins that are both listed stay apart."""
    for name, column in table.columns.items():
        if _has_exact_codes(column) or find_twins(_list_texts(name, column, declared), unpadded_spelling):
            return declared.model_copy(update={"twin_levels": True})
    return declared


def _has_exact_codes(column: Numeric | Category | Date | None) -> bool:
    return isinstance(column, Category) and column.exact_codes


def _choose_respelling(
    name: str, column: Numeric | Category | Date | None, declared: FileFormat, spell: Respell
) -> Respell:
    """Return a function that spells a cell as the schema or the declaration lists its value, or else by `spell`."""
    listed = _list_texts(name, column, declared)
    kept = set(listed) if declared.twin_levels else set()
    listed_by_plain: dict[str, str] = {}
    for text in listed:
        plain = spell(text)
        if plain == text or plain not in listed_by_plain:  # of two listed twins, the plain one gets the rows
            listed_by_plain[plain] = text

    def respell(cell: str) -> str:
        if kept and cell.strip() in kept:
            return cell
        plain = spell(cell)
        return listed_by_plain.get(plain, plain)

    return respell if listed else spell


def _list_texts(name: str, column: Numeric | Category | Date | None, declared: FileFormat) -> list[str]:
    """Return the texts with which a column's cells are compared."""
    in_file = declared.column(name)
    texts = [*(in_file.levels or ()), *in_file.missing, *declared.missing]
    if isinstance(column, Category):
        texts += column.levels
    if isinstance(column, Numeric | Category):
        texts += column.level_labels.values()
    if column is not None:
        texts += column.missing_codes
    return [text.strip() for text in texts]


def _pad_dates(spell: Respell, date_format: str | None) -> Respell:
    """Return `spell`, followed by the zeros that a format such as "%m.%Y" needs, because 12.2020 is also a number."""
    example = None
    with suppress(ValueError):  # such a format reads no date
        example = _DECIMAL_DATE.fullmatch(_MIDNIGHT.strftime(date_format or ""))
    if example is None:
        return spell
    mark = example["mark"]
    width = len(example["fraction"])

    def pad(cell: str) -> str:
        text = spell(cell)
        whole, _, fraction = text.partition(mark)
        return f"{whole}{mark}{fraction.ljust(width, '0')}" if (whole + fraction).isdigit() else text

    return pad


def _respell_date(cell: str, midnight: str) -> str:
    """Replace the time of an ISO date by `midnight`, because version 1 reads a date only in the agreed format."""
    iso = _ISO_DAY.fullmatch(cell)
    return iso[1] + midnight if iso else plain_spelling(cell)


def _format_midnight(date_format: str | None) -> str:
    """Return what an ISO-like format writes after the day, such as " 00:00:00"; empty for any other format."""
    parts = _DAY_AND_TIME_FORMAT.fullmatch(date_format or "")
    return _MIDNIGHT.strftime(parts[1]) if parts else ""
