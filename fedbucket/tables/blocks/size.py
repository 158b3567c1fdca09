"""Count a table's rows without parsing its cells, to decide whether it fits into memory."""

from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path

from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.delimited import open_bytes
from fedbucket.tables.formats.sources import Part, declaration_of, detect_kind, list_parts

_MIN_VALUES_PER_ROW = 8  # a row's weight, person and hashes take about as much memory as this many values
_CHUNK_BYTES = 2**22
# A workbook or statistical file below this size is assumed to fit, because counting its rows means reading it whole.
_SMALL_FILE_BYTES = 2**23


def rows_within(values: int, columns: int) -> int:
    """Return how many rows of `columns` columns fit into a memory budget of `values` cells; at least 1."""
    return max(1, values // max(columns, _MIN_VALUES_PER_ROW))


def is_large(source: str | Path, columns: int, most_values: int | None = None) -> bool:
    """Return whether `columns` columns of a table hold too many values for memory; raises TaskError if unreadable.

    Args:
        most_values: how many values fit into memory; by default, `limits.LARGE_VALUES`.
    """
    path = Path(source)
    is_small_file = path.is_file() and path.stat().st_size < _SMALL_FILE_BYTES
    # A "statistical" file is one from SAS, SPSS or Stata.
    if is_small_file and detect_kind(path) in ("workbook", "statistical"):
        return False
    max_rows = rows_within(most_values or limits.LARGE_VALUES, columns)
    running_totals = accumulate(_count_in_pieces(source))
    return any(total > max_rows for total in running_totals)  # stops reading as soon as there are too many rows


def count_rows(source: str | Path) -> int:
    """Return an upper bound on a table's rows. A text file counts one row per line. Raises TaskError."""
    return sum(_count_in_pieces(source))


def _count_in_pieces(source: str | Path) -> Iterator[int]:
    for part in list_parts(source):
        yield from _count_shard(part, declaration_of(source))


def _count_shard(part: Part, file_format: FileFormat) -> Iterator[int]:
    """Yield a file's number of rows or lines piece by piece, so that the caller can stop early."""
    shard = part.file
    kind = detect_kind(shard)
    if kind == "text":
        with open_bytes(shard) as file:
            while chunk := file.read(_CHUNK_BYTES):
                line_feeds = chunk.count(b"\n")
                carriage_returns = chunk.count(b"\r") if b"\r" in chunk else 0  # searching is faster than counting
                yield max(line_feeds, carriage_returns)  # lines end in LF, CR or CRLF; a sum would count CRLF twice
        return
    table = part.open(file_format)  # refuses a damaged file, or a missing library
    if kind == "parquet":
        from pyarrow import parquet

        yield parquet.read_metadata(shard).num_rows
    else:
        for (first_column,) in table.read([0], lambda share: None):  # the callback ignores the progress
            yield len(first_column)
