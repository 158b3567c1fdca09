"""The inputs of a derived study: those of the earlier study, of which the coordinator may untick some."""

from collections.abc import Collection
from typing import Any

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.regression import source_column


def list_inputs(table: Table | None) -> list[str]:
    """Return the columns that a model's derived study can do without; none for a study that fits no model."""
    if table is None or table.entry.is_report:
        return []
    return [name for name in table.features if name not in (table.exposure, table.exposure_column)]


def drop_inputs(table: Table, dropped: Collection[str]) -> dict[str, Any]:
    """Return the settings, by path, with which a study no longer has these inputs; raises RequestError."""
    if not dropped:
        return {}
    if set(dropped) == set(list_inputs(table)):
        raise RequestError("inputs", "tick at least one")
    if table.is_regression:
        group = table.survival.group if table.survival else None
        unread = [name for name in dropped if name not in table.include and name != group]
        return _drop_terms(table, dropped, unread) | _drop_columns(table, unread)
    for name in dropped:
        if name in table.include:
            raise RequestError("inputs", f"tick {name!r} too: a prediction reads every column with a criterion")
    return _drop_columns(table, dropped)


def _drop_columns(table: Table, dropped: Collection[str]) -> dict[str, Any]:
    columns = table.model_dump(mode="json")["columns"]
    return {
        "table.columns": {name: column for name, column in columns.items() if name not in dropped},
        "table.ignore": [*table.ignore, *dropped],
        "table.learned": [name for name in table.learned if name not in dropped],
    }


def _drop_terms(table: Table, dropped: Collection[str], unread: Collection[str]) -> dict[str, Any]:
    """Return a regression's settings without the terms of the `dropped` inputs, and without the `unread` columns."""

    def is_kept(term: str) -> bool:
        return source_column(term, table.columns) not in dropped

    section = table.regression
    terms = list_inputs(table) if section.inputs is None else section.inputs
    has_main_input = section.main_input is not None and is_kept(section.main_input)
    settings = {
        "inputs": list(filter(is_kept, terms)),
        "main_input": section.main_input if has_main_input else None,
        "interactions": [list(pair) for pair in section.interactions if all(map(is_kept, pair))],
        "site_level": [name for name in section.site_level if name not in unread],
        "nearly_site_level": [name for name in section.nearly_site_level if name not in unread],
    }
    return {f"table.{table.model}.{name}": value for name, value in settings.items()}
