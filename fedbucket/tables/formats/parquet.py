"""Read a Parquet file as text cells, like those of a CSV file, for studies that set `version = 1` in `[table]`."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow as arrow
from pyarrow import parquet

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.formats.parquet_text import TextMeter


def open_parquet(path: Path, wanted: Sequence[str] | None = None) -> tuple[list[str], Iterator[Sequence[str]]]:
    """Return the names of the columns, and the rows.

    Args:
        wanted: the columns to read; the cells of all others are empty. None reads all.

    Raises:
        TaskError: the file is damaged, or a wanted column holds lists.
    """
    try:
        file = parquet.ParquetFile(path)
    except (arrow.ArrowException, OSError) as error:
        raise TaskError(f"{path}: expected an intact Parquet file: {error}") from error
    names = list(file.schema_arrow.names)
    duplicates = [name for name, count in Counter(names).items() if count > 1]
    if duplicates:
        raise TaskError(f"{path}: expected every name once, got {duplicates[0]!r} twice")
    columns = None if wanted is None else list(wanted)
    return names, _read_rows(path, file, names, columns)


def _read_rows(
    path: Path, file: parquet.ParquetFile, names: Sequence[str], wanted: list[str] | None
) -> Iterator[Sequence[str]]:
    meter = TextMeter(path, file.metadata, set(names if wanted is None else wanted))
    rows = 0
    for group in range(file.num_row_groups):
        try:
            rows += file.metadata.row_group(group).num_rows
            meter.require_up_to(rows)
            table = file.read_row_group(group, columns=wanted)
        except MemoryError:  # Arrow's is an ArrowException too, but does not mean that the file is damaged
            raise
        except (arrow.ArrowException, OSError) as error:
            raise TaskError(f"{path}: expected an intact Parquet file: {error}") from error
        cells = {name: _cast_to_text(path, name, table[name]) for name in table.column_names}
        empty_column = [""] * table.num_rows
        columns = [cells.get(name, empty_column) for name in names]
        yield from zip(*columns, strict=True)


def _cast_to_text(path: Path, name: str, column: arrow.ChunkedArray) -> list[str]:
    if arrow.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    try:
        is_binary = arrow.types.is_binary(column.type) or arrow.types.is_large_binary(column.type)
        if not is_binary:
            column = column.cast(arrow.string())
        cells = column.cast(arrow.large_binary()).to_pylist()
        return [(cell or b"").decode(errors="replace") for cell in cells]  # a null cell is None
    except arrow.ArrowException as error:
        raise TaskError(f"{path}: expected numbers, strings or dates in {name!r}, got {column.type}") from error
