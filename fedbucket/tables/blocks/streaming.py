"""Read a table's rows in parts, so that proposals and checks can count them in bounded memory.

Unlike `table.open_rows`, streaming neither groups a large table's rows by person nor splits off held-out rows.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedbucket.protocol.settings import Table
from fedbucket.tables.blocks.size import is_large, rows_within
from fedbucket.tables.blocks.spill import SpillFile
from fedbucket.tables.formats import limits
from fedbucket.tables.rows.columns import Columns, join_columns, parse_block, read_split
from fedbucket.tables.rows.encoding import select_rows
from fedbucket.tables.rows.parsing import read_blocks


def needs_streaming(source: str | Path, table: Table) -> bool:
    """Return whether a table is too large for memory, and can be read in parts."""
    # Large tables support neither the older reading rules (version 1) nor an encoder's texts and images.
    can_stream = table.version > 1 and table.encoder is None
    return can_stream and is_large(source, len(table.read_columns))


def stream_rows(source: str | Path, table: Table) -> Iterator[Columns]:
    """Yield the rows that a study uses, in parts. A person's rows may be in several parts.

    Args:
        table: must hold out no rows. Otherwise a small file would omit the held-out rows, and a large one would not.
    """
    if not needs_streaming(source, table):
        yield read_split(source, table).training
        return
    for block in read_blocks(source, table, table.read_columns, is_streamed=True):
        is_selected = select_rows(table, block)
        rows = Columns(parse_block(table.columns, block), weights=np.ones(len(is_selected)))
        yield rows.take(is_selected)


class StoredRows:
    """Parsed rows that can be iterated repeatedly. Each function in `parts` loads one part from memory or disk."""

    def __init__(self, parts: Sequence[Callable[[], Columns]]) -> None:
        self._parts = parts

    def __iter__(self) -> Iterator[Columns]:
        return (read() for read in self._parts)


class PooledRows(StoredRows):
    """The rows of several sites. The first `limits.SAMPLE_VALUES` cells stay in memory, and the rest go to disk.

    Attributes:
        by_site: the rows of each site.
    """

    def __init__(self, sources: Sequence[str | Path], table: Table) -> None:
        self._row_count = 0  # the number of rows that have been stored so far
        self._column_count = len(table.columns)
        self._file: SpillFile | None = None
        self.by_site: list[StoredRows] = []
        all_parts = []
        for source in sources:
            parts = [self._store(rows, source) for rows in stream_rows(source, table)]
            self.by_site.append(StoredRows(parts))
            all_parts += parts
        super().__init__(all_parts)

    def sample(self) -> Columns:
        """Return all rows if they fit into memory, which means at most `limits.LARGE_VALUES` cells.

        Otherwise, return a uniform sample of about `limits.SAMPLE_VALUES` cells, which is the same at every call.
        """
        if self._row_count <= rows_within(limits.LARGE_VALUES, self._column_count):
            return join_columns(list(self))
        random = np.random.default_rng(0)  # noqa: TID251 - the same files must give the same proposal
        share = rows_within(limits.SAMPLE_VALUES, self._column_count) / self._row_count
        sampled_parts = []
        for rows in self:
            is_sampled = random.random(len(rows)) < share
            sampled_parts.append(rows.take(is_sampled))
        return join_columns(sampled_parts)

    def _store(self, rows: Columns, source: str | Path) -> Callable[[], Columns]:
        """Keep rows in memory or on disk, and return the function that reads them."""
        self._row_count += len(rows)
        if self._row_count <= rows_within(limits.SAMPLE_VALUES, self._column_count):
            return lambda: rows
        if self._file is None:
            self._file = SpillFile(source)
        locations = {}
        for name, values in rows.values.items():
            offset = self._file.append(values)
            locations[name] = (offset, values.dtype)
        return partial(_read_part, self._file, locations, len(rows))


def _read_part(file: SpillFile, locations: dict[str, tuple[int, np.dtype[Any]]], row_count: int) -> Columns:
    values = {name: file.read(offset, dtype, row_count) for name, (offset, dtype) in locations.items()}
    return Columns(values, weights=np.ones(row_count))
