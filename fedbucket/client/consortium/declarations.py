"""What an approval binds of `[file]`: the settings that decide which values a study reads.

A file's layout, such as its encoding or separator, is not bound: a new export may change that, and no value with it.
"""

import json
from collections.abc import Iterator
from typing import Any

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import FileFormat, Table

_OF_FILE = {"value_labels", "row_names"}
_BY_KIND = {"numeric": {"decimal", "thousands"}, "date": {"date_format"}}


class Declarations(Document):
    """`table.N.file.json`: by column of a study, the settings that apply to it and are not the default."""

    columns: dict[str, dict[str, Any]]


def read_declarations(declared: FileFormat | None, table: Table | None) -> Declarations:
    """Return the declarations that apply to a study's columns."""
    if declared is None or table is None or table.version == 1:
        return Declarations(columns={})
    columns = {}
    for name in table.read_columns:
        own = declared.column(name)
        kind = getattr(table.columns.get(name), "kind", "")
        settings = declared.model_dump(include=_OF_FILE | _BY_KIND.get(kind, set()), exclude_defaults=True)
        settings |= own.model_dump(exclude={"accept"}, exclude_defaults=True)
        if declared.missing or own.missing:
            settings["missing"] = sorted({*declared.missing, *own.missing})
        if settings:
            columns[name] = settings
    return Declarations(columns=columns)


def compare_declarations(bound: Declarations, current: Declarations) -> Iterator[str]:
    """Yield each difference in words."""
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
