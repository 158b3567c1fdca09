"""Find rows that two exports share, as when a later one includes an earlier one. This never runs in a round.

Each file or sheet keeps a sample of its rows. A row's numbers decide whether it is sampled, so two copies of a row are
sampled together. Rows are then compared by all their cells, including those that no study reads.
"""

import math
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from fedbucket.tables.detect.totals import FindLines, Numbers
from fedbucket.tables.formats.normalising import name_key

_SAMPLED_ROWS = 400
_MIN_SHARED = 12
_OVER_CHANCE = 10  # how many times the rows must be shared that the duplicates within each part let one expect


class _Sampled(NamedTuple):
    rank: float
    line: int
    content: int


class RowSample:
    """A sample of one part's rows.

    Args:
        numeric: the columns of the numbers that `add` gets.
        partitions: the folders such as "year=2024" that the part lies in, which are columns too.
    """

    def __init__(self, header: Sequence[str], numeric: Sequence[str], partitions: Sequence[str]) -> None:
        self._names = list(map(name_key, header))
        self._weights = np.array([math.sqrt(zlib.crc32(name_key(name).encode()) % 10_007 + 0.5) for name in numeric])
        self._partitions = tuple(partitions)
        self.rows: list[_Sampled] = []

    @np.errstate(all="ignore")
    def add(self, numbers: Numbers, find_lines: FindLines) -> None:
        """Sample from the next rows. `numbers` has the shape (n, columns), with NaN for any other cell."""
        ranks = np.nan_to_num((np.nan_to_num(numbers) * self._weights).sum(axis=1) % 1)
        lowest = np.argsort(ranks, kind="stable")[:_SAMPLED_ROWS]
        if len(self.rows) == _SAMPLED_ROWS:
            lowest = lowest[ranks[lowest] < self.rows[-1].rank]
        for rank, line in zip(ranks[lowest].tolist(), find_lines(lowest.tolist()), strict=True):
            cells = frozenset(zip(self._names, map(str.strip, line.cells), strict=False))
            self.rows.append(_Sampled(rank, line.number, hash((self._partitions, cells))))
        self.rows = sorted(self.rows)[:_SAMPLED_ROWS]

    @property
    def duplicates(self) -> int:
        """How many sampled rows equal an earlier one."""
        return len(self.rows) - len({row.content for row in self.rows})

    def find_repeated_block(self) -> tuple[int, int] | None:
        """Return a line and its later copy, if many rows recur at that same distance, and few at any other."""
        by_content = sorted(self.rows, key=lambda row: (row.content, row.line))
        pairs = sorted((row.line, copy.line) for row, copy in pairwise(by_content) if row.content == copy.content)
        for distance, rows in Counter(copy - line for line, copy in pairs).most_common(1):
            if distance >= _MIN_SHARED and rows >= max(_MIN_SHARED, _OVER_CHANCE * (len(pairs) - rows)):
                return next((line, copy) for line, copy in pairs if copy - line == distance)
        return None


class Overlap(NamedTuple):
    """Two samples by their positions, and the line of a shared row in each."""

    earlier: int
    later: int
    earlier_line: int
    later_line: int


def list_overlaps(samples: Sequence[RowSample]) -> Iterator[Overlap]:
    """Yield the pairs of samples that share far more rows than chance explains."""
    first_places: dict[int, tuple[int, int]] = {}
    for later, sample in enumerate(samples):
        shared: dict[int, list[Overlap]] = {}
        for content, line in {row.content: row.line for row in sample.rows}.items():
            earlier, earlier_line = first_places.setdefault(content, (later, line))
            if earlier != later:
                shared.setdefault(earlier, []).append(Overlap(earlier, later, earlier_line, line))
        for earlier, rows in shared.items():
            if len(rows) >= max(_MIN_SHARED, _OVER_CHANCE * _expect_shared(samples[earlier], sample)):
                yield min(rows)


def _expect_shared(first: RowSample, second: RowSample) -> float:
    pairs_within = math.comb(len(first.rows), 2) + math.comb(len(second.rows), 2)
    pairs_between = len(first.rows) * len(second.rows)
    return (first.duplicates + second.duplicates + 1) * pairs_between / max(pairs_within, 1)
