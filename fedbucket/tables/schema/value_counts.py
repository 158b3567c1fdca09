"""Count the values of each column over all sites, and the persons who have them."""

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import date
from itertools import accumulate
from typing import Any

import numpy as np

from fedbucket.tables.formats.cells import day, is_absent, number, word
from fedbucket.tables.formats.raw import RawColumn
from fedbucket.tables.formats.sources import read_raw
from fedbucket.tables.rows.parsing import ParsedCells, parse_identifiers
from fedbucket.tables.schema.sites import Sites

MAX_CLASSES = 50
MAX_LEVELS = 100
FEWEST_PERSONS = 20  # who must share a level; fewer could be identified by its name
MIN_EVIDENCE = 5  # values that establish a pattern, and persons in each of the two largest classes
_DATE_FORMATS = ("%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%Y/%m/%d", "%d-%m-%Y")
FORMATS = (
    None,
    *_DATE_FORMATS,
    *(f"{day} {time}" for day in ("%d.%m.%Y", "%m/%d/%Y") for time in ("%H:%M", "%H:%M:%S")),
)
_MOSTLY = 0.95  # the share of a column's cells that must parse for it to count as numeric or as dates
_TAILS = 0.005  # the share of rows that a range omits at each end: outliers, and persons who could be identified


@dataclass
class Seen:
    """The distinct values of a column with their numbers of rows, and the number of its missing cells.

    Attributes:
        markers: texts such as "none", which are missing values among numbers, but levels in a category.
        persons: by text, up to `FEWEST_PERSONS` of the persons who have it; empty if each row is a person.
    """

    words: Counter[str] = field(default_factory=Counter)
    markers: Counter[str] = field(default_factory=Counter)
    present: int = 0
    absent: int = 0
    persons: dict[str, set[object]] = field(default_factory=dict)

    def add(self, cells: Iterable[str] | Mapping[str, int]) -> None:
        """Add more cells, or their counts."""
        for cell, rows in Counter(cells).items():
            if not is_absent(cell):
                self.present += rows
                self.words[word(cell)] += rows
                continue
            self.absent += rows
            marker = word(cell)
            if marker:
                self.markers[marker] += rows

    def add_persons(self, text: str, persons: Iterable[object]) -> None:
        """Add persons who have a text."""
        recorded = self.persons.setdefault(word(text), set())
        if len(recorded) < FEWEST_PERSONS:
            recorded.update(persons)

    def holders(self, text: str) -> int:
        """Return how many persons have a text, exactly up to `FEWEST_PERSONS`. "" stands for missing cells."""
        if self.persons:
            return len(self.persons.get(text, ()))
        return self.words[text] if text else self.absent

    def common(self) -> list[str]:
        """Return the texts that enough persons share to be published, sorted. "" stands for missing cells."""
        return sorted(text for text in ("", *self.words) if self.holders(text) >= FEWEST_PERSONS)

    def as_category(self) -> "Seen":
        """Return the counts with the markers as levels, for a column that holds neither numbers nor dates."""
        marked = self.markers.total()
        return Seen(
            self.words + self.markers, present=self.present + marked, absent=self.absent - marked, persons=self.persons
        )


def count_values(sites: Sites, target: str, person: str | None, coded: Collection[str] = ()) -> dict[str, Seen]:
    """Return the value counts of each common column, over all files.

    Args:
        coded: columns that may become categories with any number of levels, and so need the persons of each value.
    """
    counts = {}
    spellings = {}
    for name in sites.names:
        counts[name], spellings[name] = Seen(), sites.standardise(name, name == target)
        for file_counts, texts in zip(sites.values(name), spellings[name], strict=True):
            standard: Counter[str] = Counter()
            for text, rows in file_counts.items():
                standard[texts[text]] += rows
            counts[name].add(standard)
    if person:
        names = [name for name, each in counts.items() if name != person and _may_be_category(each, name in coded)]
        for place, source in enumerate(sites.sources):
            for block in read_raw(source, [person, *names]):
                identifiers = parse_identifiers(block.columns[person])
                for name in names:
                    for text, keys in _group_persons(block.columns[name], identifiers):
                        standard_text = spellings[name][place].get(text, text)
                        if text in spellings[name][place] or word(text) in counts[name].words or is_absent(text):
                            counts[name].add_persons(standard_text, ((place, key) for key in keys))
    is_text = {
        name: each.markers and not (find_number_range(each) or propose_date(each)) for name, each in counts.items()
    }
    return {name: each.as_category() if is_text[name] else each for name, each in counts.items()}


def count_numbers(sites: Sites, name: str) -> list[Counter[float]]:
    """Return for each file how many rows have each number in a column."""
    by_file = []
    for texts, spellings in zip(sites.values(name), sites.standardise(name, is_target=False), strict=True):
        numbers: Counter[float] = Counter()
        for text, rows in texts.items():
            value = number(spellings[text])
            if math.isfinite(value):
                numbers[value] += rows
        by_file.append(numbers)
    return by_file


def _may_be_category(counts: Seen, is_requested: bool) -> bool:
    if is_requested and counts.common():
        return True
    return len(counts.words) <= MAX_LEVELS or has_common_codes(counts)


def has_common_codes(counts: Seen) -> bool:
    """Return whether a column's most frequent values cover at least half of its rows."""
    common = [rows for _, rows in counts.words.most_common(MAX_LEVELS) if rows >= FEWEST_PERSONS]
    return len(common) > 1 and 2 * sum(common) >= counts.present


def _group_persons(cells: RawColumn, identifiers: ParsedCells) -> Iterator[tuple[str, list[str]]]:
    """Yield each distinct text with enough of the persons who have it."""
    texts, indices = cells.distinct()
    pairs = np.unique((indices * len(identifiers.keys) + identifiers.key_indices)[~identifiers.missing])
    starts = np.searchsorted(pairs, np.arange(len(texts) + 1) * len(identifiers.keys)).tolist()
    for text, start, end in zip(texts, starts, starts[1:], strict=False):
        sample = pairs[start : min(end, start + 4 * FEWEST_PERSONS)] % len(identifiers.keys)
        yield text, [identifiers.keys[index] for index in sample.tolist()]


def find_number_range(counts: Seen) -> list[float] | None:
    """Return the range of a numeric column; None for any other column."""
    return _find_range({text: number(text) for text in counts.words}, counts)


def propose_date(counts: Seen) -> dict[str, Any] | None:
    days = _find_range({text: day(text, None) for text in counts.words}, counts)
    if days:
        return {"kind": "date", "range": [date.fromordinal(int(end)).isoformat() for end in days]}
    return None


def _find_range(values: Mapping[str, float], counts: Seen) -> list[float] | None:
    """Return the range of the values without their tails; None if too few of them parse, or all are equal."""
    known = sorted((value, counts.words[text]) for text, value in values.items() if not math.isnan(value))
    rows = sum(count for _, count in known)
    if not rows or rows < _MOSTLY * counts.words.total():
        return None
    shares = [total / rows for total in accumulate(count for _, count in known)]
    low = known[bisect_right(shares, _TAILS)][0]
    high = known[bisect_left(shares, 1 - _TAILS)][0]
    if not low < high:
        low = known[0][0]
        high = known[-1][0]
    return [low, high] if low < high else None
