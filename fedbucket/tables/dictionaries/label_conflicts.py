"""Compare the labels in a member's dictionary with a study's. No row is read, so the result reveals none."""

import math
from collections.abc import Iterator, Mapping, Sequence

from fedbucket.protocol.consortium.codes import ColumnCodes
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric, Table
from fedbucket.tables.detect.file_section import column_heading, toml_value
from fedbucket.tables.formats.normalising import level_key, name_key, parse_number
from fedbucket.tables.formats.value_labels import may_mean_no_answer
from fedbucket.tables.rows.labelled_numbers import may_be_answer
from fedbucket.tables.rows.level_labels import LevelIndex
from fedbucket.tables.rows.number_labels import NumberLabelReader
from fedbucket.tables.schema.lost_codes import describe_codes
from fedbucket.wording import join_first_few

_MAX_LISTED = 8


def find_moved_codes(own_labels: Mapping[str, str], agreed: LevelIndex) -> dict[str, str]:
    """Return the member's codes whose label belongs to another of the agreed levels, each with that level."""
    moved = {}
    for code, label in own_labels.items():
        meant = agreed.find_label(label)
        read = agreed.find(code)
        if meant is None or meant == read:
            continue
        level = agreed.levels[meant]
        # A level such as "yes" states its meaning without a label. A digit does not.
        is_misread = read is not None and not level.isdigit()
        if level in agreed.labels or is_misread:
            moved[code] = level
    return moved


def find_reworded_codes(own_labels: Mapping[str, str], agreed: LevelIndex) -> list[str]:
    """Return the member's codes whose label is none of the agreed ones, although their level has a label."""
    reworded = []
    for code, label in own_labels.items():
        read = agreed.find_code(code)
        agreed_label = None if read is None else agreed.labels.get(agreed.levels[read])
        if agreed_label and level_key(agreed_label) != level_key(label) and agreed.find_label(label) is None:
            reworded.append(code)
    return reworded


def find_erased_values(column: Numeric | Category | Date, own_missing: Sequence[str]) -> dict[str, str]:
    """Return a member's missing codes to which a study gives a label that is an answer, each with that label."""
    if isinstance(column, Date):
        return {}
    own_keys = set(map(level_key, own_missing)) - set(map(level_key, column.missing_codes))
    labels = column.level_labels.items()
    return {code: label for code, label in labels if level_key(code) in own_keys and not may_mean_no_answer(label)}


def find_unread_labels(
    name: str, column: Numeric, own_labels: Mapping[str, str], declared: FileFormat
) -> dict[str, str]:
    """Return a member's labelled values, such as a scale's ends, that a private study would read as missing."""
    reader = NumberLabelReader(name, column, declared)
    limits = column.plausible or column.range
    unread = {}
    for code, label in own_labels.items():
        number = parse_number(code)
        is_possible = limits is None or limits[0] <= number <= limits[1]
        is_declared = reader.is_declared_missing(code) or reader.is_declared_missing(label)
        is_value = is_possible and may_be_answer(number, label, limits)
        if label and is_value and not is_declared and math.isnan(reader.read(label)):
            unread[code] = label
    return unread


def describe_coding(labels: Mapping[str, str], codes: list[str]) -> str:
    """Return some codes with their labels: "1 = 'no' and 2 = 'yes'"."""
    pairs = [f"{code} = {labels[code]!r}" if code in labels else repr(code) for code in dict.fromkeys(codes)]
    return join_first_few(pairs, _MAX_LISTED)


def compare_labels(
    table: Table, codes: Sequence[ColumnCodes], declared: FileFormat, *, reads_by_label: bool = False
) -> Iterator[Notice]:
    """Yield a site's conflicts with a study as "data-unfit", and other wording as "data-doubt".

    Args:
        reads_by_label: whether the site's file has value labels, from which alone its numbers are read.
    """
    by_key = {name_key(coded.name): coded for coded in codes}
    erased = {}
    for name, column in table.columns.items():
        own = by_key.get(name_key(name)) or by_key.get(name_key(declared.column(name).name or name))
        if own is None:
            continue
        own_labels = own.level_labels
        erased[name] = find_erased_values(column, own.missing_codes)
        if isinstance(column, Category) and own_labels:
            yield from _compare_column(name, LevelIndex.of(column), own_labels, declared)
        elif isinstance(column, Numeric) and own_labels:
            yield from _compare_scale(name, LevelIndex(list(column.level_labels), column.level_labels), own_labels)
            if reads_by_label:
                yield from _refuse_unread(name, find_unread_labels(name, column, own_labels, declared))
    if any(erased.values()):
        yield Notice(
            "data-doubt",
            f"Your dictionary makes codes missing that are values in the study: {describe_codes(erased)}.",
            "Your dictionary applies to your file.",
            "If they are values here too, correct it, and publish it again with `fedbucket offer --dictionary`.",
        )


def _refuse_unread(name: str, unread: Mapping[str, str]) -> Iterator[Notice]:
    if unread:
        yield Notice(
            "data-unfit",
            f"The study would read values of {name!r} as missing, because it lacks their labels.",
            f"Your dictionary has {describe_coding(unread, list(unread))}.",
            "If your file's codes come from a fixed codebook, declare `fixed_codes = true` in [file]. Otherwise, give "
            "those values the study's labels, in the file and in its dictionary.",
        )


def _compare_scale(name: str, agreed: LevelIndex, own_labels: Mapping[str, str]) -> Iterator[Notice]:
    moved = find_moved_codes(own_labels, agreed)
    if moved:
        yield Notice(
            "data-unfit",
            f"The numbers of {name!r} have other meanings here than in the study.",
            _describe_both(own_labels, list(moved), agreed, list(moved.values())),
            "Recode the column in your file, and publish its dictionary again.",
        )


def _compare_column(
    name: str, agreed: LevelIndex, own_labels: Mapping[str, str], declared: FileFormat
) -> Iterator[Notice]:
    if declared.find_writing(name) == "labels":  # the codes are not read
        return
    declared_levels = declared.column(name).levels or {}
    mapping = {level_key(code): level for code, level in declared_levels.items()}
    moved = {}
    for code, label in own_labels.items():
        mapped = mapping.get(level_key(code), code)
        meant = find_moved_codes({mapped: label}, agreed).get(mapped)
        if meant is not None:
            moved[code] = meant
    if moved:
        yield Notice(
            "data-unfit",
            f"The codes of {name!r} have other meanings here than in the study.",
            _describe_both(own_labels, list(moved), agreed, list(moved.values())),
            f"In {column_heading(name)} of client.toml, declare `levels = {toml_value(declared_levels | moved)}`. "
            'If the file has labels, as SPSS and Stata files do, declare `written_as = "labels"` instead.',
        )
        return
    reworded = [code for code in find_reworded_codes(own_labels, agreed) if level_key(code) not in mapping]
    if reworded:
        yield Notice(
            "data-doubt",
            f"The labels of {name!r} are worded differently here than in the study.",
            _describe_both(own_labels, reworded, agreed, reworded),
            f"If their meanings differ, map the codes with `levels` in {column_heading(name)}.",
        )


def _describe_both(own_labels: Mapping[str, str], codes: list[str], agreed: LevelIndex, levels: list[str]) -> str:
    agreed_coding = describe_coding(agreed.labels, sorted(levels))
    return f"Your dictionary has {describe_coding(own_labels, codes)}, and the study has {agreed_coding}."
