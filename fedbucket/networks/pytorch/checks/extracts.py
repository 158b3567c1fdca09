"""Write *extracts*: small copies of a client's data in its own file format, with chosen rows left out.

`row_independence` has a task load these copies, to see whether removing one row changes other rows. It removes the most
*extreme* rows first: the rows that hold the unique maximum or minimum of the most columns.
"""

import math
import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.file_names import list_matching

EXTRACT_ROWS = 200
_HEAD_BYTES = 2**20  # the rows of a text file are taken from this much of its beginning
_MAX_BYTES = 2**28  # limits a .npz file, which is read as a whole, and a folder's extract, to keep the check fast
_MIN_LINES = 3  # a text file with fewer lines after its header is not taken for a table
_MIN_FILES = 20  # with this many files of one type, a folder is taken to have one file per example
_NUMBER = re.compile(rb"[-+]?\d+(?:\.\d+)?(?:[eE][-+]?\d+)?")
_QUOTED = re.compile(rb'"[^"]*"')
_DELIMITERS = (b",", b";", b"\t", b"|")

Extract = Callable[[Path, Collection[int]], None]
"""A function that writes an extract to a path, without the rows at the given indices."""


def open_extract(source: Path, size: int) -> tuple[Extract, int]:
    """Return a function that writes an extract of a table or a folder, and the extract's number of rows.

    `size` limits the rows of a table. It does not apply to a folder.
    """
    if source.is_dir():
        return _extract_folder(source)
    write, order = open_table_extract(source, size)
    return write, len(order)


def open_table_extract(source: Path, size: int = EXTRACT_ROWS) -> tuple[Extract, NDArray[np.int64]]:
    """Return a function that writes a table's first `size` rows, and those rows' indices with the most extreme first.

    Raises:
        ValueError: the file is not a table of a known format.
    """
    if source.suffix == ".npz":
        return _extract_npz(source, size)
    if source.suffix == ".npy":
        return _extract_npy(source, size)
    if source.suffix == ".parquet":
        return _extract_parquet(source, size)
    return _extract_text(source, size)


def _extract_text(source: Path, size: int) -> tuple[Extract, NDArray[np.int64]]:
    """Treat the lines after a text file's header as the rows, and rank them by the numbers that they contain."""
    with source.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    all_lines = head.splitlines(keepends=True)
    if len(head) == _HEAD_BYTES:
        all_lines.pop()  # the last line may be cut off
    header, *lines = all_lines
    lines = lines[:size]
    is_binary = b"\0" in head
    if is_binary or len(lines) < _MIN_LINES:
        raise ValueError(f"{source} is not a table with one row per line")

    def write(path: Path, without: Collection[int]) -> None:
        remaining = [line for row, line in enumerate(lines) if row not in without]
        path.write_bytes(header + b"".join(remaining))

    if len(lines) > EXTRACT_ROWS:  # only small extracts get the leave-one-out checks that need a ranking
        return write, np.arange(len(lines))
    columns = _parse_numbers(lines, _guess_delimiter(header))
    return write, _order_rows(columns, len(lines))


def _guess_delimiter(header: bytes) -> bytes | None:
    """Return the most frequent delimiter in a header. None means that whitespace separates the cells."""
    delimiter = max(_DELIMITERS, key=header.count)
    return delimiter if delimiter in header else None


def _parse_numbers(lines: Sequence[bytes], delimiter: bytes | None) -> list[NDArray[np.float64]]:
    """Return the numbers by column, with NaN where a row has none. Cells such as 120/80 give two columns."""

    def remove_delimiters(quoted: re.Match[bytes]) -> bytes:
        return quoted[0].replace(delimiter or b" ", b"")

    # The key is a cell's column, and the position of a number within that cell.
    series: dict[tuple[int, int], NDArray[np.float64]] = defaultdict(lambda: np.full(len(lines), np.nan))
    for row, line in enumerate(lines):
        cells = _QUOTED.sub(remove_delimiters, line).split(delimiter)
        for column, cell in enumerate(cells):
            for position, number in enumerate(_NUMBER.findall(cell)):
                series[column, position][row] = float(number)

    columns = []
    for (_, position), values in series.items():
        # If few rows have a second or later number in this cell, it is usually part of a free text. Skip it, because it
        # would make those rows look extreme.
        is_common = np.isnan(values).mean() <= 0.5
        if position == 0 or is_common:
            columns.append(values)
    return columns


def _extract_npz(source: Path, size: int) -> tuple[Extract, NDArray[np.int64]]:
    if source.stat().st_size > _MAX_BYTES:
        raise ValueError(f"{source} is read as a whole, and has more than {_MAX_BYTES} bytes")
    with np.load(source) as file:
        arrays = dict(file)
    # The longest arrays are taken to have one entry per row. Others, such as class names, are copied unchanged.
    lengths = {name: len(array) for name, array in arrays.items() if array.ndim > 0}
    row_count = max(lengths.values())
    per_row_names = [name for name, length in lengths.items() if length == row_count]
    per_row_arrays = {name: arrays[name][:size] for name in per_row_names}

    def write(path: Path, without: Collection[int]) -> None:
        remaining = {name: np.delete(array, list(without), axis=0) for name, array in per_row_arrays.items()}
        np.savez(path, **{**arrays, **remaining})

    return write, _order_rows(list(per_row_arrays.values()), min(row_count, size))


def _extract_npy(source: Path, size: int) -> tuple[Extract, NDArray[np.int64]]:
    array = np.load(source, mmap_mode="r")[:size]

    def write(path: Path, without: Collection[int]) -> None:
        np.save(path, np.delete(array, list(without), axis=0))

    return write, _order_rows([array], len(array))


def _extract_parquet(source: Path, size: int) -> tuple[Extract, NDArray[np.int64]]:
    import pyarrow.parquet  # an optional dependency, which a task that reads Parquet usually has

    with pyarrow.parquet.ParquetFile(source) as file:
        first_batch = islice(file.iter_batches(size), 1)
        table = pyarrow.Table.from_batches(first_batch, file.schema_arrow)

    def write(path: Path, without: Collection[int]) -> None:
        is_kept = [row not in without for row in range(len(table))]
        pyarrow.parquet.write_table(table.filter(is_kept), path)

    numbers = []
    for column in table.columns:
        if pyarrow.types.is_integer(column.type) or pyarrow.types.is_floating(column.type):
            numbers.append(column.to_numpy())
    return write, _order_rows(numbers, len(table))


def _extract_folder(source: Path) -> tuple[Extract, int]:
    """Treat the files of the most frequent type as the rows.

    An extract contains an evenly spaced sample of these files, and every file of any other type.
    """
    files = [file for file in list_matching(source, "**/*") if file.is_file()]
    suffix_counts = Counter(file.suffix for file in files)
    suffix = max(suffix_counts, key=lambda candidate: suffix_counts[candidate])
    if suffix_counts[suffix] < _MIN_FILES:
        raise ValueError(f"{source} does not have one file per example")
    stride = math.ceil(suffix_counts[suffix] / EXTRACT_ROWS)
    rows = [file for file in files if file.suffix == suffix][::stride]
    others = [file for file in files if file.suffix != suffix]

    def write(path: Path, without: Collection[int]) -> None:
        remaining = [file for row, file in enumerate(rows) if row not in without]
        for file in others + remaining:
            copy = path / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)

    if sum(file.stat().st_size for file in (*others, *rows)) > _MAX_BYTES:
        raise ValueError(f"an extract of {source} has more than {_MAX_BYTES} bytes")
    return write, len(rows)


def _order_rows(arrays: Sequence[NDArray[Any]], row_count: int) -> NDArray[np.int64]:
    """Return the row indices of equally long arrays, with the most extreme rows first.

    Above `EXTRACT_ROWS` rows the original order is kept, because only small extracts get leave-one-out checks.
    """
    flat = [array.reshape(row_count, -1) for array in arrays if array.dtype.kind in "iuf"]  # integers and floats only
    if not flat or row_count > EXTRACT_ROWS:
        return np.arange(row_count)
    table = np.concatenate(flat, axis=1).astype(np.float64)  # shape (rows, numbers per row)
    has_values = ~np.isnan(table).all(axis=0)
    return _extreme_first(table[:, has_values])


def _extreme_first(table: NDArray[np.float64]) -> NDArray[np.int64]:
    """Order the rows by the number of columns in which they hold the unique maximum or minimum, most first."""
    extreme_counts = np.zeros(len(table), np.int64)
    for extremes in (np.nanmax(table, axis=0), np.nanmin(table, axis=0)):
        is_extreme = table == extremes
        is_unique = is_extreme.sum(axis=0) == 1
        extreme_counts += (is_extreme & is_unique).sum(axis=1)
    return np.argsort(-extreme_counts, kind="stable")
