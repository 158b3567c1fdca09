"""Find the rows that sum up other rows: totals, subtotals and averages. This never runs in a round.

The evidence is arithmetic, so that it holds in any language. Where chance could explain it, the row must also have
the *signs* of a total: a usual word in its label, or a gap, which is an empty cell below a filled one.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence, Set
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.tables.formats.normalising import fold_text
from fedbucket.tables.formats.raw import Line

Numbers = NDArray[np.float64]
Cell = tuple[int, str]
"""A position in a line, and the text there."""
FindLines = Callable[[Sequence[int]], list[Line]]

_WORDS = (
    "(?:sub|sous)?tota(?:a?l|ls|le|ux)|sum(?:a|me|ma)?|somme|(?:gesamt|zwischen|ins)?(?:gesamt|summe|ergebnis)"
    "|average|mean|median|minimum|maximum|count|mittelwert|durchschnitt|moyenne|promedio|gemiddelde"
)
_HAS_WORD = re.compile(rf"\b(?:{_WORDS})\b")
_IS_WORD = re.compile(rf"\W*(?:grand )?(?:{_WORDS})\b(?:\W.*)?")  # such as "Total:" or "Total (EUR)"
LAST_ROWS = 12
_EXACT = 1e-9
_ROUNDED = 2e-3  # an export shows rounded numbers, whose sum differs from the rounded sum
_NEAR_MEAN = 0.02
_MEAN_DECIMALS = 4  # a number with more decimals does not equal the mean by chance
_SMALL_COUNT = 100  # below it, a whole number often equals a sum by chance
_MIN_SUMMANDS = 3
_MANY_SUMMANDS = 10
_LARGE_FACTOR = 3  # of the mean magnitude
_HUGE_SHARE = 0.05  # of the sum
_FINE_SHARE = 0.2  # at most this share of a column has more decimals than its records
_MAX_RUNS = 200  # that are examined per block


class Row(NamedTuple):
    """A row with its numbers, shape (columns,), and the line above it. The first row has the one below it instead."""

    line: Line
    neighbour: Line
    numbers: Numbers

    @property
    def has_gap(self) -> bool:
        pairs = zip(self.line.cells, self.neighbour.cells, strict=False)
        return any(other.strip() and not cell.strip() for cell, other in pairs)

    @property
    def worded_cells(self) -> set[Cell]:
        """The cells with a usual word for a total, unless the neighbour has one in the same column."""
        pairs = enumerate(zip(self.line.cells, self.neighbour.cells, strict=False))
        return {(at, cell) for at, (cell, other) in pairs if has_total_word(cell) and not has_total_word(other)}


class _Sums(NamedTuple):
    """For each column: the sum of some rows' numbers and of their magnitudes, and how many are present, and not 0."""

    values: Numbers
    magnitudes: Numbers
    present: Numbers
    summands: Numbers


def _add_up(numbers: Numbers) -> Numbers:
    """Return the fields of `_Sums`, shape (4, columns), for rows of shape (n, columns)."""
    values = np.nan_to_num(numbers)
    return np.array([values.sum(0), np.abs(values).sum(0), (~np.isnan(numbers)).sum(0), (values != 0).sum(0)])


def has_total_word(label: str) -> bool:
    """Return whether a text has a usual word for a total."""
    return _HAS_WORD.search(fold_text(label)) is not None


class TotalsSearch:
    """Searches one file or sheet, block by block."""

    def __init__(self, columns: int) -> None:
        self._sums = np.zeros((len(_Sums._fields), columns))
        self._first: Row | None = None
        self._last: deque[Row] = deque(maxlen=LAST_ROWS)
        self._runs: list[tuple[Row, _Run]] = []
        self._averages: list[Row] = []

    @np.errstate(all="ignore")
    def add(self, numbers: Numbers, find_lines: FindLines) -> None:
        """Search the next rows. `numbers` has the shape (n, columns), with NaN for any other cell."""
        self._sums += _add_up(numbers)
        if self._first is None:
            (self._first,) = _find_rows([0], numbers, find_lines)
        self._last += _find_rows(range(len(numbers))[-LAST_ROWS:], numbers, find_lines)
        runs = _find_runs(numbers)
        for run, row in zip(runs, _find_rows([run.row for run in runs], numbers, find_lines), strict=True):
            if _is_subtotal(row, run, levels=set()):
                self._runs.append((row, run))
        self._averages += _find_averages(numbers, find_lines)

    @np.errstate(all="ignore")
    def list_totals(self, levels: Set[Cell]) -> list[Row]:
        """Return the rows that were found, in their order. The `levels` are ordinary values, whatever their words."""
        subtotals = [row for row, run in self._runs if _is_subtotal(row, run, levels)]
        subtotals += [row for row in self._averages if row.worded_cells - levels]
        totals = {row.line.number: row for row in (*subtotals, *self._list_outer_totals(levels))}
        return [totals[number] for number in sorted(totals)]

    def _list_outer_totals(self, levels: Set[Cell]) -> Iterator[Row]:
        """Yield the first row if it sums up those below it, and each of the last rows that sums up those above it."""
        if self._first is None:
            return
        if _sums_up(self._first, _Sums(*(self._sums - _add_up(self._first.numbers[None]))), levels):
            yield self._first
        above = self._sums - _add_up(np.array([row.numbers for row in self._last]))
        for row in self._last:
            if _sums_up(row, _Sums(*above), levels):
                yield row
            else:
                above += _add_up(row.numbers[None])


def _find_rows(indices: Sequence[int], numbers: Numbers, find_lines: FindLines) -> list[Row]:
    neighbours = [index - 1 if index else min(1, len(numbers) - 1) for index in indices]
    lines = zip(find_lines(indices), find_lines(neighbours), strict=True)
    return [Row(*pair, numbers[index].copy()) for index, pair in zip(indices, lines, strict=True)]


def _is_close(first: Numbers, second: Numbers, tolerance: float) -> NDArray[np.bool_]:
    return np.abs(first - second) <= tolerance * np.abs(second)


def _sums_up(row: Row, others: _Sums, levels: Set[Cell]) -> bool:
    numbers = row.numbers
    # A centred column sums to 0, which any row may hold.
    is_summable = (others.summands >= _MIN_SUMMANDS) & (2 * np.abs(others.values) > others.magnitudes)
    is_sum = is_summable & _is_close(numbers, others.values, _ROUNDED)
    is_long = others.summands >= _MANY_SUMMANDS
    has_word = bool(row.worded_cells - levels)
    if is_sum.any() and has_word:
        return True
    # Below subtotals, each row has been summed twice.
    is_exact_sum = _is_close(numbers, others.values, _EXACT) | _is_close(2 * numbers, others.values, _EXACT)
    is_long_sum = is_summable & is_long & (is_sum | is_exact_sum)
    half = np.count_nonzero(~np.isnan(numbers)) / 2
    if is_long_sum.sum() > (0 if row.has_gap else half):
        return True
    # A record may hold a mean too, in place of a missing value.
    mean = others.values / others.present
    is_mean = is_long & _is_close(numbers, mean, _EXACT)
    is_unrounded = numbers != numbers.round(_MEAN_DECIMALS)
    if row.has_gap and is_mean.sum() > half and (is_mean & is_unrounded).any():
        return True
    # A filter or a later edit can make a total differ from the sum.
    is_large = np.abs(numbers) >= _LARGE_FACTOR * others.magnitudes / others.present
    is_odd = row.has_gap or (is_long & is_large).any() or (is_long & _is_close(numbers, mean, _NEAR_MEAN)).sum() > half
    huge_share = np.maximum(_HUGE_SHARE, _MANY_SUMMANDS / others.present)
    is_huge = is_long & (np.abs(numbers) >= huge_share * others.magnitudes)
    if row.has_gap and len(row.line.filled) == 2 * half and is_huge.sum() > max(half, 1):  # it has only numbers
        return True
    label = fold_text("".join(row.line.filled[:1]))
    return bool(has_word and _IS_WORD.fullmatch(label) and is_odd and half)


def _find_averages(numbers: Numbers, find_lines: FindLines) -> list[Row]:
    """Return the rows with a usual word that hold the mean of the rows since the previous such row.

    A mean stands out by having more decimals than the records.
    """
    is_fine = np.zeros(len(numbers), np.bool_)
    for column in numbers.T:
        has_more = (np.nan_to_num(column - column.round(decimals)) != 0 for decimals in range(_MEAN_DECIMALS + 1))
        is_fine |= next((rows for rows in has_more if rows.mean() <= _FINE_SHARE), False)
    indices = np.flatnonzero(is_fine)[:_MAX_RUNS].tolist()
    averages: list[Row] = []
    start = 0
    for index, row in zip(indices, _find_rows(indices, numbers, find_lines), strict=True):
        if not any(map(has_total_word, row.line.cells)):
            continue
        above = _Sums(*_add_up(numbers[start:index]))
        is_mean = (above.present >= _MIN_SUMMANDS) & _is_close(row.numbers, above.values / above.present, _ROUNDED)
        is_grand = bool(averages) and start == index
        if is_grand or 2 * is_mean.sum() > np.count_nonzero(~np.isnan(row.numbers)):
            averages.append(row._replace(neighbour=averages[-1].neighbour) if is_grand else row)
        start = index + 1
    return averages


class _Run(NamedTuple):
    """A row whose numbers are the sums of the `length` rows above it.

    Attributes:
        matches: how many different numbers of the row are such sums.
        exact_matches: how many of them are exact, and no small counts.
    """

    length: int
    row: int
    matches: int
    exact_matches: int


def _find_runs(numbers: Numbers) -> list[_Run]:
    """Return the longest runs whose sums are at least half of their row's numbers."""
    sums_above = np.zeros((len(numbers) + 1, numbers.shape[1]), order="F")
    np.cumsum(np.nan_to_num(numbers), axis=0, out=sums_above[1:])
    runs: dict[int, _Run] = {}
    for column, above in zip(numbers.T, sums_above.T, strict=True):
        rows, starts = _find_column_runs(column, above)
        own = numbers[rows]
        sums = sums_above[rows] - sums_above[starts]
        is_sum = _is_close(sums, own, _ROUNDED) & (own != 0)
        is_likely = 2 * is_sum.sum(axis=1) >= (np.nan_to_num(own) != 0).sum(axis=1)
        longest_first = np.flatnonzero(is_likely)[np.argsort((starts - rows)[is_likely], kind="stable")]
        for index in longest_first[:_MAX_RUNS].tolist():
            is_distinctive = (own[index] >= _SMALL_COUNT) | (own[index] != own[index].round())
            is_exact = is_distinctive & _is_close(sums[index], own[index], _EXACT)
            row = int(rows[index])
            matches = (len(set(own[index][is_match])) for is_match in (is_sum[index], is_exact))
            runs.setdefault(row, _Run(row - int(starts[index]), row, *matches))
    return sorted(runs.values(), reverse=True)[:_MAX_RUNS]


def _find_column_runs(column: Numbers, sums_above: Numbers) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
    """Return the rows whose number is the sum of several directly above it, and the first row of each such run."""
    rows = np.flatnonzero(column[_MIN_SUMMANDS:] > 0) + _MIN_SUMMANDS
    rows = rows[column[rows] * (1 + _ROUNDED) >= sums_above[rows] - sums_above[rows - _MIN_SUMMANDS]]
    if (column < 0).any():  # the search needs sums that never fall
        rows = rows[:0]
    before_run = sums_above[rows] - column[rows]
    # Of the sums on either side of the one that is sought, take the nearer.
    later = np.searchsorted(sums_above, before_run).clip(1, len(column))
    is_earlier_nearer = before_run - sums_above[later - 1] < sums_above[later] - before_run
    starts = later - is_earlier_nearer
    summands_above = np.concatenate([[0], np.cumsum(column > 0)])
    is_run = _is_close(sums_above[rows] - sums_above[starts], column[rows], _ROUNDED)
    is_run &= summands_above[rows] - summands_above[starts] >= _MIN_SUMMANDS
    return rows[is_run], starts[is_run]


def _is_subtotal(row: Row, run: _Run, levels: Set[Cell]) -> bool:
    if row.worded_cells - levels:
        return row.has_gap or run.matches > 1 or run.length >= _MANY_SUMMANDS
    return run.exact_matches > 1 and run.length >= _MANY_SUMMANDS
