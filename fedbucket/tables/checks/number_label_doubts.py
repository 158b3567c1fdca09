"""Warn a site of the labelled codes of numeric columns that no declaration settles. All columns share each warning.

Unlike a private study's reader, these checks may look at the codes, because their findings stay at the site.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Literal

from fedbucket.protocol.settings import FileFormat, Numeric, Table
from fedbucket.tables.checks.label_doubts import FIXED_CODES_REMEDY, LabelReading, Readings
from fedbucket.tables.detect.file_section import column_heading, toml_value
from fedbucket.tables.formats.normalising import fold_text, parse_number
from fedbucket.tables.rows.labelled_numbers import states_amount
from fedbucket.tables.rows.number_labels import NumberLabelReader
from fedbucket.tables.schema.lost_codes import LabelsByColumn, describe_codes

LABEL_DOUBT = "The study reads"  # how each of these warnings starts
_MAX_LISTED = 8
_TIME_UNIT = re.compile(r"\b(year|month|week|day|hour|minute)s?\b")

_Doubt = Literal["lost", "within limits", "other amount"]


def list_number_label_doubts(
    table: Table, declared: FileFormat, readings: Mapping[str, Readings], partly_labelled: set[str]
) -> Iterator[str]:
    """Yield at most one warning of each kind.

    Args:
        readings: by column, how its labelled codes are read.
        partly_labelled: the columns that also have numbers without a label.
    """
    labels: dict[_Doubt, dict[str, dict[str, str]]] = defaultdict(lambda: defaultdict(dict))
    for name, column in table.columns.items():
        if not isinstance(column, Numeric) or not readings.get(name):
            continue
        reader = NumberLabelReader(name, column, declared)
        doubts_amounts = name in partly_labelled or _mixes_units(readings[name])
        for code in sorted(readings[name], key=parse_number):
            reading = readings[name][code]
            doubt = _find_doubt(code, reading, reader, declared, doubts_amounts=doubts_amounts)
            if doubt:
                labels[doubt][name][code] = reading.label
    if labels["lost"]:
        yield _describe_lost(labels["lost"], declared)
    if labels["within limits"]:
        yield _describe_counted(labels["within limits"])
    if labels["other amount"]:
        yield _describe_other_amounts(labels["other amount"])


def _find_doubt(
    code: str, reading: LabelReading, reader: NumberLabelReader, declared: FileFormat, *, doubts_amounts: bool
) -> _Doubt | None:
    label = reading.label
    is_declared = reader.is_declared_missing(code) or reader.is_declared_missing(label)
    if math.isnan(reading.value):
        return None if is_declared else "lost"
    if is_declared:  # only a reading by label ignores the declared code
        return "other amount"
    is_agreed = reader.find_agreed_code(label) is not None
    is_plain_number = not math.isnan(parse_number(label))
    if is_agreed or is_plain_number or states_amount(parse_number(code), label):
        return None
    if declared.fixed_codes:
        return "within limits"
    return "other amount" if doubts_amounts else None


def _mixes_units(readings: Readings) -> bool:
    """Return whether labels such as "6 months" and "2 years" state their amounts in different units."""
    texts = [fold_text(reading.label) for reading in readings.values() if not math.isnan(reading.value)]
    return len({unit for text in texts for unit in _TIME_UNIT.findall(text)}) > 1


def _describe_lost(labels: LabelsByColumn, declared: FileFormat) -> str:
    opening = f"{LABEL_DOUBT} these labelled codes as missing: {describe_codes(labels)}."
    if declared.reads_by_label:
        reason = "Under privacy, a number counts only if its label is one of the study's, or states an amount."
        return f"{opening} {reason} If they are no answers, {_declare_missing(labels)}. Otherwise, {FIXED_CODES_REMEDY}"
    return (
        f"{opening} If that is right, {_declare_missing(labels)}. If one is an answer, write its number without a "
        "label. If its code is that number, you can ask for `plausible` limits around it instead"
    )


def _describe_counted(labels: LabelsByColumn) -> str:
    return (
        f"{LABEL_DOUBT} these labelled codes as numbers, only because they lie within its limits: "
        f"{describe_codes(labels)}. If they are no answers, {_declare_missing(labels)}"
    )


def _describe_other_amounts(labels: LabelsByColumn) -> str:
    return (
        f"{LABEL_DOUBT} these cells as the numbers that their labels state, whatever their codes: "
        f"{describe_codes(labels)}. If they are no answers, {_declare_missing(labels)}. If the codes are the "
        f"right numbers, {FIXED_CODES_REMEDY}"
    )


def _declare_missing(labels: LabelsByColumn) -> str:
    """Return the declaration for the first column. It names the labels, which every reading can match."""
    name, by_code = next(iter(labels.items()))
    texts = [label if label.strip() and math.isnan(parse_number(label)) else code for code, label in by_code.items()]
    listed = toml_value(list(dict.fromkeys(texts))[:_MAX_LISTED])
    likewise = ", and likewise for the other columns" if len(labels) > 1 else ""
    return f"declare `missing = {listed}` in {column_heading(name)}{likewise}"
