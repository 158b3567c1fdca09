"""Propose a `[table]` section from an organisation's own files, on its own machine."""

import math
import re
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from itertools import accumulate, islice, pairwise
from pathlib import Path
from typing import Any

import numpy as np

from fedbucket.exchange.errors import RequestError, TaskError
from fedbucket.exchange.settings import Table, validate
from fedbucket.exchange.settings.models import SUM_MODELS
from fedbucket.tables.cells import day, is_absent, names_somebody, number, word
from fedbucket.tables.parsing import ParsedCells, parse_identifiers
from fedbucket.tables.persons import (
    Persons,
    are_measurements,
    describe_repeated_identifiers,
    find_persons,
    holds_identifiers,
    names_person,
)
from fedbucket.tables.raw import RawColumn
from fedbucket.tables.reading import unnamed
from fedbucket.tables.sites import Sites
from fedbucket.tables.sources import read_raw

MOST_COLUMNS = 2000  # noise grows with √columns, and a longer schema cannot be reviewed
_TARGET_NAMES = ("target", "label", "class", "outcome", "y")
_MAX_CLASSES, _MAX_LEVELS = 50, 100
_MAX_INTEGER_CLASSES = 10  # a target with at most this many distinct integers is a category
FEWEST_PERSONS = 20  # who must share a level; fewer could be identified by its name
_MIN_EVIDENCE = 5  # values that establish a pattern, and persons in each of the two largest classes
_UNLIKELY_REPEATS = 20  # expected among random integers, so that none occurs with a probability of e⁻²⁰
_DATE_FORMATS = ("%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%Y/%m/%d", "%d-%m-%Y")
_FORMATS = (
    None,
    *_DATE_FORMATS,
    *(f"{day} {time}" for day in ("%d.%m.%Y", "%m/%d/%Y") for time in ("%H:%M", "%H:%M:%S")),
)
_MAX_LISTED_COLUMNS = 5  # in an error message
_MOSTLY = 0.95  # the share of a column's cells that must parse for it to count as numeric or as dates
_TAILS = 0.005  # the share of rows that a range omits at each end: outliers, and persons who could be identified
_CALLED_NUMBER = re.compile(r"(?i)(number|nr)$")
_COUNTED = re.compile(r"(?i)platelet|cyte|phil|cell|node|lesion|copy|follicle|colony|vessel|child")
_NUMBERED = re.compile(
    r"(?i)(record|case|chart|file|serial|study|screening|sample|specimen|accession|hospital|admission|encounter"
    r"|invoice|order|policy|claim|contract|loan|card|ticket|phone|registration|reference|row)[\W_]*(number|nr)$"
)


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
            if marker := word(cell):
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


@dataclass(frozen=True)
class Proposal:
    """A proposed section.

    Attributes:
        table: the section.
        ignored: the columns that the model does not use, each with the reason.
        rare: the classes whose few rows could be identified. Their rows are left out.
        unknown: the number of rows without a target. They are left out.
        doubtful: for each column whose proposed type may be wrong, the reason.
        rare_levels: for each input, the number of levels left out because fewer than `FEWEST_PERSONS` have them.
        persons: the counts of persons, if a column identifies them.
        without_rows: the clients that have no usable row.
    """

    table: Table
    ignored: Mapping[str, str]
    rare: Sequence[str] = ()
    unknown: int = 0
    doubtful: Mapping[str, str] = field(default_factory=dict)
    rare_levels: Mapping[str, int] = field(default_factory=dict)
    persons: Persons | None = None
    without_rows: Sequence[str] = ()


def propose(
    files: Sequence[Path] | Sites,
    target: str | None = None,
    model: str | None = None,
    person: str | None = None,
    categories: Collection[str] = (),
) -> Proposal:
    """Return a schema for the columns that all `files` have.

    Args:
        target: the column to predict; None takes one with a name such as "target", or else the last one.
        model: the value of `table.model`; None takes "logistic" or "linear", whichever fits the target.
        person: the column that identifies a person; None searches for one, and "" takes none.
        categories: inputs whose values are codes, even if they look like numbers or dates.

    Raises:
        TaskError: a file is not a table, or there is no usable target or input.
    """
    sites = files if isinstance(files, Sites) else Sites(files)
    files, names = [Path(file) for file in sites.files], _require_common_columns(sites)
    target = choose_target(files[0], names, target)
    persons = None if person == "" else find_persons(sites, [name for name in names if name != target], person)
    seeks_person = person is None
    person = persons.column if persons and (person or persons.most_rows > 1) else None
    counts = count_values(sites, target, person)
    _refuse_data_as_header(files[0], counts)
    counts.pop(person or "", None)
    classes = counts.pop(target)
    target_column = _propose_target(files[0], target, classes)
    rows = sum(each.survey.rows for each in sites.detections)
    proposed = {
        name: _propose_input(name, each, len(files), rows if sites.is_sampled(name) else 0, name in categories)
        for name, each in counts.items()
    }
    ignored = {name: reason for name, reason in proposed.items() if isinstance(reason, str)}
    features = {name: column for name, column in proposed.items() if isinstance(column, dict)}
    features |= {
        name: each | _find_shared_format(sites, name) for name, each in features.items() if each["kind"] == "date"
    }
    if not features:
        reasons = "; ".join(f"{name!r} {reason}" for name, reason in list(ignored.items())[:_MAX_LISTED_COLUMNS])
        raise TaskError(f"{files[0]}: expected a column that a model can learn {target!r} from, got none: {reasons}")
    is_class = target_column["kind"] == "category"
    content: dict[str, Any] = {
        "version": 2,
        "task": "classification" if is_class else "regression",
        "target": target,
        "model": model or ("logistic" if is_class else "linear"),
        "ignore": list(ignored),
        "learned": list(features) if is_class else [target, *features],  # the classes are part of the question
        "columns": {target: target_column} | features,
    }
    if model in SUM_MODELS:
        inputs = {name: _adapt_to_sums(column, counts[name]) for name, column in features.items()}
        content |= {"learned": [], "columns": {target: _without_range(target_column)} | inputs}
    rare = sorted(classes.words.keys() - target_column["levels"]) if is_class else ()
    doubts_by_column = {name: _describe_doubt(each) for name, each in counts.items()}
    doubtful = {name: doubt for name, doubt in doubts_by_column.items() if doubt}
    for name in features:
        if _is_measurement(name, counts[name], len(files)) and not _COUNTED.search(name):
            doubtful[name] = "is taken for a count: if it is an identifier, move it to `ignore`"
    for name, column in content["columns"].items():
        if doubts := [*filter(None, [doubtful.get(name)]), *sites.list_doubts(name, column["kind"])]:
            doubtful[name] = "; it also ".join(doubts)
    if seeks_person and person is None:
        doubtful |= describe_repeated_identifiers(sites, list(ignored))
    levels = {
        name: counts[name].words.keys() - column.get("levels", counts[name].words) for name, column in features.items()
    }
    table = validate(Table, content | ({"person": person} if person else {}), str(files[0]))
    rare_levels = {name: len(left_out) for name, left_out in levels.items() if left_out}
    return Proposal(table, ignored | sites.partial, rare, classes.absent, doubtful, rare_levels, persons)


def count_values(sites: Sites, target: str, person: str | None) -> dict[str, Seen]:
    """Return the value counts of each common column, over all files."""
    counts, spellings = {}, {}
    for name in sites.names:
        counts[name], spellings[name] = Seen(), sites.standardise(name, name == target)
        for file_counts, texts in zip(sites.values(name), spellings[name], strict=True):
            standard: Counter[str] = Counter()
            for text, rows in file_counts.items():
                standard[texts[text]] += rows
            counts[name].add(standard)
    if person:
        names = [name for name, each in counts.items() if name != person and _may_be_category(each, name == target)]
        for place, source in enumerate(sites.sources):
            for block in read_raw(source, [person, *names]):
                identifiers = parse_identifiers(block.columns[person])
                for name in names:
                    for text, keys in _group_persons(block.columns[name], identifiers):
                        counts[name].add_persons(spellings[name][place].get(text, text), ((place, key) for key in keys))
    is_text = {
        name: each.markers and not (_find_number_range(each) or _propose_date(each)) for name, each in counts.items()
    }
    return {name: each.as_category() if is_text[name] else each for name, each in counts.items()}


def _may_be_category(counts: Seen, is_target: bool) -> bool:
    return is_target or len(counts.words) <= _MAX_LEVELS or _has_common_codes(counts)


def _has_common_codes(counts: Seen) -> bool:
    """Return whether a column's most frequent values cover at least half of its rows."""
    common = [rows for _, rows in counts.words.most_common(_MAX_LEVELS) if rows >= FEWEST_PERSONS]
    return len(common) > 1 and 2 * sum(common) >= counts.present


def _group_persons(cells: RawColumn, identifiers: ParsedCells) -> Iterator[tuple[str, list[str]]]:
    """Yield each distinct text with enough of the persons who have it."""
    texts, indices = cells.distinct()
    pairs = np.unique((indices * len(identifiers.keys) + identifiers.key_indices)[~identifiers.missing])
    starts = np.searchsorted(pairs, np.arange(len(texts) + 1) * len(identifiers.keys)).tolist()
    for text, start, end in zip(texts, starts, starts[1:], strict=False):
        sample = pairs[start : min(end, start + 4 * FEWEST_PERSONS)] % len(identifiers.keys)
        yield text, [identifiers.keys[index] for index in sample.tolist()]


def _find_shared_format(sites: Sites, name: str) -> dict[str, str]:
    """Return the `format` setting of a date column if all files write their dates in one format other than ISO."""
    pairs = [pair for texts in sites.standardise(name, False) for pair in islice(texts.items(), 200) if pair[1]]
    form = next((each for each in _FORMATS if all(day(text, each) == day(iso, None) for text, iso in pairs)), None)
    return {"format": form} if form else {}


def _refuse_data_as_header(file: Path, counts: Mapping[str, Seen]) -> None:
    """Raise TaskError if half of the column names look like cells of their columns. The names would be published."""
    numbers = [int(name) for name in counts if name.isdecimal()]
    is_numbered = len(numbers) > 1 and all(second == first + 1 for first, second in pairwise(numbers))
    names = [name for name in counts if not (is_numbered and name.isdecimal())]  # as pandas numbers its columns
    cells = [name for name in names if _looks_like_cell(name, counts[name])]
    if 2 * len(cells) >= len(counts) and not _are_named_after_levels(cells, counts):
        raise TaskError(
            f"{file}: expected column names in the first line, but it looks like a row of data: add a header line, "
            "or rename each column that is named after one of its values. Column names are published to all parties"
        )


def _are_named_after_levels(cells: Sequence[str], counts: Mapping[str, Seen]) -> bool:
    """Return whether names such as `dead` (alive or dead) are in a header, judging by most of the other columns."""
    if any(name[:1].isdigit() or not _is_frequent_level(name, counts[name]) for name in cells):
        return False
    others = [name for name in counts if name not in cells]
    headings = sum(_looks_like_heading(name, counts[name]) for name in others)
    return headings > 0 and 2 * headings >= len(others)


def _looks_like_heading(name: str, counts: Seen) -> bool:
    """Return whether a name cannot be a cell: it is a word above numbers, or above a few frequent levels."""
    if not name[:1].isalpha() or is_absent(name) or counts.words[word(name)]:
        return False
    holds_numbers = not any(math.isnan(number(text)) for text in counts.words)
    return holds_numbers or all(_is_frequent_level(text, counts) for text in counts.words)


def _is_frequent_level(text: str, counts: Seen) -> bool:
    return counts.words[word(text)] > max(_MIN_EVIDENCE, counts.present / 100)


def _looks_like_cell(name: str, counts: Seen) -> bool:
    if _is_frequent_level(name, counts):
        return True
    value = number(name)
    if not math.isnan(value):
        numbers = [each for each in map(number, counts.words) if not math.isnan(each)]
        return bool(numbers) and 2 * min(numbers) - max(numbers) <= value <= 2 * max(numbers) - min(numbers)
    shapes = Counter(re.sub(r"\d", "0", text) for text in islice(counts.words, 100))  # of dates and identifiers
    return any(map(str.isdigit, name)) and 2 * shapes[re.sub(r"\d", "0", name)] > shapes.total()


def _adapt_to_sums(column: dict[str, Any], counts: Seen) -> dict[str, Any]:
    """Return a column for the additive model, which learns ranges itself. Two common numbers are a category.

    So are 0 and 1, even if one of them is rare: these names identify nobody.
    """
    if column["kind"] == "numeric" and counts.words.keys() == {"0", "1"}:
        return {"kind": "category", "levels": ["0", "1"]}
    if column["kind"] == "numeric" and len(counts.words) == 2 and counts.words.keys() <= set(counts.common()):
        return {"kind": "category", "levels": counts.common()}
    return _without_range(column)


def _without_range(column: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in column.items() if name != "range"}


def _require_common_columns(sites: Sites) -> list[str]:
    """Return the columns that all files have, in the order of the first."""
    first = sites.files[0]
    if len(sites.names) > MOST_COLUMNS:
        raise TaskError(
            f"{first}: expected at most {MOST_COLUMNS:,} columns, got {len(sites.names):,}: keep only those that the "
            "model needs, because each one adds noise"
        )
    if len(sites.names) < 2 and len(sites.files) == 1:
        raise TaskError(
            f"{first}: expected a table: names in the first line, with one of , ; | or a tab between them, got "
            f"{[name[:80] for name in sites.names]}"
        )
    if len(sites.names) < 2:
        raise TaskError(f"{first}: expected tables with the same columns; all files have only {sites.names} in common")
    return sites.names


def choose_target(file: Path, names: Sequence[str], wanted: str | None) -> str:
    """Return `wanted`, or else a column with a target's usual name, or the last; raises if `wanted` is missing."""
    if wanted is None:
        named = [name for place, name in enumerate(names, start=1) if name != unnamed(place)]
        usual = (name for usual_name in _TARGET_NAMES for name in names if name.lower() == usual_name)
        return next(usual, (named or names)[-1])
    if wanted not in names:
        raise RequestError("target", f"{file}: expected a column {wanted!r}, got {', '.join(names[:10])}")
    return wanted


def _propose_target(file: Path, name: str, counts: Seen) -> dict[str, Any]:
    distinct = len(counts.words)
    if distinct < 2:
        only = f"{next(iter(counts.words))!r} in every row" if distinct else "nothing but empty cells"
        raise RequestError(
            "target", f"{file}: expected a target with two values or more, {name!r} has {only}: name another"
        )
    numbers = _find_number_range(counts)
    if numbers and (distinct > _MAX_INTEGER_CLASSES or any(number(text) % 1 for text in counts.words)):
        return {"kind": "numeric", "range": numbers}
    if distinct > _MAX_CLASSES:
        raise RequestError(
            "target",
            f"{file}: expected a target of numbers, or of at most {_MAX_CLASSES} classes; {name!r} has {distinct:,} "
            "different texts: name another column",
        )
    # The two largest classes are part of the question, so they need fewer persons.
    largest = {text for text, _ in counts.words.most_common(2) if counts.holders(text) >= _MIN_EVIDENCE}
    common = sorted({*counts.common(), *largest} - {""})
    if len(common) < 2:
        raise RequestError(
            "target",
            f"{file}: expected a target with two classes or more that {_MIN_EVIDENCE} rows have, "
            f"{name!r} has {len(common)}: name another",
        )
    return {"kind": "category", "levels": common}


def _describe_doubt(counts: Seen) -> str | None:
    """Return why a column that is proposed as a category may be numeric; None if nothing suggests that."""
    others = sorted(text for text in counts.words if math.isnan(number(text)))
    numbers = counts.words.total() - sum(counts.words[text] for text in others)
    if others and 2 * numbers > counts.words.total() and not _find_number_range(counts):
        return f"is read as a category, though most cells are numbers: others are such as {others[0]!r}"
    return None


def _is_row_number(counts: Seen, files: int, sampled_from: int) -> bool:
    """Return whether the cells are consecutive integers, each once per file, or a part of such integers.

    Measurements repeat by chance, so integers that lie close together and never repeat are row numbers with gaps.
    """
    values = [number(text) for text in counts.words]
    if (
        len(values) <= _MIN_EVIDENCE
        or max(counts.words.values()) > files
        or not all(value.is_integer() for value in values)
    ):
        return False
    span = max(values) - min(values) + 1
    expected_repeats = len(values) ** 2 / (2 * span)
    has_gaps = max(counts.words.values()) == 1 and expected_repeats >= _UNLIKELY_REPEATS
    return span == len(set(values)) or span <= sampled_from or has_gaps


def _propose_input(
    name: str, counts: Seen, files: int, sampled_from: int = 0, is_coded: bool = False
) -> dict[str, Any] | str:
    """Return an input's settings, or the reason to ignore it."""
    distinct = len(counts.words)
    if distinct < 2:
        return "has one value only" if distinct else "is empty"
    is_measured = are_measurements(counts.words) or _is_measurement(name, counts, files)
    is_named = (names_somebody(name) and not is_measured) or name == unnamed(1)
    if distinct > counts.present / 10 and distinct > _MIN_EVIDENCE and is_named:
        return "is an identifier, by its name"
    if not is_measured and holds_identifiers(name, list(counts.words)):
        return "is an identifier"
    missing = {"missing": "column"} if counts.absent else {}
    if _is_row_number(counts, files, sampled_from):
        return "is an identifier: it counts the rows"
    if not is_coded and (numbers := _find_number_range(counts)):
        return {"kind": "numeric", "range": numbers} | missing
    if not is_coded and (dates := _propose_date(counts)):
        return dates | missing
    if distinct == counts.present > _MIN_EVIDENCE:
        return "is an identifier, or free text: it has another value in each row"
    if distinct > _MAX_LEVELS and not _has_common_codes(counts):
        return f"is an identifier, or free text: it has {distinct:,} different values"
    frequent = dict(counts.words.most_common(_MAX_LEVELS))
    common = [text for text in counts.common() if not text or text in frequent]
    others = sum(counts.holders(text) for text in counts.words if text not in common)
    if not any(common) or (len(common) == 1 and others < FEWEST_PERSONS):
        return f"has fewer than two values that {FEWEST_PERSONS} persons share"
    return {"kind": "category", "levels": common}


def _is_measurement(name: str, counts: Seen, files: int) -> bool:
    """Return whether a column called "… number" is a count: by its name, or by values that repeat or crowd."""
    if (
        not _CALLED_NUMBER.search(name)
        or names_person(name)
        or _NUMBERED.search(name)
        or not _find_number_range(counts)
    ):
        return False
    values = [value for value in map(number, counts.words.elements()) if not math.isnan(value)]
    low, lower, upper, high = np.quantile(values, [0.01, 0.25, 0.75, 0.99])
    if _COUNTED.search(name):
        return bool(high < 10**8)  # a cell number may be a telephone number
    repeats = max(counts.words.values()) > files  # each file may number its rows from 1
    return bool(high < 10_000 and (repeats or upper - lower < 0.4 * (high - low)))


def _find_number_range(counts: Seen) -> list[float] | None:
    """Return the range of a numeric column; None for any other column."""
    return _find_range({text: number(text) for text in counts.words}, counts)


def _propose_date(counts: Seen) -> dict[str, Any] | None:
    if days := _find_range({text: day(text, None) for text in counts.words}, counts):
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
        low, high = known[0][0], known[-1][0]
    return [low, high] if low < high else None
