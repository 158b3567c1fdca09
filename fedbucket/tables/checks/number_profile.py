"""Summarise all values of a numeric or date column in constant memory, to find placeholders and other units.

A *placeholder* is a value that stands for a missing one, such as 365243 days or 1900-01-01. A column's *size* is the
median magnitude of its values other than 0. A profile has no noise, so it stays at the site.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import numpy as np

from fedbucket.tables.blocks.tally import find_quantiles
from fedbucket.tables.detect.missing_codes import USUAL_CODES
from fedbucket.tables.rows.encoding import Floats

MAX_SCALE_POINTS = 10  # with so few distinct values, a column is a scale or a list of codes
_KEPT_EXTREMES = 16  # distinct values at each end
_BINS_PER_DECADE = 200  # gives a size to within 1 %
_MIN_PLACEHOLDER_ROWS = 5
# Distances from the other values, as multiples of their range. The small one suffices only for one frequent date, 0
# or usual code such as 99, because a top bracket or a long tail of round numbers has small gaps too.
_PLACEHOLDER_GAP = 0.5
_WIDE_GAP = 3.0
_MAX_GROUP_SIZE = 3  # such as 1899-12-30 and 1900-01-01
_MAX_GROUPS = 3
_KEPT_PERSONS = 1000
_MAX_PLACEHOLDERS = _MAX_GROUPS * _MAX_GROUP_SIZE
_OFTEN_ZERO = 0.3  # from this share of the rows on, a count's zeros are taken to be real


@dataclass
class NumberProfile:
    """The outermost values of a column, and a histogram of its magnitudes.

    Attributes:
        rows: the number of rows with a value.
        extremes: the number of rows with each of the smallest and the largest values.
        magnitudes: the number of rows other than 0 in each bin of a logarithmic scale.
        is_count: whether all values are whole numbers from 0 on.
        values_by_person: for the first persons with values other than 0, enough of these to tell if one is real.
        is_date: whether the values are ordinal days.
    """

    rows: int = 0
    extremes: dict[float, int] = field(default_factory=dict)
    magnitudes: Counter[int] = field(default_factory=Counter)
    is_count: bool = True
    values_by_person: dict[int, set[float]] = field(default_factory=dict)
    is_date: bool = False

    def add(self, numbers: Floats) -> None:
        """Count more values. NaN is a missing value."""
        values, counts = np.unique(numbers[np.isfinite(numbers)], return_counts=True)
        self.rows += int(counts.sum())
        self.is_count = self.is_count and np.array_equal(values, np.abs(np.round(values)))
        self.magnitudes.update(_bin_magnitudes(values, counts))

        inner = slice(_KEPT_EXTREMES, -_KEPT_EXTREMES)
        outer = Counter(dict(zip(np.delete(values, inner).tolist(), np.delete(counts, inner).tolist(), strict=True)))
        outer.update(self.extremes)
        ascending = sorted(outer.items())
        del ascending[inner]
        self.extremes = dict(ascending)

    def add_persons(self, numbers: Floats, persons: np.ndarray) -> None:
        """Record whose the values other than 0 are. `persons` has a number that identifies each row's person."""
        is_counted = np.isfinite(numbers) & (numbers != 0)
        for person, value in zip(persons[is_counted].tolist(), numbers[is_counted].tolist(), strict=True):
            if len(self.values_by_person) == _KEPT_PERSONS:
                return
            values = self.values_by_person.setdefault(person, set())
            if len(values) <= _MAX_PLACEHOLDERS:
                values.add(value)

    def find_persons_with_size(self) -> set[int]:
        """Return the recorded persons who have a value other than 0 and the placeholders."""
        placeholders = set(self.find_placeholders())
        return {person for person, values in self.values_by_person.items() if values - placeholders}

    def find_placeholders(self) -> list[float]:
        """Return the frequent values that lie far from all others, in ascending order."""
        remaining = sorted(self.extremes)
        placeholders = []
        for _ in range(_MAX_GROUPS):  # 9999-12-31 must be set aside before 1900-01-01 stands out
            distant = self._find_distant_group(remaining)
            placeholders += [value for value in distant if self._may_be_placeholder(value)]
            remaining = [value for value in remaining if value not in distant]
        return sorted(placeholders)

    def count_real_magnitudes(self) -> Counter[int]:
        """Return `magnitudes` without the placeholders."""
        placeholders = self.find_placeholders()
        counts = [self.extremes[value] for value in placeholders]
        return self.magnitudes - _bin_magnitudes(np.array(placeholders), np.array(counts))

    def _find_distant_group(self, ascending: Sequence[float]) -> Sequence[float]:
        """Return the fewest values at one end that lie far from the others; empty if there are none."""
        largest_size = min(_MAX_GROUP_SIZE, len(ascending) - MAX_SCALE_POINTS)
        for size in range(1, largest_size + 1):
            for outermost_first in (ascending[::-1], ascending):
                group = outermost_first[:size]
                others = outermost_first[size:]
                widths = _PLACEHOLDER_GAP if size == 1 and self._is_suspect(group[0]) else _WIDE_GAP
                if abs(group[-1] - others[0]) >= widths * abs(others[0] - others[-1]):
                    return group
        return ()

    def _is_suspect(self, value: float) -> bool:
        """Return whether a value is frequent, and of a kind that often stands for a missing one."""
        is_usual = self.is_date or value == 0 or value in USUAL_CODES
        return is_usual and self._may_be_placeholder(value)

    def _may_be_placeholder(self, value: float) -> bool:
        rows = self.extremes[value]
        if value == 0 and self.is_count and rows >= _OFTEN_ZERO * self.rows:
            return False
        return rows >= _MIN_PLACEHOLDER_ROWS


def confirm_placeholders(profiles: Sequence[NumberProfile]) -> list[set[float]]:
    """Return each file's placeholders: its values that are one in some file, and lie beyond all files' other values.

    There are none if most rows have such values, which may then well be real.
    """
    candidates = {value for profile in profiles for value in profile.find_placeholders()}
    others = {value for profile in profiles for value in profile.extremes} - candidates
    outlying = {value for value in candidates if not min(others) < value < max(others)}
    outlying_rows = sum(profile.extremes.get(value, 0) for profile in profiles for value in outlying)
    if outlying_rows >= sum(profile.rows for profile in profiles) / 2:
        outlying = set()
    return [outlying & profile.extremes.keys() for profile in profiles]


def measure_size(profiles: Iterable[NumberProfile], min_rows: int) -> float | None:
    """Return the size of the pooled values without placeholders; None if fewer than `min_rows` are other than 0."""
    magnitudes = sum((profile.count_real_magnitudes() for profile in profiles), Counter[int]())
    if magnitudes.total() < min_rows:
        return None
    (median_bin,) = find_quantiles(list(magnitudes), list(magnitudes.values()), [0.5])
    return float(10 ** (median_bin / _BINS_PER_DECADE))


def _bin_magnitudes(values: Floats, counts: np.ndarray) -> Counter[int]:
    is_nonzero = values != 0
    bins = np.floor(_BINS_PER_DECADE * np.log10(np.abs(values[is_nonzero]))).astype(np.int64)
    first_bin = bins.min(initial=0)
    rows = np.bincount(bins - first_bin, counts[is_nonzero]).astype(np.int64)
    occupied = np.flatnonzero(rows)
    return Counter(dict(zip((first_bin + occupied).tolist(), rows[occupied].tolist(), strict=True)))
