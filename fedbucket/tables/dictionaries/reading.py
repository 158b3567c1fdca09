"""Read a data dictionary of any supported format, and recognise one that is given in place of data."""

import json
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedbucket.protocol.consortium.invitations import Invitation, read_invitation
from fedbucket.protocol.errors import FedbucketError, RequestError, TaskError
from fedbucket.tables.dictionaries import codebook, earlier_study, redcap, table_schema
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.formats.delimited import open_text
from fedbucket.tables.formats.sources import detect_kind

_LARGEST_FILE = 2**24  # bytes; a REDCap project with 10,000 fields has about 2**22
_LARGEST_GUESSED = 2**20  # bytes; a larger file is taken for data without being read
_INVITATION = Invitation.model_fields["format"].default
_FORMATS = (
    "a codebook with the headings name and type, a REDCap data dictionary, a Frictionless Table Schema in JSON, an "
    "invitation, or a study's settings"
)


def read_dictionary(path: Path, resource: str | None = None) -> Dictionary:
    """Return the data dictionary in a file.

    Args:
        resource: the table to take from a Frictionless data package that has several.

    Raises:
        FedbucketError: the file is no dictionary, or has a mistake.
    """
    source = str(path)
    if not path.is_file() or path.stat().st_size > _LARGEST_FILE:
        raise TaskError(f"{source}: expected a file of at most {_LARGEST_FILE >> 20} MiB with {_FORMATS}")
    content = _read_structured(path)
    if table_schema.is_table_schema(content):
        return table_schema.read_table_schema(source, content, resource)
    if resource is not None:
        raise RequestError("table", f"names a table of the members or of a data package, and {source} is neither")
    if _is_invitation(content):
        return earlier_study.convert_table(source, read_invitation(path).table)
    if earlier_study.is_study_settings(content):
        return earlier_study.read_study_settings(source, content)

    fields = redcap.find_redcap_sheet(path) if content is None else redcap.convert_metadata(content)
    if fields is not None:
        return redcap.read_redcap(source, fields)
    sheet = codebook.find_codebook(path) if content is None else None
    if sheet is None:
        if content is None:
            codebook.refuse_incomplete_header(path)
        advice = "A header alone does not give the types and levels, and rows of data belong after --from"
        raise TaskError(f"{source}: expected {_FORMATS}. {advice}")
    return codebook.read_codebook(source, sheet)


def name_dictionary_format(path: Path) -> str | None:
    """Return what kind of dictionary a file is, such as "a codebook"; None if it may be a table of data."""
    with suppress(FedbucketError, OSError):
        if not path.is_file() or path.stat().st_size > _LARGEST_GUESSED:
            return None
        content = _read_structured(path)
        if table_schema.is_table_schema(content):
            return "a Table Schema"
        if _is_invitation(content):
            return "an invitation"
        if earlier_study.is_study_settings(content):
            return "a study's settings"
        if redcap.convert_metadata(content) or redcap.find_redcap_sheet(path):
            return "a REDCap data dictionary"
        sheet = codebook.find_codebook(path)
        if sheet is not None and codebook.has_only_known_types(sheet):
            return "a codebook"
    return None


def _is_invitation(content: Any) -> bool:
    return isinstance(content, dict) and content.get("format") == _INVITATION


def _read_structured(path: Path) -> Any:
    """Return the content of a JSON or TOML file; None for any other file."""
    if detect_kind(path) != "text":
        return None
    with open_text(path, encoding=None) as file:
        text = file.read()
    is_toml = path.suffix.lower() == ".toml"
    is_json = path.suffix.lower() == ".json" or text.lstrip().startswith("{")
    if not is_toml and not is_json:
        return None
    try:
        return tomllib.loads(text) if is_toml else json.loads(text)
    except (ValueError, RecursionError) as error:
        raise TaskError(f"{path}: expected {'TOML' if is_toml else 'JSON'}: {error}") from error
