"""Count the distinct texts in each column of a file, or in a sample of its rows. Nothing is uploaded.

`fedbucket new` and `fedbucket check` detect the file's format from this *survey*.

A column is sampled only if it has many distinct values. In a table that fits in memory, the sample is evenly spaced
rows of each block. In a *large* table, it is a random sample, which is thinned to keep the counts within memory.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import compress

import numpy as np
from numpy.random import Generator, default_rng  # noqa: TID251 - seeded, so that a file always has the same survey
from numpy.typing import NDArray

from fedbucket.tables.blocks.size import is_large
from fedbucket.tables.detect.counting import count_rows
from fedbucket.tables.detect.missing_codes import list_runs_of_nines
from fedbucket.tables.detect.row_audit import RowAudit
from fedbucket.tables.formats.normalising import is_missing, parse_numbers
from fedbucket.tables.formats.raw import RawColumn, Skipped, typed_text
from fedbucket.tables.formats.sources import RawBlock, Source, read_raw
from fedbucket.tables.rows.top_codes import is_top_code

_MAX_DISTINCT = 1500  # distinct values, beyond which a column is sampled
_PROBED_ROWS = 2 * _MAX_DISTINCT  # the first rows of a block, which are inspected to decide on sampling
_SAMPLE_ROWS = 100  # rows that are counted per block, once a column is sampled

_DISTINCT_BUDGET = 150_000  # the distinct values to keep, for all columns of a large table together
# The bounds on how many of these distinct values one column may keep.
_MIN_KEPT = 3000
_MAX_KEPT = 20_000
_MIN_KEPT_PER_FILE = 300  # the distinct values that a sampled column may keep, however many files there are


@dataclass
class Survey:
    """The value counts of a file's columns.

    Attributes:
        values: by column, how many rows have each text.
        sampled: the columns with so many distinct values that only some rows were counted.
        durations, categories: the columns that have these types in a typed file, such as Parquet. Durations are
            counted in days.
        orders: by column, the orderings of its levels that a typed file declares. Parts of the file may disagree.
        is_large: whether the table is too large for memory. Each row is then equally likely to be in a column's sample.
        files: the number of files that are surveyed together. The limit on distinct values is divided among them.
        nines: by sampled column, its texts such as "9999". A sample could miss such a code for a missing value.
        label_codes: by column of an SPSS or Stata file, the code of each value label that occurs.
        with_fillers: the columns of such a file whose points stay apart only with `fixed_codes`.
        audit: the rows of each file or sheet, and its lines that are no records.
    """

    values: dict[str, Counter[str]]
    rows: int = 0
    separator: str = ""
    sampled: set[str] = field(default_factory=set)
    skipped: list[Skipped] = field(default_factory=list)
    durations: set[str] = field(default_factory=set)
    categories: set[str] = field(default_factory=set)
    orders: dict[str, set[tuple[str, ...]]] = field(default_factory=dict)
    is_large: bool = False
    files: int = 1
    nines: dict[str, set[str]] = field(default_factory=dict, kw_only=True)
    label_codes: dict[str, dict[str, str]] = field(default_factory=dict, kw_only=True)
    with_fillers: set[str] = field(default_factory=set, kw_only=True)
    audit: RowAudit = field(default_factory=RowAudit, kw_only=True, compare=False)
    _rates: dict[str, float] = field(default_factory=dict)  # each column's sampling rate, for a large table
    _random: Generator = field(default_factory=lambda: default_rng(0), compare=False)
    _present: dict[str, Counter[str]] = field(default_factory=dict)  # caches the results of `present`
    # Caches the results of `numbers`, by column and thousands mark.
    _numbers: dict[str, dict[str, NDArray[np.float64]]] = field(default_factory=dict, compare=False)

    def add_block(self, block: RawBlock) -> None:
        """Count the next rows of the surveyed columns."""
        for name in self.values:
            self.add(name, block.columns[name])
        self.audit.add_block(block, list(self.values))
        first_name = next(iter(self.values))
        self.rows += len(block.columns[first_name])  # all columns have the same length
        self.separator = block.separator

    def add(self, name: str, cells: RawColumn) -> None:
        """Count the next cells of a column."""
        cells = self._apply_declared_type(name, cells)
        if self.is_large:
            self._add_random_sample(name, cells)
        else:
            self._add_even_sample(name, cells)
        if name in self.sampled:
            self.nines.setdefault(name, set()).update(list_runs_of_nines(cells))

    def _add_even_sample(self, name: str, cells: RawColumn) -> None:
        counts = self.values[name]
        # Start sampling once the earlier blocks, or the first cells of this block, have too many distinct values.
        # This rule applies only once the table has more than `_PROBED_ROWS` rows.
        if name not in self.sampled and self.rows + len(cells) > _PROBED_ROWS:
            first_cells = cells.take(np.arange(min(len(cells), _PROBED_ROWS)))
            distinct_texts, _ = first_cells.distinct()
            if max(len(counts), len(distinct_texts)) > _MAX_DISTINCT:
                self.sampled.add(name)
        if name in self.sampled:
            is_first_block = not counts
            size = _MAX_DISTINCT if is_first_block else _SAMPLE_ROWS  # take more rows from the first block
            evenly_spaced = np.linspace(0, len(cells) - 1, size).astype(np.intp)
            cells = cells.take(np.unique(evenly_spaced))
        self._count(name, cells)

    def _add_random_sample(self, name: str, cells: RawColumn) -> None:
        """Count a random sample of the cells.

        Whenever the column has too many distinct values, its sampling rate is halved. Each row that was counted earlier
        is then kept with probability 1/2, so that early and late rows are equally likely to be in the sample.
        """
        rate = self._rates.get(name, 1.0)
        has_empty = "" in self.values[name] or cells.has_empty()
        if rate < 1:
            cells = cells.take(np.flatnonzero(self._random.random(len(cells)) < rate))
        self._count(name, cells)
        counts = self.values[name]
        while len(counts) > self._max_distinct(name):
            thinned = self._random.binomial(np.array(list(counts.values())), 0.5).tolist()
            counts = Counter({text: rows for text, rows in zip(counts, thinned, strict=True) if rows})
            rate /= 2
            self.sampled.add(name)
        if has_empty:  # keep empty cells in the sample, however rare, so that a proposed schema allows missing values
            counts.setdefault("", 1)
        self.values[name] = counts
        self._rates[name] = rate

    def _max_distinct(self, name: str) -> int:
        """Return how many distinct values of a column this file may keep."""
        column_share = _DISTINCT_BUDGET // len(self.values)
        column_limit = min(max(column_share, _MIN_KEPT), _MAX_KEPT)
        file_share = column_limit // self.files
        if name in self.sampled:
            return max(file_share, _MIN_KEPT_PER_FILE)
        # A column with few distinct values, such as a category, is counted in full however many files there are.
        sampling_threshold = min(column_limit, _MAX_DISTINCT)
        return max(file_share, sampling_threshold)

    def _count(self, name: str, cells: RawColumn) -> None:
        texts, indices = cells.distinct()
        self.values[name].update(count_rows(texts, np.bincount(indices).tolist()))

    def _apply_declared_type(self, name: str, cells: RawColumn) -> RawColumn:
        """Record what the file declares about a column, and return its cells with any durations in days."""
        if cells.is_category:
            self.categories.add(name)
        if cells.has_fillers:
            self.with_fillers.add(name)
        if cells.level_order:
            self.orders.setdefault(name, set()).add(tuple(cells.level_order))
        codes = cells.list_label_codes()
        if codes:
            pairs = zip(cells.distinct()[0], codes, strict=True)
            self.label_codes.setdefault(name, {}).update((label, code) for label, code in pairs if code is not None)
        days = cells.durations()
        if days is None:
            return cells
        self.durations.add(name)
        # A cell that is no duration has NaN days, for which `typed_text` is empty. It keeps its own text.
        texts = []
        for day, own_text in zip(days.tolist(), cells.texts(), strict=True):
            texts.append(typed_text(day) or own_text)
        return RawColumn(texts)

    def present(self, name: str) -> Counter[str]:
        """Return the counts of a column without its missing values."""
        if name not in self._present:
            present = self.values[name].copy()
            del present[""]  # the usual missing value, which would keep the others from being parsed at once
            numbers = parse_numbers(present)
            texts = list(present)
            missing = [index for index in np.flatnonzero(np.isnan(numbers)).tolist() if is_missing(texts[index])]
            for index in missing:
                del present[texts[index]]
            self._present[name] = present
            self._numbers[name] = {",": np.delete(numbers, missing)}
        return self._present[name]

    def numbers(self, name: str, thousands: str = ",") -> NDArray[np.float64]:
        """Return the number in each text of `present`, or NaN."""
        present = self.present(name)
        if thousands not in self._numbers[name]:
            self._numbers[name][thousands] = parse_numbers(present, thousands)
        return self._numbers[name][thousands]

    def count_as_empty(self, name: str, is_code: Callable[[str], bool]) -> int:
        """Count a column's codes for a missing value as empty cells, and return how many there are."""
        counts = self.values[name]
        rows = sum(counts.pop(text) for text in list(counts) if is_code(text))
        if name in self.sampled:  # a sample may have missed the codes
            rows = max(rows, 1)
        counts.update({"": rows} if rows else {})
        self.nines[name] = {text for text in self.nines.get(name, ()) if not is_code(text)}
        self._present.pop(name, None)
        return rows

    def is_partly_labelled(self, name: str) -> bool:
        """Return whether a column has cells with a value label, and also values without one."""
        return name in self.label_codes and not self.present(name).keys() <= self.label_codes[name].keys()

    def holds_numbers(self, name: str, share: float) -> bool:
        """Return whether at least `share` of a column's non-missing cells are numbers, or top codes among numbers."""
        present = self.present(name)
        other_texts = set(compress(present, np.isnan(self.numbers(name)).tolist()))
        if len(other_texts) == len(present):
            return False
        labels = self.label_codes.get(name, {})
        other_texts = {text for text in other_texts if text in labels or not is_top_code(text)}
        numbers = present.total() - sum(present[text] for text in other_texts)
        return numbers >= share * present.total()


def take_survey(source: Source, names: Sequence[str], files: int = 1) -> Survey:
    """Read a table once and count the values of some columns; raises TaskError if it is malformed.

    Args:
        files: 1, unless this is one of several files that together are too large for memory. It is then their number,
            and the size of the sample is divided among them.
    """
    survey = Survey({name: Counter() for name in names}, files=files)
    if names:
        survey.is_large = files > 1 or is_large(source, len(names))
        for block in read_raw(source, names, survey.skipped, skip_empty=True):
            survey.add_block(block)
    return survey
