"""Find identifiers that repeat across the units which ε protects, by a column's name or by its values.

This is a guess for the person who reviews a study. It decides nothing, and stays at the site.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.tables.blocks.size import is_large
from fedbucket.tables.blocks.tally import Tally, hash_texts
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.cells import is_absent, names_somebody
from fedbucket.tables.formats.normalising import level_key
from fedbucket.tables.formats.raw import RawColumn
from fedbucket.tables.formats.sources import RawBlock, Source, declaration_of, locate_columns, read_names, read_raw
from fedbucket.tables.schema.persons import are_measurements, names_person

_RELATIVES = re.compile(
    r"(?i)(mother|father|parent|child|baby|family|household|hh|case|fall)[\W_]*(id|no|nr|num|code)?"
)
_PLACES = re.compile(r"(?i)zip|post|plz|fips")
_CODE = re.compile(r"(?i)[a-z][a-z_ /-]*\d[\d_/-]*")  # such as P-00417
_TOKEN = re.compile(
    r"(?i)(?=.*\d)(?=.*[a-z])[a-z\d+/=_-]{8,}|[\da-f]{8,}|\S+@\S+|\d{2,}(-\d{2,})+"
)  # a hash, an address
_DATE = re.compile(r"(?i)(19|20)\d\d-?(0\d|1[0-2]|w\d\d)(-?[0-3]\d)?|\d\d?-?([a-z]{3}|\d\d?-)-?(19|20)?\d\d")
_SAMPLE = 1000  # distinct values, by which their form is judged
_MANY = 30  # distinct values, from which a column is no plain category
_MOST = 0.9  # the share of values that must have one form
_ATTRIBUTES = 50  # leading columns, among which a person's fixed attributes are sought

Codes = NDArray[np.integer]  # a column of the first block, with a number for each distinct value


class Repeat(NamedTuple):
    """A column of identifiers, and the largest number of protected units that share one."""

    column: str
    most_units: int


def find_repeats(source: str | Path, person: str | None, agreed: Collection[str] = ()) -> list[Repeat]:
    """Return the columns of identifiers whose values occur in several units; raises TaskError for what is no table.

    Args:
        person: the column that identifies a protected unit; None if each row is one.
        agreed: the study's own columns. Only their names can mark them as identifiers.
    """
    names = read_names(source)
    declared = declaration_of(source)
    source = Source.of(source, declared.model_copy(update={"columns": {}, "skip_malformed": True}))
    own_names = {
        name: names[places[0]]
        for name, places in locate_columns(names, [*agreed, *filter(None, [person])], declared).items()
        if places
    }
    unit = own_names.get(person or "")
    unique = [name for name, places in locate_columns(names, names, source.declared).items() if len(places) == 1]
    others = [name for name in unique if name != unit and (name not in own_names.values() or _is_named(name))]
    leading = unique[:_ATTRIBUTES]
    first = None
    if others:
        first = next(read_raw(source, list(dict.fromkeys([*leading, *others]))), None)
    if first is None:
        return []
    is_whole = not is_large(source, len(names))
    columns = _read_candidates(source, first, others, unit, is_whole)
    if columns and unit is None:
        attributes = [first.columns[name].distinct()[1] for name in leading]
    else:
        attributes = []
    units = columns.pop(unit or "", None)
    repeats = []
    for name, cells in columns.items():
        if units is None:
            by_unit = cells
        else:
            by_unit = [cell for cell, _ in dict.fromkeys(zip(cells, units, strict=True))]
        counts = Counter(filter(None, by_unit))
        if units is not None and 2 * counts["1"] > len(set(units)):  # it numbers each person's visits
            continue
        most = max(counts.values(), default=0)
        if (most > 1 or not is_whole) and _are_identifiers(name, counts, by_unit, attributes):
            repeats.append(Repeat(name, most))
    if is_whole:
        return repeats
    # The first rows of a sorted table may all be one person's, or lack the identifier.
    named = [name for name in columns if names_person(name)]
    return _count_repeats(source, list(dict.fromkeys([*(each.column for each in repeats), *named])), unit)


def _count_repeats(source: Source, names: Sequence[str], unit: str | None) -> list[Repeat]:
    """Return those columns of identifiers that repeat anywhere in a large table."""
    if not names:
        return []
    tallies = {name: Tally(source) for name in names}
    for block in read_raw(source, [*names, *filter(None, [unit])]):
        units = None
        if unit:
            units = hash_texts(_list_keys(block.columns[unit], source))
        for name, tally in tallies.items():
            codes = hash_texts(_list_keys(block.columns[name], source))
            if units is None:
                values = codes
            else:
                values = np.column_stack([codes, units]).view("S16").ravel()
            tally.add(values[codes != hash("")])
    groups = {name: (_drop_units(tally, source) if unit else tally).summarise() for name, tally in tallies.items()}
    return [Repeat(name, each.largest) for name, each in groups.items() if each.largest > 1 and each.distinct > 2]


def _drop_units(pairs: Tally, source: Source) -> Tally:
    """Return the identifiers of the distinct pairs of an identifier and a unit."""
    identifiers = Tally(source)
    for distinct, _ in pairs:
        identifiers.add(distinct.view(np.int64)[::2])
    return identifiers


def _is_named(column: str) -> bool:
    return names_person(column) or names_somebody(column) or _RELATIVES.fullmatch(column) is not None


def _read_candidates(
    source: Source, first: RawBlock, names: Sequence[str], unit: str | None, is_whole: bool
) -> dict[str, list[str]]:
    """Return the cells of `unit`, and of the columns that their first block does not rule out. Missing ones are "".

    Unless `is_whole`, only the first rows are read.
    """
    candidates = [name for name in names if _may_identify(name, _list_keys(first.columns[name], source))]
    if not candidates:
        return {}
    columns: dict[str, list[str]] = {name: [] for name in filter(None, [*candidates, unit])}
    for block in read_raw(source, list(columns)):
        for name, cells in columns.items():
            cells += _list_keys(block.columns[name], source)
        if not is_whole and sum(map(len, columns.values())) > limits.SAMPLE_VALUES // 3:
            break
    return columns


def _list_keys(column: RawColumn, source: Source) -> list[str]:
    texts, indices = column.distinct()
    keys = ["" if is_absent(text) or text in source.declared.missing else level_key(text) for text in texts]
    return [keys[index] for index in indices.tolist()]


def _may_identify(name: str, cells: Sequence[str]) -> bool:
    counts = Counter(filter(None, cells))
    if are_measurements(counts):
        return False
    is_spread = 4 * max(counts.values(), default=0) <= counts.total()
    has_codes = all(len(text) <= 128 for text in counts) and not _PLACES.search(name)
    return _is_named(name) or (is_spread and has_codes)


def _are_identifiers(name: str, counts: Counter[str], cells: Sequence[str], attributes: Sequence[Codes]) -> bool:
    if names_person(name) and len(counts) > 2:
        return True
    if len(counts) < _MANY and len(counts) ** 2 < counts.total():
        return False
    if _is_named(name):
        return True
    sample = list(counts)[:_SAMPLE]
    if _are_mostly(sample, _DATE.fullmatch):
        return False
    if all(text.isdecimal() and len(text) < 30 for text in counts):
        return _are_serial_numbers(counts, cells, attributes)
    prefixes = {re.sub(r"\d+", "", text) for text in sample}  # diagnosis codes have many
    is_series = len(prefixes) <= (4 if _repeat_evenly(counts) else 2)
    return _are_mostly(sample, _TOKEN.fullmatch) or (is_series and _are_mostly(sample, _CODE.fullmatch))


def _are_mostly(texts: Sequence[str], has_form: Callable[[str], object]) -> bool:
    return sum(bool(has_form(text)) for text in texts) >= _MOST * len(texts)


def _are_serial_numbers(counts: Counter[str], cells: Sequence[str], attributes: Sequence[Codes]) -> bool:
    """Return whether whole numbers look assigned. Ages, years and amounts repeat too, and must not."""
    numbers = sorted(map(int, counts))
    low = numbers[0]
    high = numbers[-1]
    if (low >= 1850 and high <= 2100) or 2 * sum(number % 10 == 0 for number in numbers) > len(numbers):
        return False
    if len(counts) >= _MANY and _fix_an_attribute(cells, attributes):
        return True
    is_consecutive = len(numbers) >= _MOST * (high - low + 1)
    runs = 1 + sum(before != after for before, after in pairwise(filter(None, cells)))
    is_grouped = len(counts) >= _MOST * runs
    is_balanced = len(set(counts.values())) == 1 or _repeat_evenly(counts)
    if is_consecutive:
        return low >= 1000 or (low <= 1 and (is_grouped or is_balanced))
    repeats_often = len(counts) <= _MOST * counts.total()
    is_sparse = high - low > max(20 * counts.total(), 10_000)  # so that values would rarely repeat by chance
    return repeats_often and (is_sparse or _repeat_evenly(counts) or (is_grouped and low >= 1000))


def _repeat_evenly(counts: Counter[str]) -> bool:
    """Return whether the values repeat about equally often, as with planned visits.

    Repeats that arise by chance have a variance of about their mean, or more.
    """
    repeats = np.array(list(counts.values())) - 1
    return bool(repeats.sum() >= _MANY and repeats.var() < repeats.mean() / 4)


def _fix_an_attribute(cells: Sequence[str], attributes: Sequence[Codes]) -> bool:
    """Return whether rows with the same whole number always agree in another column, as a person's do in their sex.

    That column must often return to earlier values as the number grows, unlike an age group or a converted unit.
    """
    if not attributes:
        return False
    numbered = sorted((int(cell), row) for row, cell in enumerate(cells[: len(attributes[0])]) if cell)
    order = [row for _, row in numbered]
    is_repeat = np.array([before == after for (before, _), (after, _) in pairwise(numbered)], dtype=bool)
    if is_repeat.sum() < _MANY:
        return False
    for codes in attributes:
        values = codes[order]
        changes = values[1:] != values[:-1]
        if not changes[is_repeat].any() and changes.sum() - len(np.unique(values)) >= (~is_repeat).sum() / 4:
            return True
    return False
