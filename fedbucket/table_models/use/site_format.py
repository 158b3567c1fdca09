"""Decide how a site's file is read when a trained model scores it.

The `[file]` section of a client.toml declares the format of the site's file, such as its date formats, units and
missing-value codes. Schemas of version 1 ignore that section.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from fedbucket.protocol.errors import ConsentRefused, FedbucketError, SettingsError
from fedbucket.protocol.settings import ClientSettings, Table, read_client, read_toml
from fedbucket.tables.checks.flaws import list_flaws, refuse_flaws
from fedbucket.tables.checks.misreading import list_unsupported_dates
from fedbucket.tables.detect.detection import detect
from fedbucket.tables.detect.file_section import column_heading, format_declaration, toml_value
from fedbucket.tables.detect.file_summary import list_omissions
from fedbucket.tables.formats.sources import Source


def find_client_file(model: str, client: Path | None) -> Path | None:
    """Return the client.toml that `--client` names, or else `model` if that is the path of a client.toml."""
    if client is not None:
        return client
    # Of the settings files, only a client's has an `id`.
    if model.endswith(".toml") and "id" in read_toml(Path(model)):
        return Path(model)
    return None


def list_unapplied(
    model: str, client: Path | None, table: Table, read_settings: Callable[[Path], ClientSettings] = read_client
) -> list[str]:
    """Return a warning if the user names a client.toml whose `[file]` section is not applied.

    Args:
        model: the model's location as the user gave it. This can be the path of a client.toml.
        client: the value of `--client`.
        read_settings: reads a client.toml, and selects the table of the model's study.
    """
    path = client or Path(model)
    is_applied = client is not None and table.version > 1
    if is_applied or path.suffix != ".toml":
        return []
    try:
        declared = read_settings(path).file
    except SettingsError, ConsentRefused:  # not a client.toml, or the study's table is no longer offered
        return []
    if declared is None or not format_declaration(declared):  # the section is missing, or declares nothing
        return []
    if table.version == 1:
        return [f"[file] of {path} is not applied: the model is of a study with `table.version = 1`"]
    return [f"[file] of {path} is not applied: pass it as --client if the rows have the format that it declares"]


class Completion(NamedTuple):
    """A source with its completed declaration.

    Attributes:
        omissions: a line for each file of which something is hidden or not read.
        is_detected: whether the file would be misread without the detected settings.
    """

    source: Source
    omissions: Sequence[str] = ()
    is_detected: bool = False


def complete_declaration(
    source: Source, table: Table, sheets: Sequence[str] = (), skip_rows: Sequence[str] = ()
) -> Completion:
    """Detect the parts of a file's format that its `[file]` section does not declare.

    Args:
        sheets: the sheets that the user has named, in place of any declared ones.
        skip_rows: further labels of lines to skip.

    Raises:
        FedbucketError: an input's format is ambiguous, as with the date 01/02/2020, or is not supported. Or the file
            has a broken line or a flaw.
    """
    if table.version == 1:  # the older reading rules, which ignore a declared format
        if sheets or skip_rows:
            raise FedbucketError("a model of a study with `table.version = 1` reads no sheet, and skips no line")
        return Completion(source)
    # A broken line is still a record. Without it, each later prediction would stand beside another record.
    declared = source.declared.with_choices(sheets, skip_rows).model_copy(update={"skip_malformed": False})
    problem = next(list_unsupported_dates(table, declared), None)
    if problem:
        raise FedbucketError(f"{source}: {problem}")
    detection = detect(Source.of(source, declared), table, only=table.inputs)
    if sheets and not detection.layout.workbooks:
        raise FedbucketError(f"{source}: expected a workbook with the sheet {sheets[0]!r}, got another kind of file")
    if detection.layout.split_header and not detection.survey.values.keys() >= table.features.keys():
        raise FedbucketError(detection.layout.split_header)
    refuse_flaws(list_flaws(detection, table.inputs))
    for name, (reason, setting, guess) in detection.ambiguous.items():
        raise FedbucketError(
            f"{source}: {name!r} {reason}: pass --client with a client.toml that declares "
            f"`{setting} = {toml_value(guess)}` (or the alternative, if that is wrong) in {column_heading(name)}"
        )
    return Completion(detection.source, list_omissions(detection, Path(source).name), detection.is_needed)
