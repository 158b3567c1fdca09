"""Complete a federation.toml for a local run: with the facts in local.toml, or for a rehearsal on made-up rows.

A rehearsal's settings get `table.made_up`, so its bucket, its models and its results all carry that mark. A network
also gets the ranges that it lacks, from the made-up rows. Neither is ever written into the federation.toml.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Date, FederationSettings, Table, validate
from fedbucket.protocol.settings.reading import read_changed_federation, read_toml
from fedbucket.tables.formats.made_up import is_made_up_file
from fedbucket.tables.rows.encoding import parse_column
from fedbucket.tables.rows.parsing import read_blocks


def read_local_settings(
    file: Path, sources: Iterable[Path], changes: Mapping[str, Any], started: FederationSettings | None = None
) -> tuple[FederationSettings, tuple[Notice, ...]]:
    """Return the settings for sites with these data, and the warnings of `read_changed_federation`."""
    made_up_files = [source for source in sources if is_made_up_file(source)]
    if made_up_files:
        return read_changed_federation(file, changes, partial(_mark_content, made_up_files), started)
    local_file = file.with_name("local.toml")
    local = read_toml(local_file) if local_file.exists() else {}
    if local.keys() & {"model_codes", "site_column"}:
        return read_changed_federation(file, changes, partial(_add_local_facts, local), started)
    return read_changed_federation(file, changes, started=started)


def list_missing_ranges(table: Table) -> list[str]:
    """Return the columns for which the table's model needs a range, and has none."""
    if table.uses_sums:
        return []
    return [name for name, column in table.columns.items() if not isinstance(column, Category) and not column.range]


def with_ranges(table: Table, ranges: Mapping[str, tuple[float, float] | None]) -> Table:
    """Return the table with these ranges, in which a date is an ordinal day. None removes a range."""
    columns = dict(table.columns)
    for name, ends in ranges.items():
        setting: tuple[float, ...] | tuple[date, ...] | None = ends
        if ends is not None and isinstance(columns[name], Date):
            setting = tuple(date.fromordinal(round(day)) for day in ends)
        columns[name] = columns[name].model_copy(update={"range": setting})
    return table.model_copy(update={"columns": columns})


def _add_local_facts(local: Mapping[str, Any], content: dict[str, Any]) -> None:
    """Add what a local run's model needs to predict, in place. `LocalSettings` reports a value of another type."""
    if isinstance(local.get("model_codes"), dict):
        _add_codes(local["model_codes"], content)
    if isinstance(local.get("site_column"), str) and isinstance(content.get("table"), dict):
        content["table"].setdefault("site_column", local["site_column"])


def _add_codes(model_codes: Mapping[str, Any], content: dict[str, Any]) -> None:
    """Add codes for a missing value to the columns in a federation.toml's content, in place."""
    for name, codes in model_codes.items():
        with suppress(AttributeError, KeyError, TypeError):  # the column is gone, or validation reports the mistake
            column = content["table"]["columns"][name]
            column["missing_codes"] = list(dict.fromkeys([*column.get("missing_codes", ()), *codes]))


def _mark_content(files: Sequence[Path], content: dict[str, Any]) -> None:
    """Add the mark and any missing ranges to a federation.toml's content, in place."""
    if not isinstance(content.get("table"), dict):
        return  # a task reads the files as it likes
    content["table"]["made_up"] = True
    with suppress(SettingsError):  # the caller validates the whole content, and reports every mistake
        table = validate(Table, content["table"], "[table]")
        ranges = _measure_ranges(files, table, list_missing_ranges(table))
        completed = with_ranges(table, ranges).model_dump(mode="json")
        for name in ranges:
            content["table"]["columns"][name] = completed["columns"][name]


def _measure_ranges(files: Sequence[Path], table: Table, names: Sequence[str]) -> dict[str, tuple[float, float]]:
    if not names:
        return {}
    blocks = [block for file in files for block in read_blocks(file, table, names)]
    ranges = {}
    for name in names:
        values = np.concatenate([np.empty(0), *(parse_column(table.columns[name], block[name]) for block in blocks)])
        values = values[np.isfinite(values)]
        if len(values):
            ranges[name] = (float(values.min()), float(max(values.max(), values.min() + 1e-9)))
    return ranges
