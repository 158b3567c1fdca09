"""Recognise an earlier output by its content, so that a command replaces nothing else."""

import csv
import json
import zipfile
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedbucket.files import OutputKind
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.weights.layout import Layout, read_layout

_HEAD_BYTES = 2**16
_MAX_JSON_BYTES = 2**28


def _read_head(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_HEAD_BYTES)


def marked_by(noun: str, mark: bytes) -> OutputKind:
    """Return the kind of the files that have `mark` near their start."""
    return OutputKind(noun, lambda path: mark in _read_head(path))


def list_members(path: Path) -> list[str]:
    """Return the names in a zip archive; none for another file."""
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        return archive.namelist()
    return []


def archive_with(noun: str, members: Collection[str]) -> OutputKind:
    """Return the kind of the zip archives that have one of these members."""
    return OutputKind(noun, lambda path: not set(members).isdisjoint(list_members(path)))


def read_json_object(path: Path) -> dict[str, Any]:
    """Return the object in a JSON file; an empty one for another file."""
    if _read_head(path).lstrip().startswith(b"{") and path.stat().st_size <= _MAX_JSON_BYTES:
        with suppress(ValueError, RecursionError):
            return dict(json.loads(path.read_bytes()))
    return {}


def json_like(noun: str, content: str | bytes) -> OutputKind:
    """Return the kind of the JSON objects that have at least half of the keys of `content`."""

    def includes(path: Path) -> bool:
        keys = json.loads(content).keys()
        return 2 * len(keys & read_json_object(path).keys()) >= len(keys)

    return OutputKind(noun, includes)


def message_of(noun: str, message_format: str) -> OutputKind:
    """Return the kind of the JSON messages with this `format`."""
    return OutputKind(noun, lambda path: read_json_object(path).get("format") == message_format)


def read_csv_header(path: Path) -> list[str]:
    """Return the cells of a file's first line, split at commas."""
    first_line, *_ = _read_head(path).decode("utf-8-sig", "replace").splitlines() or [""]
    return next(csv.reader([first_line]), [])


def read_weight_layout(path: Path) -> Layout | None:
    """Return the layout of a safetensors file; None for another file."""
    with suppress(InvalidTensorFile), path.open("rb") as file:

        def read(offset: int, count: int) -> bytes:
            file.seek(offset)
            return file.read(count)

        return read_layout(read, path.stat().st_size)
    return None


def identify_document(body: bytes) -> str:
    """Return the identifier that a Word export stores in its properties. Any edit of its `body` invalidates it."""
    return f"fedbucket {sha256(body)}"


def _is_unedited_document(path: Path) -> bool:
    with suppress(zipfile.BadZipFile, KeyError), zipfile.ZipFile(path) as archive:
        return identify_document(archive.read("word/document.xml")).encode() in archive.read("docProps/core.xml")
    return False


NOTHING = OutputKind("empty", lambda _: False)
PAGE = marked_by("a page of fedbucket", b"""content="default-src 'none'; style-src 'unsafe-inline'""")
DOCUMENT = OutputKind("an unedited Word export", _is_unedited_document)
WEIGHTS = OutputKind("a safetensors file", lambda path: read_weight_layout(path) is not None)
