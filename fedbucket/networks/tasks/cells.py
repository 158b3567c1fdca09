"""Read a script's data frames and series, of pandas or Polars, so that each cell's number depends on that cell alone.

A reader such as `read_csv` gives a column the type that suits all its rows. One cell can therefore turn integers into
floats, or numbers and Booleans into text. Here, every type gives the same float64 values.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.networks.tasks.code import INVALID_CODE
from fedbucket.protocol.notices import Notice
from fedbucket.wording import join_first_few

GUESSED_FROM_ROWS = "A private study's ε may not hold if a column's type or name was guessed from the data."
RECIPE = 'Read the file by the recipe under "Read a file without guessing", in docs/how-to/private-training.md.'

_FLAGS = {"true": 1.0, "false": 0.0}
_NUMERIC_KINDS = "biuf"  # NumPy's dtype kinds: Boolean, signed integer, unsigned integer and float
_MAX_NAMED_COLUMNS = 8
_HOW_TO_STOP = (
    "Convert the values to numbers. To stop a running study, end the script with Ctrl-C, and ask the coordinator to "
    "run `fedbucket stop`. No privacy guarantee covers your reaction."
)


@dataclass(frozen=True)
class Numbers:
    """The cells of a data frame or a series.

    Attributes:
        values: shape (rows, columns) for a frame, and (rows, …) for a series. A cell without a number is NaN.
        names: the name of each column. A series has one, which may be empty.
        text_counts: for each column, the number of cells that are neither numbers nor missing.
        is_integer_series: whether a series was stored as integers or Booleans. One cell can change that.
        is_private: whether no cell may cause an error, or decide a dtype.
    """

    values: NDArray[np.float64]
    names: Sequence[str]
    text_counts: Sequence[int]
    is_frame: bool
    is_integer_series: bool = False
    is_private: bool = False

    def __len__(self) -> int:
        return len(self.values)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of `values`."""
        return self.values.shape

    @property
    def columns(self) -> Sequence[str]:
        """A frame's header; empty for a series."""
        return self.names if self.is_frame else ()

    def list_without_numbers(self) -> list[int]:
        """Return the positions of the columns that have rows, but no number."""
        if not self.values.size:
            return []
        by_column = self.values if self.is_frame else self.values.reshape(-1, 1)
        return list(map(int, np.flatnonzero(np.isnan(by_column).all(axis=0))))

    def quote(self, position: int) -> str:
        """Return a column's name for a message."""
        return repr(self.names[position]) if self.names[position] else "an unnamed series"


def is_frame_or_series(value: Any) -> bool:
    """Return whether a value is a data frame or a series that has not been read yet."""
    return hasattr(value, "to_numpy")


def is_frame(value: Any) -> bool:
    """Return whether a value is a data frame that has not been read yet."""
    return is_frame_or_series(value) and len(value.shape) == 2 and hasattr(value, "columns")


def read_header(frame: Any) -> list[str]:
    """Return the names of a frame's columns as text."""
    return list(map(str, frame.columns))


def read_numbers(part: Any, *, is_private: bool) -> Numbers:
    """Read a series, or all columns of a frame in their own order."""
    if is_frame(part):
        header = read_header(part)
        return _read_frame(part, header, range(len(header)), is_private)
    cells = _to_array(part)
    values, text_count = _read_cells(part, cells)
    name = getattr(part, "name", None)
    return Numbers(
        values,
        names=["" if name is None else str(name)],
        text_counts=[text_count],
        is_frame=False,
        is_integer_series=cells.ndim == 1 and cells.dtype.kind in "biu",
        is_private=is_private,
    )


def read_named_columns(frame: Any, names: Sequence[str], *, is_private: bool) -> Numbers:
    """Read the named columns of a frame. A missing column is 0, and columns of one name are added."""
    positions = {name: position for position, name in enumerate(names)}
    destinations = [positions.get(name) for name in read_header(frame)]
    return _read_frame(frame, names, destinations, is_private)


def _read_frame(frame: Any, names: Sequence[str], destinations: Sequence[int | None], is_private: bool) -> Numbers:
    """Read one column at a time, because converting a whole frame would give all columns a common type."""
    by_column = np.zeros((len(names), len(frame)))
    text_counts = [0] * len(names)
    indexer = getattr(frame, "iloc", frame)  # Polars indexes the frame itself by position
    for source, destination in enumerate(destinations):
        if destination is None:
            continue
        column = indexer[:, source]
        cells = _to_array(column)
        if cells.ndim > 1:  # each cell is a list of Polars
            cells = np.full(len(frame), "a list")
        values, text_count = _read_cells(column, cells)
        with np.errstate(all="ignore"):
            by_column[destination] += values
        text_counts[destination] += text_count
    return Numbers(by_column.T, names, text_counts, is_frame=True, is_private=is_private)


def _to_array(column: Any) -> NDArray[Any]:
    try:
        cells: NDArray[Any] = column.to_numpy()
    except Exception:  # noqa: BLE001 - one huge integer makes Polars choose 128 bits, which NumPy lacks
        cells = np.fromiter(column.to_list(), object)
    return cells


def _read_cells(column: Any, cells: NDArray[Any]) -> tuple[NDArray[np.float64], int]:
    """Return a column's numbers, and how many of its cells are neither numbers nor missing."""
    if cells.dtype.kind in _NUMERIC_KINDS:
        return np.add(cells, 0.0, dtype=np.float64), 0  # adding 0 turns -0, which no integer column has, into 0
    if cells.dtype == object and hasattr(column, "isna"):  # pandas has several markers for a missing value
        cells = np.where(column.isna(), math.nan, cells)
    numbers = [_read_cell(cell) for cell in cells.flat]
    values = np.array(numbers, np.float64).reshape(cells.shape) + 0.0  # None becomes NaN
    return values, numbers.count(None)


def _read_cell(cell: Any) -> float | None:
    """Return a cell's number, NaN if it is missing, and None if it holds anything else."""
    if cell is None:
        return math.nan
    if isinstance(cell, str):
        return _read_text(cell)
    if isinstance(cell, complex | np.complexfloating):  # one such cell makes pandas store all others as complex
        return float(cell.real) if cell.imag == 0 else None
    if isinstance(cell, np.datetime64 | np.timedelta64 | np.ndarray):  # `float` accepts some
        return None
    try:
        return float(cell)
    except OverflowError:  # a huge integer, which is infinite as text too
        return math.inf if cell > 0 else -math.inf
    except RuntimeError, TypeError, ValueError:
        return None


def _read_text(cell: str) -> float | None:
    text = cell.strip().lower()
    if not text:
        return math.nan
    if text in _FLAGS:
        return _FLAGS[text]
    if "_" in text:  # `float` would read the code 1_2 as 12
        return None
    try:
        return float(text)
    except ValueError:
        return None


def to_codes(values: NDArray[np.float64]) -> NDArray[np.int64]:
    """Convert floats to int64. A missing, fractional or huge value becomes a code that no embedding or loss accepts."""
    is_code = (values == np.trunc(values)) & (np.abs(values) < 2.0**63)
    return np.where(is_code, values, INVALID_CODE).astype(np.int64, order="C")


def count_fractions(values: NDArray[np.float64]) -> int:
    """Return how many values are finite, but not whole numbers."""
    return int(np.count_nonzero(np.isfinite(values) & (values != np.trunc(values))))


def describe_text(parts: Sequence[Numbers]) -> str | None:
    """Return a sentence that names the columns with text, but none of their values; None if there are none."""
    columns = []
    for part in parts:
        for position, count in enumerate(part.text_counts):
            if count:
                columns.append(f"{part.quote(position)} ({count:,} of {len(part):,} rows)")
    if not columns:
        return None
    return f"Some values are not numbers: {join_first_few(list(dict.fromkeys(columns)), _MAX_NAMED_COLUMNS)}."


def warn_of_cells(parts: Sequence[Numbers]) -> list[Notice]:
    """Return a private study's warnings: first of columns without any number, and then of text."""
    notices = []
    empty = [part.quote(position) for part in parts for position in part.list_without_numbers()]
    if empty:
        sentence = f"No value is a number in {join_first_few(list(dict.fromkeys(empty)), _MAX_NAMED_COLUMNS)}."
        detail = "The model learns nothing from such a column, and a private round is charged all the same."
        notices.append(Notice("data-doubt", sentence, detail, _HOW_TO_STOP))
    text = describe_text(parts)
    if text:
        notices.append(Notice("data-doubt", text, f"They count as missing (NaN). {GUESSED_FROM_ROWS}", RECIPE))
    return notices


def warn_of_fractions(part: Numbers) -> list[Notice]:
    """Return a warning if a frame or a series has values that `to_codes` makes invalid because they are fractional."""
    fractions = count_fractions(part.values)
    if not fractions:
        return []
    columns = join_first_few([part.quote(position) for position in range(len(part.names))], _MAX_NAMED_COLUMNS)
    sentence = f"The model or its loss takes {columns} as integers, but {fractions:,} of the values have a fraction."
    remedy = 'Correct them. If they are no codes or class labels, pass an array, as with to_numpy("float32").'
    return [Notice("data-doubt", sentence, "Their examples are invalid.", remedy)]
