"""The agreed columns of a table, parsed by the rules of its version.

In version 2, a cell's value depends on the cell, the header, the agreed schema and the site's declaration only.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import LimitExceeded
from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric, Table
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.limits import MAX_VALUES
from fedbucket.tables.formats.normalising import is_missing, level_key, parse_day, parse_number, tidy_text
from fedbucket.tables.formats.raw import RawColumn, Skipped, thousands_mark
from fedbucket.tables.formats.reading import Block, read_text_blocks, read_text_blocks_to_score
from fedbucket.tables.formats.sources import RawBlock, declaration_of, read_raw

_BOOLEANS = dict.fromkeys(("true", "t", "yes", "y", "1"), True) | dict.fromkeys(("false", "f", "no", "n", "0"), False)
_cached_day = lru_cache(2**16)(parse_day)


class ParsedCells(Sequence[str]):
    """Consecutive cells of a column: a sequence of their texts, with their values.

    Attributes:
        values: numbers or ordinal days with NaN for none, or level indices with the number of levels for any other.
        missing: which cells are empty or a missing-value code.
        keys, key_indices: of a category or an identifier, the normalised texts and each cell's index among them.
    """

    def __init__(self, raw: RawColumn, values: NDArray[Any], missing: NDArray[np.bool_]) -> None:
        self.raw = raw
        self.values = values
        self.missing = missing
        self.keys: list[str] = []
        self.key_indices = np.empty(0, np.intp)

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, row: Any) -> Any:
        return self._texts[row]

    def __iter__(self) -> Iterator[str]:
        return iter(self._texts)

    @cached_property
    def _texts(self) -> Sequence[str]:
        return self.raw.texts()


def read_blocks(
    source: str | Path,
    table: Table,
    wanted: Sequence[str],
    skipped: list[Skipped] | None = None,
    observe: Callable[[RawBlock], None] | None = None,
    *,
    is_streamed: bool = False,
) -> Iterator[Block]:
    """Yield the wanted columns of a table in blocks of rows; raises TaskError if the file is malformed.

    Args:
        source: a file or, in version 2, a folder of shards. A `Source` carries the site's declaration.
        skipped: as in `read_raw`.
        observe: receives each block of version 2 before it is parsed.
        is_streamed: whether the caller keeps no rows, so that only `MAX_ROWS` limits them.
    """
    if table.version == 1:
        yield from read_text_blocks(Path(source), wanted)
        return
    rows = 0
    if is_streamed:
        most = limits.MAX_ROWS
    else:
        most = count_rows_in_memory(len(set(wanted)))
    recount_from = most if is_streamed else most // 8  # early, before the caller has stored gigabytes
    for raw in read_raw(source, wanted, skipped):
        previous = rows
        rows += max(map(len, raw.columns.values()), default=0)
        if previous <= recount_from < rows:
            refuse_too_many_rows(source, wanted[0], most)
        if observe is not None:
            observe(raw)
        yield parse_raw(table.columns, raw, declaration_of(source))


def count_rows_in_memory(columns: int) -> int:
    """Return the most rows of a table that is held in memory."""
    return min(limits.MAX_ROWS, MAX_VALUES // max(columns, 1))


def refuse_too_many_rows(source: str | Path, column: str, most: int, remedy: str = "export fewer") -> None:
    """Count the rows in a pass that keeps nothing; raises LimitExceeded as soon as they are more than `most`."""
    rows = 0
    for raw in read_raw(source, [column]):
        rows += len(raw.columns[column])
        if rows > most >= limits.MAX_ROWS:
            raise LimitExceeded(f"{source}: expected at most {most:,} rows, before inclusion criteria: export fewer")
        if rows > most:
            raise LimitExceeded(f"{source}: expected at most {MAX_VALUES:,} values (rows × columns): {remedy}")


def read_blocks_to_score(source: str | Path, table: Table, kept: Sequence[str]) -> Iterator[tuple[Block, Block]]:
    """Yield every row of a table in blocks: the model's inputs, and the `kept` columns as written."""
    if table.version == 1:
        yield from read_text_blocks_to_score(Path(source), list(table.features), kept)
        return
    for raw in read_raw(source, list(dict.fromkeys([*table.inputs, *kept]))):
        inputs = raw._replace(columns={name: raw.columns[name] for name in table.inputs})
        yield (
            parse_raw(table.columns, inputs, declaration_of(source)),
            {name: raw.columns[name].texts() for name in kept},
        )


def parse_raw(columns: Mapping[str, Numeric | Category | Date], raw: RawBlock, declared: FileFormat) -> Block:
    """Return a block with its columns as `ParsedCells`. Columns that are not in `columns` are identifiers."""
    parsed: dict[str, Sequence[str]] = {}
    for name, cells in raw.columns.items():
        column = columns.get(name)
        column_format = declared.column(name)
        codes = {level_key(code) for code in (*declared.missing, *column_format.missing)}
        if isinstance(column, Category):
            parsed[name] = _parse_levels(cells, column, column_format.levels or {}, codes)
        elif isinstance(column, Date):
            parsed[name] = _parse_dates(
                cells, column_format.date_format or declared.date_format or column.format, codes
            )
        elif isinstance(column, Numeric):
            parsed[name] = numbers = _parse_numbers(cells, thousands_mark(declared, name, raw.separator), codes)
            if (column_format.factor, column_format.offset) != (1, 0):
                with np.errstate(over="ignore"):
                    converted = numbers.values * column_format.factor + column_format.offset
                numbers.values = np.where(np.isfinite(converted), converted, np.nan)
            days = cells.durations() if column.duration else None
            if days is not None:  # they carry their unit, so no declared factor applies
                numbers.values = np.where(np.isnan(days) | numbers.missing, numbers.values, days)
        else:
            parsed[name] = parse_identifiers(cells, codes)
    return parsed


def parse_identifiers(raw: RawColumn, codes: Set[str] = frozenset()) -> ParsedCells:
    """Return cells that only have keys. An empty key is a missing identifier."""
    texts, indices = raw.distinct()
    keys = ["" if key in codes else key for key in map(level_key, texts)]
    cells = ParsedCells(raw, indices, np.array([not key for key in keys], np.bool_)[indices])
    cells.keys = keys
    cells.key_indices = indices
    return cells


def _parse_numbers(raw: RawColumn, thousands: str, codes: set[str]) -> ParsedCells:
    values, rest = raw.plain_numbers(thousands)
    missing = np.isnan(values)
    if len(rest):
        texts, indices = (raw if len(rest) == len(raw) else raw.take(rest)).distinct()
        numbers = [parse_number(text, thousands) for text in texts]
        values[rest] = np.array(numbers)[indices]
        missing[rest] = np.array(
            [math.isnan(number) and _is_absent(text, codes) for text, number in zip(texts, numbers, strict=True)]
        )[indices]
    if codes:
        missing |= np.isin(values, [parse_number(code, "") for code in codes])
        values[missing] = np.nan
    return ParsedCells(raw, values, missing)


def _parse_dates(raw: RawColumn, form: str | None, codes: set[str]) -> ParsedCells:
    texts, indices = raw.without_times().distinct()
    days = np.array([_cached_day(text, form) for text in texts], np.float64)
    missing = np.isin(days, [parse_day(code, form) for code in codes])
    for index in np.flatnonzero(np.isnan(days)):
        missing[index] = _is_absent(texts[index], codes)
    return ParsedCells(raw, np.where(missing, np.nan, days)[indices], missing[indices])


def _is_absent(text: str, codes: set[str]) -> bool:
    return is_missing(text) or level_key(text) in codes


def _parse_levels(raw: RawColumn, column: Category, renamed: Mapping[str, str], codes: set[str]) -> ParsedCells:
    exact, folded = index_levels(column.levels)
    mapped = dict.fromkeys(codes - {""}, "") | {level_key(text): level for text, level in renamed.items()}
    texts, indices = raw.distinct()
    places = []
    keys = []
    for text in texts:
        text = renamed.get(text, mapped.get(level_key(text), text))
        place = exact.get(tidy_text(text), folded.get(level_key(text), len(column.levels)))
        places.append(place)
        keys.append(level_key(column.levels[place] if place < len(column.levels) else text))
    is_empty = [not key and not any(column.levels[place : place + 1]) for key, place in zip(keys, places, strict=True)]
    cells = ParsedCells(raw, np.array(places, np.int64)[indices], np.array(is_empty, np.bool_)[indices])
    cells.keys = keys
    cells.key_indices = indices
    return cells


@lru_cache(256)
def index_levels(levels: tuple[str, ...]) -> tuple[dict[str, int], dict[str, int]]:
    """Return the index of each level by its exact text, and by its key. A yes/no column takes t, Y, 1 and the like."""
    exact = {tidy_text(level): place for place, level in enumerate(levels)}
    folded = {level_key(level): place for level, place in reversed(exact.items()) if level_key(level) or not level}
    named = {key: place for key, place in folded.items() if key}
    if named.keys() in ({"true", "false"}, {"yes", "no"}, {"0", "1"}):
        places = {_BOOLEANS[key]: place for key, place in named.items()}
        folded |= {text: places[truth] for text, truth in _BOOLEANS.items()}
    return exact, folded
