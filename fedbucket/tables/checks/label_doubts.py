"""Warn a site of how labels are read. A file's value labels can derive from its rows, so they never refuse a table."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from fedbucket.protocol.file_names import list_matching
from fedbucket.protocol.settings import Category, FileFormat, Numeric
from fedbucket.tables.detect.file_section import column_heading, toml_value
from fedbucket.tables.dictionaries.label_conflicts import find_moved_codes
from fedbucket.tables.formats.normalising import level_key
from fedbucket.tables.rows.level_labels import LevelIndex
from fedbucket.tables.rows.parsing import ParsedCells
from fedbucket.wording import join_first_few

_MAX_LISTED = 8


class LabelReading(NamedTuple):
    """How the cells with one value label are read: as a number, NaN or a level's index."""

    label: str
    value: float
    is_missing: bool


Readings = Mapping[str, LabelReading]
"""By the file's code."""


def select_labelled(cells: Sequence[str]) -> ParsedCells | None:
    """Return the cells that have a value label; None for a column without such labels."""
    if not isinstance(cells, ParsedCells) or not any(cells.raw.list_label_codes()):
        return None
    _, indices = cells.raw.distinct()
    is_labelled = np.array([code is not None for code in cells.raw.list_label_codes()])
    rows = np.flatnonzero(is_labelled[indices])
    return ParsedCells(cells.raw.take(rows), cells.values[rows], cells.missing[rows])


def list_label_readings(cells: ParsedCells) -> dict[str, LabelReading]:
    """Return how each labelled code among the cells is read."""
    codes = cells.raw.list_label_codes()
    labels, indices = cells.raw.distinct()
    _, first_rows = np.unique(indices, return_index=True)
    return {
        code: LabelReading(label, float(cells.values[row]), bool(cells.missing[row]))
        for code, label, row in zip(codes, labels, first_rows.tolist(), strict=True)
        if code is not None
    }


def describe_lost_numbers(name: str, readings: Readings, missing_codes: tuple[str, ...]) -> str | None:
    """Describe the labelled codes of a numeric column that count as missing without being declared so."""
    declared_keys = set(map(level_key, missing_codes)) - {""}
    lost = [
        code
        for code, reading in readings.items()
        if np.isnan(reading.value) and declared_keys.isdisjoint([level_key(code), level_key(reading.label)])
    ]
    if not lost:
        return None
    return (
        f"has {_quote(readings, lost)}, which the study reads as missing: if that is right, declare "
        f"`missing = {toml_value(lost[:_MAX_LISTED])}` in {column_heading(name)}. If it is an answer, write its "
        "number without a label, or ask for `plausible` limits around it"
    )


def describe_moved_points(column: Numeric, readings: Readings) -> str | None:
    """Describe the value labels of a numeric column that the study gives to other numbers."""
    agreed = LevelIndex(list(column.level_labels), column.level_labels)
    moved = find_moved_codes({code: reading.label for code, reading in readings.items()}, agreed)
    if not moved:
        return None
    return f"has {_quote(readings, list(moved))}, unlike the study: if the scale is reversed, recode the file"


def describe_file_labels(name: str, column: Category, readings: Readings) -> str | None:
    """Describe the value labels of a category that the study gives to other codes, or does not have."""
    index = LevelIndex.of(column)
    moved = []
    unlisted = []
    for code, reading in readings.items():
        by_code = index.find_code(code)
        if reading.is_missing or reading.value == by_code:
            continue
        if reading.value == len(column.levels):
            unlisted.append(code)
        elif column.levels[int(reading.value)] in column.level_labels:
            moved.append(code)
    doubts = []
    if moved:
        doubts.append(f"has {_quote(readings, moved)}, unlike the study's codes: each cell is read by its label")
    if unlisted:
        doubts.append(
            f"has {_quote(readings, unlisted)}, and the study has no such label: map it with `levels` in "
            f"{column_heading(name)} or, if all codes mean the same as in the study, declare `value_labels = false` in "
            "[file]"
        )
    return "; it also ".join(doubts) or None


def describe_clash(name: str, column: Category, declared: FileFormat) -> str | None:
    """Ask for a declaration if a cell could be either a label or another level's code."""
    clash = LevelIndex.of(column).clash
    if clash is None or declared.find_writing(name) or declared.column(name).levels:
        return None
    return (
        f"has {clash!r} as both a code and another code's label, and is read as codes: declare "
        f'`written_as = "codes"` or `"labels"` in {column_heading(name)}'
    )


def describe_catalogue(source: Path) -> str | None:
    """Return a warning if SAS data have a catalogue of value labels beside them."""
    is_sas_file = source.suffix.lower() == ".sas7bdat"
    folder = source.parent if is_sas_file else source
    catalogues = list_matching(folder, "*.sas7bcat") if folder.is_dir() else []
    if not catalogues:
        return None
    return (
        f"The labels in {catalogues[0].name} are not read, so every code counts as a value: declare the codes that "
        "stand for a missing value as `missing` in [file]"
    )


def _quote(readings: Readings, codes: list[str]) -> str:
    return join_first_few([f"{code} = {readings[code].label!r}" for code in codes], _MAX_LISTED)
