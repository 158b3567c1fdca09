"""Convert a pandas, Polars or Arrow data frame to Parquet, so that the Python API can read it like a site's file."""

import sys
from collections import Counter
from datetime import datetime, time
from typing import Any

import pyarrow as pa

from fedbucket.protocol.errors import RequestError
from fedbucket.tables.formats.raw import typed_text
from fedbucket.tables.formats.sources import require_readable_width
from fedbucket.tables.schema.site_split import format_parquet

_MIDNIGHT = time(0, 0)


def format_frame(frame: Any, argument: str) -> bytes:
    """Return a data frame as the bytes of a Parquet file, keeping the columns' types.

    Args:
        argument: the name of the caller's argument that held the frame, for error messages.

    Raises:
        RequestError: `frame` is not a data frame, has no rows, or repeats a column name.
    """
    pandas = sys.modules.get("pandas")  # pandas is optional, and a caller with a pandas frame has imported it
    if pandas is not None and isinstance(frame, pandas.DataFrame):
        require_readable_width(argument, len(frame.columns))
        table = _convert_pandas(frame, argument)
    elif hasattr(frame, "__arrow_c_stream__") and hasattr(frame, "schema"):
        require_readable_width(argument, len(frame.schema))
        table = pa.table(frame)
        _require_unique_names(table.column_names, argument)
        table = _order_enums(table, frame)
    else:
        hint = ": call its collect()" if hasattr(frame, "collect") else ""
        expected = "expected a data frame of pandas, Polars or Arrow, or a path"
        raise RequestError(argument, f"{expected}, got {type(frame).__name__}{hint}")
    if not table.num_rows:
        raise RequestError(argument, "expected a data frame with rows, got an empty one")
    columns = [_make_storable(column) for column in table.columns]
    return format_parquet(pa.table(columns, table.column_names, metadata=table.schema.metadata))


def _require_unique_names(names: list[str], argument: str) -> None:
    for name, times in Counter(names).items():
        if times > 1:
            raise RequestError(argument, f"expected the column {name!r} once, got it {times} times: rename them")


def _order_enums(table: Any, frame: Any) -> Any:
    """Mark the Enum columns of a Polars frame as ordered, because older versions of Polars export them as unordered."""
    polars = sys.modules.get("polars")
    if polars is None or not isinstance(frame, polars.DataFrame):
        return table
    for index, (name, dtype) in enumerate(frame.schema.items()):
        if isinstance(dtype, polars.Enum):
            cells = table.column(index).combine_chunks()
            ordered = pa.DictionaryArray.from_arrays(cells.indices, cells.dictionary, ordered=True)
            table = table.set_column(index, name, ordered)
    return table


def _convert_pandas(frame: Any, argument: str) -> Any:
    """Return the Arrow table. A named index becomes a column, since it often holds the site or the person."""
    index_names = [name for name in frame.index.names if name is not None and name not in frame.columns]
    frame = frame.reset_index(index_names)
    frame = frame.reset_index(drop=True)  # discard the index's other levels
    frame.columns = [str(name) for name in frame.columns]
    _require_unique_names(list(frame.columns), argument)
    for name in frame.columns:
        column = frame[name]
        convertible = _make_convertible(column)
        if convertible is not column:  # assign only if needed: the time of an assignment grows with the frame's width
            frame[name] = convertible
    return pa.Table.from_pandas(frame, preserve_index=False)


def _make_convertible(column: Any) -> Any:
    """Return a pandas column in a form that Arrow can convert without an extension type."""
    if column.dtype.name == "category":  # Parquet keeps the order of levels only for strings
        return column.cat.rename_categories(_name_level)
    if hasattr(column, "sparse"):
        return column.sparse.to_dense()
    try:
        arrow_type = pa.array(column).type
        # Arrow would convert all cells to the first one's type, so that one date turns every number into a date.
        is_mixed = sys.modules["pandas"].api.types.infer_dtype(column) in ("mixed", "mixed-integer")
        is_extension = isinstance(arrow_type, pa.ExtensionType)  # such as periods or intervals
        has_own_zones = column.dtype == object and getattr(arrow_type, "tz", None) is not None  # or the first's zone
        needs_text = is_extension or has_own_zones or (is_mixed and not pa.types.is_nested(arrow_type))
    except pa.ArrowException, OverflowError:  # such as mixed types, or integers beyond 64 bits
        needs_text = True
    if needs_text:
        return column.astype(object).map(typed_text, na_action="ignore")
    return column


def _make_storable(column: Any) -> Any:
    """Return a column with categories and times of day as strings, and with plain types instead of view types.

    Polars exports `string_view` and `binary_view` columns, which some Arrow functions do not support.
    """
    arrow_type = column.type
    if pa.types.is_dictionary(arrow_type):
        whole = column.combine_chunks()
        level_names = [_name_level(level) for level in whole.dictionary.to_pylist()]
        levels = pa.array(level_names, pa.string())
        return pa.DictionaryArray.from_arrays(whole.indices.cast(pa.int32()), levels, ordered=arrow_type.ordered)
    if pa.types.is_time(arrow_type):
        texts = [typed_text(value) for value in column.to_pylist()]
        return pa.array(texts, pa.string())
    if pa.types.is_binary_view(arrow_type):
        return column.cast(pa.binary())
    if pa.types.is_string_view(arrow_type):
        return column.cast(pa.string())
    return column


def _name_level(level: Any) -> str:
    """Return a category's level as text, in the spelling that is also used when a trained model scores a frame."""
    if isinstance(level, bytes):
        return level.decode(errors="replace")
    if isinstance(level, datetime) and level.time() == _MIDNIGHT:
        return str(level.date())
    return "" if level is None else str(level)
