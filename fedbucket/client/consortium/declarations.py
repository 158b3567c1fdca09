"""A table's declarations: the settings in `[file]` of client.toml that decide which values a study reads.

An example is the decimal separator. An approval records the declarations, so that `bindings` can detect a change.

A file's layout, such as its encoding or column separator, is not recorded: a new export may change the layout without
changing a value.
"""

import json
from collections.abc import Iterator
from typing import Any

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import FileFormat, Table

_SETTINGS_FOR_ALL_COLUMNS = {"value_labels", "fixed_codes", "row_names"}
_RETIRED_SETTINGS = {"labelled_numbers", "filler_labels"}  # stored only with a value that selects a retired reading
_SETTINGS_BY_COLUMN_KIND = {"numeric": {"decimal", "thousands"}, "date": {"date_format"}, "category": {"written_as"}}


class Declarations(Document):
    """`table.N.file.json`: for each column of a study, the `[file]` settings that differ from their defaults."""

    columns: dict[str, dict[str, Any]]

    @property
    def has_retired_reading(self) -> bool:
        """Whether an earlier release recorded a setting that selects a retired reading of cells."""
        return any(_RETIRED_SETTINGS.intersection(settings) for settings in self.columns.values())


def read_declarations(declared: FileFormat | None, table: Table | None) -> Declarations:
    """Return the declarations that apply to a study's columns."""
    if declared is None or table is None or table.version == 1:  # version 1 schemas ignore these settings
        return Declarations(columns={})
    columns = {}
    for name in table.read_columns:
        column_format = declared.column(name)
        kind = getattr(table.columns.get(name), "kind", "")  # "" for the person column and an encoder's input
        applicable = _SETTINGS_FOR_ALL_COLUMNS | _SETTINGS_BY_COLUMN_KIND.get(kind, set())
        settings = declared.model_dump(include=applicable, exclude_defaults=True)
        # `accept` only overrides a check of the column, and changes no value.
        settings |= column_format.model_dump(exclude={"accept"}, exclude_defaults=True)
        if declared.missing or column_format.missing:
            settings["missing"] = sorted({*declared.missing, *column_format.missing})
        if declared.skip_rows:
            settings["skip_rows"] = sorted(declared.skip_rows)
        if settings:
            columns[name] = settings
    return Declarations(columns=columns)


def compare_declarations(bound: Declarations, current: Declarations) -> Iterator[str]:
    """Yield a message for each setting that has changed.

    Args:
        bound: the declarations that were recorded with the study's approval.
        current: the declarations in the site's settings now.
    """
    for name in sorted({*bound.columns, *current.columns}):
        before = bound.columns.get(name, {})
        after = current.columns.get(name, {})
        for setting in sorted({*before, *after}):
            if before.get(setting) != after.get(setting):
                old = _quote(before.get(setting))
                new = _quote(after.get(setting))
                yield f"in [file], `{setting}` of {name!r} was {old} and is {new}"


def _quote(value: object) -> str:
    if value is None:
        return "not set"
    return json.dumps(value, ensure_ascii=False)
