"""Count the rows and the persons that have each value of each column, over the sample files of a new study.

`proposal.py` chooses each column's type from these counts. Persons are counted because a category's values, its
*levels*, are published in the study's settings, and a rare level could identify the persons who have it.

A *text* is a cell as it is written. `cell_to_level` turns it into a *value*: the texts "1" and " 1.0" both have the
value "1", and "NA" has the value "", which stands for a missing cell.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import date
from itertools import pairwise
from typing import Any

import numpy as np

from fedbucket.tables.detect.counting import count_rows, pool_counts
from fedbucket.tables.formats.cells import cell_to_day, cell_to_level, cell_to_number, is_absent
from fedbucket.tables.formats.raw import RawColumn
from fedbucket.tables.formats.sources import read_raw
from fedbucket.tables.rows.parsing import ParsedCells, parse_identifiers
from fedbucket.tables.schema.sites import Sites

MAX_CLASSES = 50  # per target
MAX_LEVELS = 100  # per input, unless the user names the input
MIN_PERSONS = 20  # a level is published only if at least this many persons have it
# The maximum number of identifiers that are recorded per text and block. It exceeds `MIN_PERSONS`, because several
# spellings of an identifier can be one person.
_SAMPLED_IDENTIFIERS = 4 * MIN_PERSONS
# A column needs more than this many values before a pattern in them, such as "all values differ", counts as evidence.
# This is also the minimum number of persons in each of a target's two largest classes.
MIN_EVIDENCE = 5
_DATE_FORMATS = ("%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%Y/%m/%d", "%d-%m-%Y")
_TIME_FORMATS = ("%d.%m.%Y %H:%M", "%d.%m.%Y %H:%M:%S", "%m/%d/%Y %H:%M", "%m/%d/%Y %H:%M:%S")
FORMATS = (None, *_DATE_FORMATS, *_TIME_FORMATS)  # None stands for ISO dates
_MIN_PARSED_SHARE = 0.95  # the share of a column's cells that must parse for it to count as numeric or as dates
_TAIL_SHARE = 0.005  # the share of rows that a range omits at each end: outliers, and persons who could be identified


@dataclass
class ValueCounts:
    """The distinct values of a column with their numbers of rows, and the number of its missing cells.

    Attributes:
        words: the number of rows with each value, whether that is a word, a number or a date.
        present, absent: the numbers of cells with and without a value.
        markers: the number of rows with each value such as "none", which means "missing" among numbers, but is a level
            in a category. These rows count as `absent` until `as_category` moves them to `words`.
        persons: for each value, some of the persons who have it. Recording stops once a value has `MIN_PERSONS`. The
            dictionary is empty if there is no person column, and then each row counts as a person.
        exact_codes: whether the texts are spelled as levels already, and their trailing zeros matter.
    """

    words: Counter[str] = field(default_factory=Counter)
    markers: Counter[str] = field(default_factory=Counter)
    present: int = 0
    absent: int = 0
    persons: dict[str, set[object]] = field(default_factory=dict)
    exact_codes: bool = False

    def value_of(self, text: str) -> str:
        """Return the value under which a text is counted."""
        return text if self.exact_codes else cell_to_level(text)

    def add(self, cells: Iterable[str] | Mapping[str, int]) -> None:
        """Add more cells, or their counts."""
        counts = Counter(cells)
        for cell in list(filter(is_absent, counts)):
            rows = counts.pop(cell)
            self.absent += rows
            marker = cell_to_level(cell)
            if marker:
                self.markers[marker] += rows
        self.present += counts.total()
        self.words.update(count_rows(list(map(self.value_of, counts)), counts.values()))

    def add_persons(self, text: str, persons: Iterable[object]) -> None:
        """Record persons under the value of `text`."""
        recorded = self.persons.setdefault(self.value_of(text), set())
        if len(recorded) < MIN_PERSONS:
            recorded.update(persons)

    def holders(self, text: str) -> int:
        """Return how many persons have the value `text`. "" stands for missing cells.

        The count is exact below `MIN_PERSONS`. A larger count may be too low.
        """
        if self.persons:
            return len(self.persons.get(text, ()))
        if text:
            return self.words[text]
        return self.absent - self.markers.total()  # a category does not read a marker as an empty cell

    def common(self) -> list[str]:
        """Return the values that enough persons share to be published, sorted. "" stands for missing cells."""
        return sorted(value for value in ("", *self.words) if self.holders(value) >= MIN_PERSONS)

    def as_category(self) -> "ValueCounts":
        """Return the counts with the markers as levels, for a column that holds neither numbers nor dates."""
        marker_cells = self.markers.total()
        return ValueCounts(
            self.words + self.markers,
            present=self.present + marker_cells,
            absent=self.absent - marker_cells,
            persons=self.persons,
            exact_codes=self.exact_codes,
        )


def count_values(
    sites: Sites, target: str, person: str | None, coded: Collection[str] = (), categories: Collection[str] = ()
) -> dict[str, ValueCounts]:
    """Return the value counts of each column that all files have, added up over the files.

    Args:
        person: the column that identifies persons, if any.
        coded: columns that may become categories with any number of levels. The persons with each value are counted
            for these columns even if they have more than `MAX_LEVELS` values.
        categories: columns that are known to be categories. Their texts are not read as numbers or dates.
    """
    counts = {}
    spellings = {}
    for name in sites.names:
        if name in categories:
            counts[name] = ValueCounts(exact_codes=sites.needs_exact_codes(name))
            spellings[name] = sites.spell_levels(name)
        else:
            spellings[name] = sites.standardise(name, is_target=name == target)
            has_few_texts = all(len(texts) <= MAX_LEVELS for texts in sites.values(name))
            has_codes = has_few_texts and sites.needs_exact_codes(name) and spellings[name] == sites.spell_levels(name)
            counts[name] = ValueCounts(exact_codes=has_codes)
        standard_counts = [
            count_rows(list(map(standard_by_text.__getitem__, file_counts)), file_counts.values())
            for file_counts, standard_by_text in zip(sites.values(name), spellings[name], strict=True)
        ]
        counts[name].add(pool_counts(standard_counts))

    if person:
        possible_categories = {
            name: value_counts
            for name, value_counts in counts.items()
            if name != person and _may_be_category(value_counts, is_requested=name in coded)
        }
        _record_persons(sites, person, possible_categories, spellings)

    for name, value_counts in counts.items():
        # A marker such as "none" is a missing value among numbers or dates, and a level in any other column.
        if not value_counts.markers:
            continue
        is_labelled_level = name in categories and _has_labelled_marker(sites, name, value_counts)
        if is_labelled_level or not (find_number_range(value_counts) or propose_date(value_counts)):
            counts[name] = value_counts.as_category()
    return counts


def _has_labelled_marker(sites: Sites, name: str, counts: ValueCounts) -> bool:
    """Return whether a marker such as "none" is a value label, and so an answer that the file's author has coded."""
    return any(cell_to_level(label) in counts.markers for label in sites.list_label_texts(name))


def needs_recount(sites: Sites, name: str, counts: ValueCounts) -> bool:
    """Return whether a category's values were counted in a spelling that the reader would not match, as 5 for "$5"."""
    levels = {level for spellings in sites.spell_levels(name) for level in spellings.values()}
    if _has_labelled_marker(sites, name, counts):
        return True
    return sites.needs_exact_codes(name) or levels - {"", *counts.markers} != counts.words.keys()


def _record_persons(
    sites: Sites, person: str, counts: Mapping[str, ValueCounts], spellings: Mapping[str, list[dict[str, str]]]
) -> None:
    """Read the files again, and add to `counts` the persons who have each value.

    Args:
        spellings: for each column and file, a map from each text that was counted to its standard spelling.
    """
    for file_index, source in enumerate(sites.sources):
        for block in read_raw(source, [person, *counts]):
            identifiers = parse_identifiers(block.columns[person])
            for name, value_counts in counts.items():
                standard = spellings[name][file_index]
                for text, keys in _group_persons(block.columns[name], identifiers):
                    # The counts may come from a sample, so this pass over all rows can meet values that they lack.
                    # Skip those values, but always record the persons with a missing cell.
                    is_known_text = text in standard
                    is_known_value = is_known_text or value_counts.value_of(text) in value_counts.words
                    if is_known_value or is_absent(text):
                        persons = ((file_index, key) for key in keys)  # identifiers are not matched across files
                        value_counts.add_persons(standard.get(text, text), persons)


def count_numbers(sites: Sites, name: str) -> list[Counter[float]]:
    """Return for each file how many rows have each number in a column."""
    by_file = []
    for texts, spellings in zip(sites.values(name), sites.standardise(name, is_target=False), strict=True):
        numbers: Counter[float] = Counter()
        for text, rows in texts.items():
            number = cell_to_number(spellings[text])
            if math.isfinite(number):
                numbers[number] += rows
        by_file.append(numbers)
    return by_file


def _may_be_category(counts: ValueCounts, is_requested: bool) -> bool:
    """Return whether a column may become a category. `is_requested` lifts the limit on its number of values."""
    if is_requested and counts.common():  # no persons are recorded yet, so this counts rows
        return True
    return len(counts.words) <= MAX_LEVELS or has_common_codes(counts)


def has_common_codes(counts: ValueCounts) -> bool:
    """Return whether 2 to `MAX_LEVELS` frequent values cover at least half of a column's non-missing cells."""
    common = [rows for _, rows in counts.words.most_common(MAX_LEVELS) if rows >= MIN_PERSONS]
    has_several_codes = len(common) > 1
    return has_several_codes and sum(common) >= counts.present / 2


def _group_persons(cells: RawColumn, identifiers: ParsedCells) -> Iterator[tuple[str, list[str]]]:
    """Yield each distinct text with up to `_SAMPLED_IDENTIFIERS` identifiers of persons who have it."""
    texts, indices = cells.distinct()
    person_count = len(identifiers.keys)
    # Encode text t and person p as the number t·person_count + p. After sorting, the pairs of text t are consecutive,
    # and start at the first number ≥ t·person_count. The remainder modulo `person_count` gives p back.
    pair_codes = indices * person_count + identifiers.key_indices
    pairs = np.unique(pair_codes[~identifiers.missing])
    lowest_codes = np.arange(len(texts) + 1) * person_count  # the extra code marks the end of the last text
    starts = np.searchsorted(pairs, lowest_codes).tolist()
    for text, (start, end) in zip(texts, pairwise(starts), strict=True):
        pairs_of_text = pairs[start:end]
        person_indices = pairs_of_text[:_SAMPLED_IDENTIFIERS] % person_count
        yield text, [identifiers.keys[index] for index in person_indices.tolist()]


def find_number_range(counts: ValueCounts) -> list[float] | None:
    """Return the range of a numeric column; None for any other column."""
    return _find_range(map(cell_to_number, counts.words), counts)


def propose_date(counts: ValueCounts) -> dict[str, Any] | None:
    """Return the settings of a column of ISO dates; None for any other column."""
    days = _find_range((cell_to_day(value, form=None) for value in counts.words), counts)  # None: the ISO format
    if days:
        return {"kind": "date", "range": [date.fromordinal(int(end)).isoformat() for end in days]}
    return None


def _find_range(numbers: Iterable[float], counts: ValueCounts) -> list[float] | None:
    """Return a column's range without its tails; None if too few cells parse, or if all values are equal.

    If only one value would remain without the tails, the full range is returned.

    Args:
        numbers: each distinct value as a number, or NaN if it does not parse.
    """
    values = np.fromiter(numbers, np.float64)
    order = values.argsort()[: np.count_nonzero(~np.isnan(values))]  # NaN sorts last
    cumulative_rows = np.fromiter(counts.words.values(), np.int64)[order].cumsum()
    if not cumulative_rows.any() or cumulative_rows[-1] < _MIN_PARSED_SHARE * counts.words.total():
        return None
    cumulative_shares = cumulative_rows / cumulative_rows[-1]
    ascending = values[order].tolist()
    low = ascending[cumulative_shares.searchsorted(_TAIL_SHARE, "right")]
    high = ascending[cumulative_shares.searchsorted(1 - _TAIL_SHARE)]
    if low >= high:  # nearly all rows have one value
        low = ascending[0]
        high = ascending[-1]
    return [low, high] if low < high else None
