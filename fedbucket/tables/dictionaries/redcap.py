"""Read a REDCap data dictionary: the CSV file of the project setup, or the metadata that the API exports.

The entries describe REDCap's raw export. That has codes instead of their labels, ISO dates whatever the form shows,
and one column for each choice of a checkbox field.
"""

import html
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.dictionaries.entries import Dictionary, Entry, build_dictionary
from fedbucket.tables.dictionaries.limits import (
    MAX_COLUMNS,
    check_lists,
    limit_entries,
    require_at_most,
    shorten_problem,
)
from fedbucket.tables.dictionaries.sheets import Row, Sheet, find_sheet, heading_key
from fedbucket.tables.dictionaries.typed_values import parse_limit
from fedbucket.tables.formats.normalising import LONGEST_LABEL, parse_number, tidy_label
from fedbucket.tables.schema.non_answers import NO_VALUE, means_missing

_HEADINGS = {
    "name": ("variable field name", "field name"),
    "form": ("form name",),
    "type": ("field type",),
    "label": ("field label",),
    "choices": ("choices calculations or slider labels", "select choices or calculations", "choices or calculations"),
    "note": ("field note",),
    "unit": ("field units",),
    "validation": ("text validation type or show slider number", "text validation type"),
    "minimum": ("text validation min",),
    "maximum": ("text validation max",),
    "identifier": ("identifier",),
}
_REQUIRED = {"name", "form", "type"}
_YES_OR_NO = {
    "yesno": {"0": "No", "1": "Yes"},
    "truefalse": {"0": "False", "1": "True"},
    "checkbox": {"0": "Unchecked", "1": "Checked"},
}
_CHOICE_TYPES = ("checkbox", "radio", "dropdown")
_TEXT_TYPES = ("text", "notes", "file", "sql")
_SLIDER_LIMITS = (0.0, 100.0)
_IDENTIFYING = re.compile(r"email|phone|ssn|mrn|zipcode|postalcode")  # the starts of validation types
_BASE_UNIT = (
    r"[kdcmµμunpf]?(?:g|l|m[23²³]?|mol|eq|s|hz|pa|i?u|cal|j|gy)|mm ?hg|cm ?h2o|%|°[cf]|bpm|beats|breaths|cells|lbs?|in"
    r"|ft|oz|(?:sec(?:ond)?|min(?:ute)?|h(?:ou)?r|day|week|month|y(?:ea)?r)s?|h|(?:kilo|centi|milli)?(?:gram|meter"
    r"|metre|liter|litre)s?|pounds|inches|usd|eur|gbp|[$€£]|(?:x ?)?10\^?\d+|1\.73 ?m[2²]"
)
_UNIT = rf"(?:{_BASE_UNIT})(?:/(?:{_BASE_UNIT}))*"
_UNIT_NOTE = re.compile(rf"[(\[]?(?:in )?(?P<unit>{_UNIT})[)\]]?\.?", re.IGNORECASE)
_UNIT_IN_LABEL = re.compile(rf"(?P<label>.+?)[(\[](?:in )?(?P<unit>{_UNIT})[)\]]:?", re.IGNORECASE)
_MISSING_IN_NOTE = re.compile(rf"(?<![\w.])(?P<code>-?\d+(?:\.\d+)?) *(?:=|:|if|for) *(?:{NO_VALUE})\b", re.IGNORECASE)


def find_redcap_sheet(path: Path) -> Sheet | None:
    """Return the fields in a file; None if it lacks REDCap's header."""
    return find_sheet(path, _HEADINGS, required=[_REQUIRED])


def convert_metadata(content: Any) -> Sheet | None:
    """Return the fields in the API's JSON metadata; None for any other content."""
    if not isinstance(content, list) or not all(isinstance(field, dict) for field in content):
        return None
    to_key = cache(heading_key)  # every field has the same names
    rows = []
    for number, field in enumerate(content, start=1):
        by_heading = {to_key(name): str(value or "").strip() for name, value in field.items()}
        cells = {role: by_heading[name] for role, names in _HEADINGS.items() for name in names if name in by_heading}
        if not cells.keys() >= _REQUIRED:
            return None
        rows.append(Row(number, cells))
    return Sheet(frozenset(_HEADINGS), rows)


def read_redcap(source: str, sheet: Sheet) -> Dictionary:
    """Return the dictionary of a project's fields; raises TaskError."""
    _check_size(source, sheet.rows)
    entries = list(limit_entries(source, _read_fields(source, sheet)))
    # A project's first field identifies the record. In the dictionary of a later instrument, it may be any field.
    if entries and _may_identify_record(sheet.rows[0]):
        entries[0] = Entry(entries[0].name, "identifier", reason="identifies the record")
    return build_dictionary(source, entries)


def _check_size(source: str, rows: Sequence[Row]) -> None:
    """Raise LimitExceeded for too many columns or choices, before any is parsed."""
    further_columns = sum(_count_separators(row) for row in rows if row["type"].lower() == "checkbox")
    require_at_most(source, len(rows) + further_columns, MAX_COLUMNS, "columns")
    check_lists(source, ((row.line, _count_separators(row)) for row in rows if row["type"].lower() in _CHOICE_TYPES))


def _count_separators(row: Row) -> int:
    return max(map(row["choices"].count, ("|", "\n", "\\n")))


def _read_fields(source: str, sheet: Sheet) -> Iterator[Entry]:
    for row in sheet.rows:
        try:
            yield from _read_field(_standardise_limits(row, sheet.separator))
        except ValueError as error:
            raise TaskError(f"{source}, line {row.line}: {row['name']!r}: {shorten_problem(error)}") from error


def _may_identify_record(row: Row) -> bool:
    has_limits = bool(row["minimum"] and row["maximum"])
    is_measurement = has_limits and "id" not in heading_key(row["name"]).split()
    return row["type"].lower() == "text" and not row["validation"].lower().startswith("date") and not is_measurement


def _standardise_limits(row: Row, separator: str) -> Row:
    """Return the row with its limits as plain numbers. One that is no number, such as [age] or a date, is dropped."""
    cells = dict(row.cells)
    for role in ("minimum", "maximum"):
        text = row[role].replace(",", ".") if "comma_decimal" in row["validation"] else row[role]
        is_number = not math.isnan(parse_number(text))
        cells[role] = repr(parse_limit(text, has_decimal_commas=separator == ";")) if is_number else ""
    return replace(row, cells=cells)


def _read_field(row: Row) -> Iterator[Entry]:
    if row.surplus:
        raise ValueError(f"expected no cell beyond the header, got {row.surplus[0]!r}: export the dictionary again")
    field_type = row["type"].lower()
    if field_type == "descriptive":  # a text on the form, without a column
        return
    validation = row["validation"].lower()
    entry = Entry(row["name"], "text", label=_strip_markup(row["label"]))
    is_identifier = row["identifier"].lower() in ("y", "yes", "1", "true") or _IDENTIFYING.match(validation)
    for column in _list_columns(entry, row, field_type, validation):
        yield Entry(column.name, "identifier") if is_identifier else column


def _list_columns(entry: Entry, row: Row, field_type: str, validation: str) -> Iterator[Entry]:
    if field_type == "checkbox":
        entry = replace(entry, label=tidy_label(entry.label))  # once, and not for every choice
        for code, choice in _parse_choices(row["choices"]).items():
            yield _with_levels(_name_checkbox(entry, code, choice), _YES_OR_NO[field_type])
    elif field_type in _YES_OR_NO:
        yield _with_levels(entry, _YES_OR_NO[field_type])
    elif field_type in ("radio", "dropdown"):
        yield _with_levels(entry, _parse_choices(row["choices"]))
    elif field_type in ("calc", "slider"):
        yield _read_number(entry, row, field_type)
    elif field_type not in _TEXT_TYPES:
        yield replace(entry, doubt=f"has the unknown type {row['type']!r}: give one such as text, radio or yesno")
    elif field_type == "text" and validation.startswith(("int", "number", "float")):
        yield _read_number(entry, row, field_type)
    elif field_type == "text" and validation.startswith("date"):
        yield replace(entry, kind="date")
    else:
        yield entry


def _strip_markup(text: str) -> str:
    """Return a label without the HTML of REDCap's rich text editor."""
    return html.unescape(re.sub(r"</?[A-Za-z][^<>]*>", " ", text)).strip().removesuffix(":")


def _parse_choices(text: str) -> dict[str, str]:
    """Return the label of each code in a text such as "1, Medicine | 2, Surgery, any kind"."""
    choices = {}
    for choice in re.split(r"\||\n|\\n", text):
        code, _, label = choice.partition(",")
        if code.strip():
            choices[code.strip()] = _strip_markup(label)
    if not choices:
        raise ValueError("expected choices such as '1, Medicine | 2, Surgery', got none")
    return choices


def _with_levels(entry: Entry, labels: Mapping[str, str]) -> Entry:
    entry = replace(entry, kind="category", levels=tuple(labels), level_labels=labels)
    return entry.assume_missing([code for code, label in labels.items() if means_missing(label)])


def _name_checkbox(entry: Entry, code: str, choice: str) -> Entry:
    """Return the entry for one choice, under the name that REDCap exports: a minus sign becomes an underscore."""
    suffix = re.sub(r"[^a-z0-9_]", "", code.lower().replace("-", "_"))
    choice = tidy_label(choice, LONGEST_LABEL // 2) or code
    question = tidy_label(entry.label, LONGEST_LABEL - len(choice) - len(": ")) or entry.name
    return replace(entry, name=f"{entry.name}___{suffix}", label=f"{question}: {choice}")


def _read_number(entry: Entry, row: Row, field_type: str) -> Entry:
    default_minimum, default_maximum = _SLIDER_LIMITS if field_type == "slider" else (None, None)
    note = _strip_markup(row["note"])
    entry = replace(
        entry,
        kind="number",
        minimum=float(row["minimum"]) if row["minimum"] else default_minimum,
        maximum=float(row["maximum"]) if row["maximum"] else default_maximum,
        is_integer=field_type == "slider" or row["validation"].lower().startswith("int"),
        missing_codes=tuple(match["code"] for match in _MISSING_IN_NOTE.finditer(note)),
    )
    # Today's dictionaries have no column for units. By custom, a unit ends the label or starts the note.
    in_label = _UNIT_IN_LABEL.fullmatch(entry.label or "")
    if in_label:
        return replace(entry, label=in_label["label"].rstrip(), unit=in_label["unit"])
    first_clause, *_ = re.split(r"[;,]|\. ", note)
    in_note = _UNIT_NOTE.fullmatch(first_clause.strip())
    return replace(entry, unit=row["unit"] or (in_note["unit"] if in_note else None))
