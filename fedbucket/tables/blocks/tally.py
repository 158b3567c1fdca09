"""Exact counts of more distinct values than fit into memory, by an external merge sort.

The table checks use this to count repeated rows and identifiers. Whenever the buffer is full, it is written to disk as
a *run*: sorted records of a value and its count. A run is divided into *pages*, so that it can be read in ranges.
"""

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.tables.blocks.spill import SpillFile

_BUFFERED_VALUES = 2**19  # this many values are sorted or merged at a time
_PAGE = 1024  # distinct values per page on disk; only the first value of each page stays in memory

Counted = tuple[NDArray[Any], NDArray[np.int64]]
"""Distinct values in ascending order, and how often each occurs."""


class Groups(NamedTuple):
    """How the values of a `Tally` repeat.

    Attributes:
        distinct: the number of distinct values.
        total: the number of all values.
        largest: how often the most frequent value occurs.
    """

    distinct: int
    total: int
    largest: int


class _Run(NamedTuple):
    """Sorted records in the file: their offset in bytes, their number, and the first value of each page."""

    offset: int
    length: int
    page_starts: NDArray[Any]


class Tally:
    """Counts values of one NumPy type, without NaN. If they are many, they go to a `SpillFile`.

    Args:
        source: the table that the values come from, which determines the scratch folder.

    Example:
        tally = Tally(source)
        tally.add(np.array([7, 7, 3]))
        tally.summarise() == Groups(distinct=2, total=3, largest=2)
    """

    def __init__(self, source: str | Path = "") -> None:
        self.total = 0
        self._source = source
        self._buffered: list[NDArray[Any]] = []
        self._spilled = 0  # how many of the `total` values are on disk; the others are in the buffer
        self._runs: list[_Run] = []
        self._file: SpillFile | None = None

    def add(self, values: NDArray[Any]) -> None:
        """Count more values; raises ScratchError if the scratch folder cannot take them."""
        if not len(values):
            return
        if self.total - self._spilled >= _BUFFERED_VALUES:
            self._spill()
        self._buffered.append(values)
        self.total += len(values)

    def __iter__(self) -> Iterator[Counted]:
        """Yield all counts in parts, in ascending order of their values."""
        if not self._runs:
            if self._buffered:
                yield np.unique(np.concatenate(self._buffered), return_counts=True)
            return
        if self._buffered:
            self._spill()
        # Divide the values into ranges that each cover about `_BUFFERED_VALUES` records of all runs together. Each
        # page start stands for `_PAGE` records, so every `pages_per_range`-th start, in sorted order, begins a range.
        pages_per_range = _BUFFERED_VALUES // _PAGE
        page_starts = np.sort(np.concatenate([run.page_starts for run in self._runs]))
        range_starts = list(np.unique(page_starts[::pages_per_range]))
        range_ends = [*range_starts[1:], None]
        for low, high in zip(range_starts, range_ends, strict=True):
            records = np.concatenate([self._read_range(run, low, high) for run in self._runs])
            values, indices = np.unique(records["value"], return_inverse=True)
            yield values, np.bincount(indices, weights=records["count"]).astype(np.int64)

    def summarise(self) -> Groups:
        """Return the numbers of distinct and of all values, and the count of the most frequent value."""
        distinct = 0
        largest = 0
        for _, counts in self:
            distinct += len(counts)
            largest = max(largest, int(counts.max()))
        return Groups(distinct, self.total, largest)

    def count_between(self, low: float, high: float) -> int:
        """Return how many values are above `low` and at most `high`."""
        total = 0
        for values, counts in self:
            is_inside = (low < values) & (values <= high)
            total += int(counts[is_inside].sum())
        return total

    def _spill(self) -> None:
        values, counts = np.unique(np.concatenate(self._buffered), return_counts=True)
        records = np.empty(len(values), _record_type(values))
        records["value"] = values
        records["count"] = counts
        if self._file is None:
            self._file = SpillFile(self._source)
        offset = self._file.append(records)
        page_starts = values[::_PAGE].copy()  # a view would keep all of `values` in memory
        self._runs.append(_Run(offset, len(values), page_starts))
        self._buffered = []
        self._spilled = self.total

    def _read_range(self, run: _Run, low: Any, high: Any) -> NDArray[Any]:
        """Return the records of a run with `low <= value < high`. A `high` of None sets no upper limit."""
        assert self._file is not None, "writing a run creates the file"
        record_type = _record_type(run.page_starts)
        # `searchsorted` counts the pages that start below a value. The last page that starts below `low` may hold it.
        first_page = max(int(np.searchsorted(run.page_starts, low)) - 1, 0)
        start = _PAGE * first_page
        if high is None:
            stop = run.length
        else:
            stop_page = int(np.searchsorted(run.page_starts, high))
            stop = min(_PAGE * stop_page, run.length)
        records = self._file.read(run.offset + start * record_type.itemsize, record_type, stop - start)
        is_wanted = records["value"] >= low
        if high is not None:
            is_wanted &= records["value"] < high
        wanted: NDArray[Any] = records[is_wanted]
        return wanted


def _record_type(values: NDArray[Any]) -> np.dtype[Any]:
    return np.dtype([("value", values.dtype), ("count", np.uint32)])


def hash_texts(texts: Sequence[str]) -> NDArray[np.int64]:
    """Return a 64-bit hash of each text. The hashes are valid only within this process."""
    return np.fromiter(map(hash, texts), np.int64, len(texts))


def find_ranked(parts: Iterable[Counted], ranks: NDArray[Any]) -> NDArray[np.float64]:
    """Return the values at these zero-based ranks, in the ascending order of all counted values."""
    numbers = np.full(len(ranks), np.nan)
    earlier_count = 0
    for values, counts in parts:
        # Each value's ranks end just before its entry in `ends`: the counts [2, 3] give [2, 5], for ranks 0–1 and 2–4.
        ends = earlier_count + np.cumsum(counts)
        is_here = (earlier_count <= ranks) & (ranks < ends[-1])
        numbers[is_here] = values[np.searchsorted(ends, ranks[is_here], "right")]
        earlier_count = int(ends[-1])
    return numbers


def find_quantiles(values: Sequence[float], counts: Sequence[int], shares: Sequence[float]) -> list[float]:
    """Return the quantiles of `values`, where each occurs as often as `counts` says, as `np.quantile` would."""
    order = np.argsort(values)
    counted = [(np.array(values)[order], np.array(counts, np.int64)[order])]
    ranks = np.array(shares) * (sum(counts) - 1)
    below = find_ranked(counted, np.floor(ranks))
    above = find_ranked(counted, np.ceil(ranks))
    fractional_parts = ranks % 1
    interpolated = below + (above - below) * fractional_parts
    return [float(quantile) for quantile in interpolated]
