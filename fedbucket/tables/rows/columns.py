"""Read a site's table into memory as one array per column of the study, split into training and held-out rows."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.tables.formats.raw import RawColumn, Skipped
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.rows.encoding import Floats, Splitter, parse_column, select_rows
from fedbucket.tables.rows.holdout import text_code
from fedbucket.tables.rows.left_out import LeftOut, LeftOutCounter
from fedbucket.tables.rows.parsing import ParsedCells, parse_identifiers, read_blocks

Parsed = Mapping[str, NDArray[Any]]
"""Maps a column's name to an array of shape (n,). Numbers and dates (as ordinal days) are float64, with NaN where a
cell has no value. A categorical cell is its index in the column's `levels`, or `len(levels)` for any other text."""

_CHUNK_ROWS = 16_384  # limits the size of intermediate arrays, and the rounding error of their sums


@dataclass(frozen=True)
class Columns:
    """The parsed rows that a study uses, stored by column.

    Attributes:
        values: the parsed cells.
        weights: shape (n,). The weights of one privacy unit (a row, or all rows of a person) add up to at most 1.
        persons: shape (n,), the index of each row's person, by the study's person column; None unless it is needed.
        own_persons: shape (n,), a numeric code of each row's person, from the person column in the site's own settings.
            It is 0 for a row without an identifier. In a round, it only serves to count persons for the site's minimum
            group size (`min_rows`), and does not affect the values that the site sends.
    """

    values: Parsed
    weights: Floats
    persons: NDArray[np.int64] | None = None
    own_persons: NDArray[np.int64] | None = None

    def __len__(self) -> int:
        return len(self.weights)

    def take(self, rows: slice | NDArray[Any]) -> "Columns":
        """Return the rows that a slice, mask or index array selects."""
        persons = None if self.persons is None else self.persons[rows]
        own_persons = None if self.own_persons is None else self.own_persons[rows]
        values = {name: column[rows] for name, column in self.values.items()}
        return Columns(values, self.weights[rows], persons, own_persons)

    def chunks(self, size: int = _CHUNK_ROWS) -> Iterator["Columns"]:
        """Yield the rows in consecutive parts of at most `size`."""
        starts = range(0, len(self), size)
        return (self.take(slice(start, start + size)) for start in starts)


@dataclass(frozen=True)
class Split:
    """A site's rows, divided into two disjoint sets. Iterating yields `training` and then `held_out`."""

    training: Columns
    held_out: Columns
    left_out: LeftOut = field(default_factory=LeftOut)
    parsed_rows: int = 0  # all rows of the file, whether used or not
    skipped_lines: int = 0

    def __iter__(self) -> Iterator[Columns]:
        return iter((self.training, self.held_out))


def parse_block(columns: Mapping[str, Numeric | Category | Date], block: Block) -> dict[str, NDArray[Any]]:
    """Return the parsed cells of `columns` in a block of text."""
    return {name: parse_column(column, block[name]) for name, column in columns.items()}


def read_split(
    path: str | Path,
    table: Table,
    per_person: bool = False,
    *,
    with_persons: bool = False,
    holdout_key: bytes = b"",
    own_person: str | None = None,
) -> Split:
    """Return the training and held-out rows of a file. Rows without a target are left out.

    Args:
        path: a table file or a folder of them. If it is a `Source`, the site's `[file]` settings apply.
        per_person: give each of a person's k rows the weight 1/k, so that a person contributes as much as one row.
        with_persons: fill `Columns.persons` if the table has a person column, even if the model does not need it.
        holdout_key: the secret that decides which rows are held out.
        own_person: the site's own person column, for `Columns.own_persons`.

    Raises:
        TaskError: the file is not a table, or lacks an agreed column.
    """
    splitter = Splitter(table, path, holdout_key)
    counter = LeftOutCounter(table, per_person)
    skipped: list[Skipped] = []  # `read_blocks` appends the malformed lines
    wanted = list(table.read_columns)
    if own_person and own_person not in wanted:
        wanted.append(own_person)
    own_person_codes = [np.empty(0, np.int64)]  # lets `np.concatenate` work for a file without rows
    for block in read_blocks(path, table, wanted, skipped):
        if own_person is not None:
            codes = code_persons(block[own_person])
            is_used = select_rows(table, block)
            own_person_codes.append(codes[is_used])
        splitter.add(block)
        counter.add(block)
    is_held_out = splitter.held_out()
    if per_person:
        weights = person_weights(splitter.persons())
    else:
        weights = np.ones(len(is_held_out))
    has_requested_persons = with_persons and table.person is not None
    keeps_persons = table.needs_persons or has_requested_persons
    rows = Columns(
        splitter.parsed(),
        weights,
        persons=splitter.persons() if keeps_persons else None,
        own_persons=np.concatenate(own_person_codes) if own_person else None,
    )
    return Split(
        training=rows.take(~is_held_out),
        held_out=rows.take(is_held_out),
        left_out=counter.count(len(skipped)),
        parsed_rows=counter.rows,
        skipped_lines=len(skipped),
    )


def code_persons(cells: Sequence[str]) -> NDArray[np.int64]:
    """Return a numeric code for each cell of a person column, and 0 for a missing identifier."""
    raw = cells.raw if isinstance(cells, ParsedCells) else RawColumn(cells)
    identifiers = parse_identifiers(raw, is_exact=isinstance(cells, ParsedCells) and cells.has_exact_keys)
    # `keys` holds the normalised text of each distinct cell, and `key_indices` points every cell to its key.
    distinct_codes = [text_code(key) if key else 0 for key in identifiers.keys]
    codes = np.array(distinct_codes, np.int64)[identifiers.key_indices]
    if isinstance(cells, ParsedCells):  # parsing has also marked the site's own codes for a missing value
        return np.where(cells.missing, 0, codes)
    return codes


def person_weights(persons: NDArray[np.int64]) -> Floats:
    """Return each row's weight, given the index of its person. The weights of one person add up to 1."""
    rows_per_person = np.bincount(persons)
    return 1 / rows_per_person[persons]


def join_columns(parts: list[Columns]) -> Columns:
    """Concatenate one or more `parts`. `persons` is dropped, because its indices may be local to each part."""
    values = {}
    for name in parts[0].values:
        values[name] = np.concatenate([part.values[name] for part in parts])
    weights = np.concatenate([part.weights for part in parts])
    person_codes = [part.own_persons for part in parts if part.own_persons is not None]
    if len(person_codes) < len(parts):
        return Columns(values, weights)
    return Columns(values, weights, own_persons=np.concatenate(person_codes))
