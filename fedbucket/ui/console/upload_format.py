"""Decide how an uploaded table is read, and say so in the words of the scoring page."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from flask import abort

from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.file_format import FileFormat
from fedbucket.reports.runs.client_buckets import read_client_for
from fedbucket.table_models.use.site_format import complete_declaration, list_unapplied
from fedbucket.tables.detect.detection import DAY_FIRST, MONTH_FIRST, detect
from fedbucket.tables.formats.sources import Source, with_reading
from fedbucket.ui.console.pages import current_party, read_field
from fedbucket.ui.console.upload_limits import require_few_rows
from fedbucket.wording import series

# The settings of a file's format that the form can state. Each has its field's label, and the name of each value.
FORMAT_FIELDS = {
    "decimal": ("Decimal mark", {".": "Point", ",": "Comma"}),
    "date_format": ("Order of dates", {DAY_FIRST: "Day first", MONTH_FIRST: "Month first"}),
}
_SETTING_BY_KIND = {"numeric": "decimal", "date": "date_format"}
_SETTING_PHRASES = {
    "encoding": "the encoding {}",
    "separator": "the separator {!r}",
    "sheet": "the sheet {!r}",
    "title_lines": "{} title line(s)",
    "decimal": "the decimal mark {!r}",
    "date_format": "the date format {}",
    "name": "the heading {!r}",
    "row_names": "a name at the start of each row",
    "multiline": "line breaks within cells",
    "quoting": "quotation marks as ordinary text",
    "footer": "its last line left out as a footer",
}


def list_format_fields(table: Table) -> dict[str, tuple[str, dict[str, str]]]:
    """Return those `FORMAT_FIELDS` that affect a model's inputs."""
    if table.version == 1:  # its reading rules ignore a declared format
        return {}
    settings = {_SETTING_BY_KIND.get(column.kind) for column in table.features.values()}
    return {setting: field for setting, field in FORMAT_FIELDS.items() if setting in settings}


def open_upload(path: Path, model: TableModel) -> tuple[Source, list[str]]:
    """Return the uploaded table with its format, which is stated, declared in client.toml or detected, and notes on it.

    Raises:
        FedbucketError: the table has too many rows, or can be read in two ways.
    """
    party = current_party()
    read_for_study = partial(read_client_for, federation=model.federation)
    client_file = None
    file_format = None
    if read_field("own_format"):  # the user says that the upload is written like the site's own data
        client_file = party.client_file
        file_format = read_for_study(client_file).file
    # Warn if client.toml declares a file format that is not applied to this upload.
    notes = list_unapplied(party.source, client_file, model.table, read_for_study)
    file_format = _add_stated_format(file_format, model.table)
    sheets = _read_sheets()
    if sheets:
        file_format = (file_format or FileFormat()).with_choices(sheets, skip_rows=())
    source = with_reading(Source.of(path, file_format), model.reading_version)
    require_few_rows(source, model.table)
    _require_one_reading(source, model.table)
    rows, omissions, is_detected = complete_declaration(source, model.table, sheets)
    notes += [omission.replace(path.name, "The file", 1) for omission in omissions]
    detected = list(_describe_detected(source.declared, rows.declared))
    if is_detected and detected:
        notes.append(f"The file was read with {series(detected)}.")
    return rows, notes


def _read_sheets() -> list[str]:
    """Return the sheets that the form names. A slash separates them, because no sheet's name may contain one."""
    names = [name.strip() for name in read_field("sheets").split("/")]
    return [name for name in names if name]


def _add_stated_format(declared: FileFormat | None, table: Table) -> FileFormat | None:
    """Return the format with the form's choices. They hold for every input, whatever client.toml declares for it."""
    stated: dict[str, Any] = {}
    for setting, (label, names) in list_format_fields(table).items():
        value = read_field(setting)
        if value and value not in names:
            abort(400, f"Choose one of the entries under “{label}”.")
        if value:
            stated[setting] = value
    if not stated:
        return declared
    declared = declared or FileFormat()
    columns = {name: declared.column(name).model_copy(update=stated) for name in table.features}
    return declared.model_copy(update={"columns": declared.columns | columns})


def _require_one_reading(source: Source, table: Table) -> None:
    """Raise TaskError if an input can be read in two ways, and name the field that decides it."""
    if not list_format_fields(table):
        return
    for name, ambiguity in detect(source, table, only=table.inputs).ambiguous.items():
        if name in table.features:
            label, _ = FORMAT_FIELDS[ambiguity.setting]
            raise TaskError(f"{source}: {name!r} {ambiguity.reason}. Choose its “{label}”, and upload the file again.")


def _describe_detected(given: FileFormat, completed: FileFormat) -> Iterator[str]:
    """Yield a phrase for each setting that was detected, first those of the file and then those of its columns."""
    yield from _describe_changed(given.model_dump(exclude={"columns"}), completed.model_dump(exclude={"columns"}))
    for name, column in completed.columns.items():
        phrases = _describe_changed(given.column(name).model_dump(), column.model_dump())
        yield from (f"{phrase} in {name!r}" for phrase in phrases)


def _describe_changed(given: dict[str, Any], completed: dict[str, Any]) -> Iterator[str]:
    for setting, value in completed.items():
        if value != given.get(setting):
            yield _SETTING_PHRASES.get(setting, f"the {setting.replace('_', ' ')} {{!r}}").format(value)
