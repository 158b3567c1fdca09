"""Convert between a data dictionary and the part of it that a member publishes: its columns, and their codes."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import lru_cache

from fedbucket.protocol.consortium.codes import ColumnCodes
from fedbucket.protocol.consortium.dictionaries import ColumnType, PublishedColumn
from fedbucket.tables.dictionaries.entries import Dictionary, Entry, build_dictionary
from fedbucket.tables.formats.normalising import fold_text, name_key, parse_number
from fedbucket.tables.formats.spellings import find_padded_twins


def list_published_columns(dictionary: Dictionary, person: str | None) -> list[PublishedColumn]:
    """Return the columns that a study can use, and the person column. Free text and identifiers are left out."""
    columns = [_publish(entry) for name, entry in dictionary.usable.items() if name != person]
    if person is not None:
        columns.append(PublishedColumn(name=person, type="person"))
    return columns


def list_published_codes(dictionary: Dictionary, person: str | None) -> list[ColumnCodes]:
    """Return the labels and missing codes of the published columns that have any."""
    codes = []
    for name, entry in dictionary.usable.items():
        labels = {level: entry.level_labels[level] for level in sort_levels(entry.level_labels)}
        if name != person and (labels or entry.missing_texts):
            codes.append(ColumnCodes(name=name, level_labels=labels, missing_codes=sort_levels(entry.missing_texts)))
    return codes


def read_published_columns(
    source: str, columns: Sequence[PublishedColumn], codes: Sequence[ColumnCodes] | None = None
) -> Dictionary:
    """Return the dictionary of a member's columns and any `codes`; raises TaskError if a name is empty or repeated."""
    person = next((column.name for column in columns if column.type == "person"), None)
    codes_by_name = {coded.name: coded for coded in codes or ()}
    entries = []
    for column in columns:
        coded = codes_by_name.get(column.name) or ColumnCodes(name=column.name)
        entries.append(
            replace(_read_column(column), level_labels=coded.level_labels, missing_codes=coded.missing_codes)
        )
    return replace(build_dictionary(source, entries, person), has_codes=codes is not None)


def list_exact_columns(columns: Iterable[PublishedColumn]) -> set[str]:
    """Return the `name_key` of each category whose levels show that trailing zeros matter, as 250.1 and 250.10 do."""
    return {name_key(column.name) for column in columns if find_padded_twins(column.levels)}


def describe_column(entry: Entry) -> str:
    """Return a column's type, with its unit or all its levels, and its missing codes."""
    if entry.kind == "identifier":
        return "identifies a person"
    text: str = _name_type(entry)
    if entry.levels:
        text += f": {', '.join(map(entry.describe_level, entry.levels))}"
    elif entry.level_labels:
        text += f", with {', '.join(map(entry.describe_level, entry.level_labels))}"
    if entry.unit:
        text += f", in {entry.unit!r}"
    if entry.missing_codes:
        text += f"; missing: {', '.join(map(repr, entry.missing_codes))}"
    return text


def sort_levels(levels: Iterable[str]) -> tuple[str, ...]:
    """Return levels in an order that depends only on their names: numbers by size, and then texts."""
    return tuple(sorted(levels, key=_rank_level))


@lru_cache(1024)  # many columns share their levels
def _rank_level(level: str) -> tuple[float, str, str]:
    number = parse_number(level)
    return (math.inf if math.isnan(number) else number, fold_text(level), level)


def _name_type(entry: Entry) -> ColumnType:
    if entry.kind == "category":
        return "ordered" if entry.is_ordered else "category"
    if entry.kind == "date":
        return "date"
    return "integer" if entry.is_integer else "number"


def _publish(entry: Entry) -> PublishedColumn:
    levels = entry.levels if entry.is_ordered else sort_levels(entry.levels)
    return PublishedColumn(name=entry.name, type=_name_type(entry), levels=levels, unit=entry.unit)


def _read_column(column: PublishedColumn) -> Entry:
    if column.type == "person":
        return Entry(column.name, "identifier", reason="identifies a person")
    if column.type == "date":
        return Entry(column.name, "date")
    if column.type in ("number", "integer"):
        return Entry(column.name, "number", unit=column.unit, is_integer=column.type == "integer")
    return Entry(column.name, "category", levels=column.levels, is_ordered=column.type == "ordered")
