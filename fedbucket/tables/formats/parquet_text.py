"""Refuse a Parquet file whose texts expand far beyond its size, before they are decoded.

Each column has a limit of its own, so that a study cannot move the threshold by its choice of columns.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import compute, parquet

from fedbucket.protocol.errors import LimitExceeded
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.raw import BLOCK_ROWS

_BUFFER_BYTES = 2**16


class TextMeter:
    """Measures some columns of a file, ahead of their reader; raises LimitExceeded.

    The footer states the size of plain texts. A dictionary's texts are stored once, so their uses are counted.
    """

    def __init__(self, path: Path, metadata: Any, names: Collection[str]) -> None:
        self._path = path
        columns = enumerate(map(metadata.schema.column, range(metadata.num_columns)))
        text_columns = {index: column.path for index, column in columns if column.physical_type == "BYTE_ARRAY"}
        file_limit = max(limits.MAX_PARQUET_TEXT, limits.MAX_PARQUET_EXPANSION * path.stat().st_size)
        self._limit = max(file_limit // max(len(text_columns), 1), limits.SHORT_TEXT * metadata.num_rows)

        stored_sizes = Counter[str]()
        encoded = set()
        for group in map(metadata.row_group, range(metadata.num_row_groups)):
            for index, name in text_columns.items():
                if name in names:
                    stored_sizes[name] += group.column(index).total_uncompressed_size
                    encoded.update([name] if group.column(index).has_dictionary_page else [])
        self._require(stored_sizes)
        self._progress = self._measure(sorted(encoded))
        self._measured_rows = 0

    def require_up_to(self, rows: int) -> None:
        """Raise LimitExceeded if the texts of this many first rows are too large."""
        while self._measured_rows < rows:
            self._measured_rows = next(self._progress, rows)

    def _measure(self, names: list[str]) -> Iterator[int]:
        """Check block after block, and yield the number of rows so far."""
        if not names:
            return
        rows = 0
        sizes = Counter[str]()
        file = parquet.ParquetFile(self._path, read_dictionary=names, buffer_size=_BUFFER_BYTES, pre_buffer=False)
        with file:
            for batch in file.iter_batches(BLOCK_ROWS, columns=names, use_threads=False):
                sizes.update(dict(zip(batch.column_names, map(_count_bytes, batch.columns), strict=True)))
                self._require(sizes)
                rows += len(batch)
                yield rows

    def _require(self, sizes: Counter[str]) -> None:
        for name, size in sizes.items():
            if size > self._limit:
                raise LimitExceeded(
                    f"{self._path}: expected at most {self._limit:,} bytes of text in {name!r} once it is unpacked: "
                    "shorten its cells, or export the file without it"
                )


def _count_bytes(cells: Any) -> int:
    if not pa.types.is_dictionary(cells.type):  # another type that is stored as bytes, such as a decimal
        return int(cells.nbytes)
    lengths = compute.binary_length(cells.dictionary).take(cells.indices)
    return int(compute.sum(lengths).as_py() or 0)
