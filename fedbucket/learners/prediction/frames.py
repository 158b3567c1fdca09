"""Convert a data frame to the text that a CSV file would hold, so that the same code parses frames and files."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import date, datetime, time
from functools import cached_property
from itertools import islice
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.extras import require_extra
from fedbucket.files import private_scratch
from fedbucket.learners.prediction.site_column import SAMPLED_ROWS, choose_site_column, list_other_columns
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric, Table
from fedbucket.protocol.settings.file_format import NEWEST_READING
from fedbucket.tables.formats.cells import cell_to_number
from fedbucket.tables.formats.raw import Indices, RawColumn, count_days, typed_text
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.formats.sources import RawBlock, tidy_names
from fedbucket.tables.rows.parsing import parse_raw
from fedbucket.tables.rows.respelling import respell_text_block, with_twin_levels

_BLOCK_ROWS = 50_000
# The types of NumPy whose numbers survive as text. A float32 does not: 1.3 must not become 1.29999995.
_EXACT_TYPES = ("float64", "int64", "int32", "int16", "int8")


class _NumberCells(RawColumn):
    """Numbers that their text would give back exactly. They become text only if that is asked for."""

    def __init__(self, numbers: NDArray[Any]) -> None:
        self._numbers = numbers

    @cached_property
    def _cells(self) -> list[str]:
        return list(map(_format_cell, self._numbers))

    def __len__(self) -> int:
        return len(self._numbers)

    def take(self, rows: Indices) -> RawColumn:
        return _NumberCells(self._numbers[rows])

    def plain_numbers(self, thousands: str) -> tuple[NDArray[np.float64], Indices]:
        is_finite = np.isfinite(self._numbers)
        return np.where(is_finite, self._numbers, np.nan), np.flatnonzero(~is_finite)


def frame_blocks(table: Table, frame: Any, reading_version: int = NEWEST_READING) -> Iterator[Block]:
    """Yield the model's input columns in blocks of rows. `frame` is a data frame or a mapping from names to columns.

    Raises:
        TaskError: the frame has no named columns, lacks an input, or has columns of different lengths.
    """
    columns = _select_columns(table, frame)
    lengths = {len(values) for values in columns.values()}
    if len(lengths) > 1:
        raise TaskError(f"expected columns of one length, got lengths from {min(lengths)} to {max(lengths)}")
    row_count = lengths.pop()
    declared = with_twin_levels(FileFormat(reading_version=reading_version), table)
    for start in range(0, row_count, _BLOCK_ROWS):
        block = {
            name: _read_cells(table.columns.get(name), values[start : start + _BLOCK_ROWS], table.version)
            for name, values in columns.items()
        }
        if table.version == 1:  # the older schema version takes cells as text, without parsing them first
            yield respell_text_block(table, {name: cells.texts() for name, cells in block.items()}, declared)
        else:
            yield parse_raw(table.columns, RawBlock(block, separator=""), declared)


@contextmanager
def open_as_file(table: Any, argument: str) -> Iterator[str | Path]:
    """Yield a path to `table`. A data frame is written to a private temporary file, which is deleted on exit.

    Args:
        table: a path or a data frame.
        argument: the name of the user's argument. Errors show it instead of the temporary path.
    """
    if isinstance(table, str | Path):
        yield table
        return
    require_extra("parquet")
    from fedbucket.tables.schema.data_frames import format_frame

    with private_scratch() as scratch:
        (scratch / argument).write_bytes(format_frame(table, argument))
        try:
            yield scratch / argument
        except TaskError as error:
            raise TaskError(str(error).replace(str(scratch / argument), argument)) from None


def as_mapping(frame: Any) -> Any:
    """Return a pandas frame, an Arrow stream or a mapping as columns by label. A stream can be read only once."""
    # A pandas frame can be an Arrow stream too. It has `keys`, and is handled by the next branch.
    is_arrow_stream = hasattr(frame, "__arrow_c_stream__") and hasattr(frame, "schema")
    if is_arrow_stream and not hasattr(frame, "keys"):
        import pyarrow

        arrow_table = pyarrow.table(frame)
        frame = dict(zip(arrow_table.column_names, arrow_table.columns, strict=True))
    elif hasattr(frame, "reset_index") and hasattr(frame, "columns"):  # a named index counts as a column
        index_names = [name for name in frame.index.names if name is not None and name not in frame]
        frame = frame.reset_index(index_names)
    if not hasattr(frame, "keys"):
        raise TaskError(f"expected a data frame or a dict of columns, got {type(frame).__name__}")
    return frame


def read_site_column(table: Table, frame: Any, identify: Callable[[str], str | None]) -> tuple[str, list[str]] | None:
    """Return the name and the cells of the column that names each row's site, in a frame from `as_mapping`."""
    labels = list(frame.keys())
    names = [str(label) for label in labels]
    columns = {name: frame[labels[names.index(name)]] for name in list_other_columns(table, names)}
    columns = {name: values for name, values in columns.items() if not _is_scalar(values)}
    samples = {name: list(map(_format_cell, islice(values, SAMPLED_ROWS))) for name, values in columns.items()}
    name = choose_site_column(samples, identify, table.site_column)
    if name is None:
        return None
    return name, list(map(_format_cell, _list_values(columns[name])))


def _is_scalar(values: Any) -> bool:
    return isinstance(values, str) or not hasattr(values, "__len__")


def _select_columns(table: Table, frame: Any) -> dict[str, Any]:
    """Return the values of each of the model's inputs."""
    frame = as_mapping(frame)
    labels = list(frame.keys())
    names = _name_columns(table, labels)
    missing = [name for name in table.inputs if name not in names]
    if missing:
        raise TaskError(f"the data frame lacks columns that the model needs: {', '.join(map(repr, missing))}")
    duplicates = [name for name in table.inputs if names.count(name) > 1]
    if duplicates:
        raise TaskError(f"expected each column once in the data frame, got {duplicates[0]!r} more than once")

    columns = {name: frame[labels[names.index(name)]] for name in table.inputs}
    for name, values in columns.items():
        if _is_scalar(values):
            raise TaskError(f"expected a sequence of values for {name!r}, got a single value: put it in a list")
    return {name: _list_values(values) for name, values in columns.items()}


def _name_columns(table: Table, labels: list[Any]) -> list[str]:
    """Return the frame's column names, in the model's spelling where possible.

    A column takes the name of a model input if `tidy_names` normalises both names to the same text, unless another
    column already has the input's exact name.
    """
    names = [str(label).strip() for label in labels]
    absent = sorted(set(table.inputs) - set(names))
    spellings = dict(zip(tidy_names(absent), absent, strict=True))
    return [spellings.get(tidy, name) for name, tidy in zip(names, tidy_names(labels), strict=True)]


def _list_values(values: Any) -> Any:
    """Return a column as a sequence of plain values, without a Series' index."""
    values = getattr(values, "array", values)  # a pandas Series keeps its values in `array`
    is_stream = hasattr(values, "__arrow_c_stream__")
    has_arrow_dtype = hasattr(getattr(values, "dtype", None), "pyarrow_dtype")
    if not is_stream and not has_arrow_dtype:
        return values
    import pyarrow

    if is_stream:
        column = pyarrow.chunked_array(values)
    else:
        column = pyarrow.array(values)
    if not column.null_count and (pyarrow.types.is_float64(column.type) or pyarrow.types.is_integer(column.type)):
        return column.to_numpy(zero_copy_only=False)
    if pyarrow.types.is_float32(column.type):
        # Convert through text, as for a study's files, so that 1.3 does not become 1.29999995.
        column = column.cast(pyarrow.string()).cast(pyarrow.float64())
    return column.to_pylist()


def _read_cells(column: Numeric | Category | Date | None, values: Any, schema_version: int) -> RawColumn:
    is_exact = str(getattr(values, "dtype", "")) in _EXACT_TYPES and not np.ma.isMaskedArray(values)
    if is_exact and isinstance(column, Numeric) and not column.duration and np.ndim(values) == 1:
        return _NumberCells(np.asarray(values))
    return RawColumn(_format_cells(column, values, schema_version))


def _format_cells(column: Numeric | Category | Date | None, values: Any, schema_version: int) -> list[str]:
    """Return a column's values as text, in the spelling that the schema expects.

    `column` is None for the texts or image paths that an encoder reads, which are not among the schema's columns.
    """
    if isinstance(column, Numeric) and column.duration:
        day_texts = [typed_text(count_days(value)) for value in values]  # empty for a value that is not a duration
        return [text or _format_cell(value) for text, value in zip(day_texts, values, strict=True)]
    if isinstance(column, Date) and schema_version == 1:  # later versions read an ISO date under any format
        return [_format_cell(value, column.format) for value in values]
    if not isinstance(column, Category):
        return [_format_cell(value) for value in values]

    # pandas reads the level "007" as 7, and "1.50" as 1.5. Map such a number back, unless several levels share it.
    numbers = [cell_to_number(level) for level in column.levels]
    level_by_number = {
        number: level for number, level in zip(numbers, column.levels, strict=True) if numbers.count(number) == 1
    }

    def spell(value: Any) -> str:
        level = level_by_number.get(float(value)) if _is_number(value) else None
        return level or _format_cell(value)

    if hasattr(values, "categories"):  # of pandas, in which a missing value has the code −1
        spellings = np.array([*map(spell, values.categories), spell(np.nan)], object)
        return list(spellings[values.codes])
    return [value if type(value) is str else spell(value) for value in values]


def _is_number(value: Any) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)


def _format_cell(value: Any, date_format: str | None = None) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, np.datetime64):
        value = value.astype("datetime64[us]").item()
    if value is None:
        return ""
    if isinstance(value, date):
        return _format_date(value, date_format)
    if _is_number(value):
        return str(value).removesuffix(".0")
    return str(value)


def _format_date(value: date, date_format: str | None) -> str:
    if value != value:  # pandas' missing date, NaT, is unequal to itself
        return ""
    if date_format:
        return value.strftime(date_format)
    if isinstance(value, datetime) and value.time() == time():  # midnight
        return str(value.date())
    return str(value)
