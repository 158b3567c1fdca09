"""Divide a recorded file into data, which must not change, and text, whose changes are only shown.

Values that vary between runs, such as durations, are removed from both.
"""

import json
import re
import tomllib
from hashlib import sha256
from typing import NamedTuple
from zipfile import ZipFile

_IGNORED_FILES = re.compile(r"__pycache__/")
_SHA256 = r"\b[0-9a-f]{64}\b"
_FINGERPRINT = r"\b[0-9a-f]{4}(?:-[0-9a-f]{4}){7}\b"  # such as 3f2a-91bc-07de-55a0-c4e1-8b36-d290-6f7c
_DIGEST = re.compile(f"{_SHA256}|{_FINGERPRINT}")
_MEASURED_FIELDS = (".preflight.round_seconds", ".preflight.total_seconds")
# The scenarios' task files are the product's templates, so even a reworded comment would change these digests.
_SOURCE_DIGEST_FIELDS = (".task_sha256", ".summary.task_sha256")
_TIME_LEFT = r"  \d+:\d\d left"
_ESTIMATED_DURATION = r"about \S+\ss, and all rounds \S+\ss"
_SCENARIO_LOCATION = r"(?<!\S)\S+/scenarios\.py:\d+"
_VARYING_TEXT = re.compile(f"{_TIME_LEFT}|{_ESTIMATED_DURATION}|{_SCENARIO_LOCATION}")
_FILE_VERSION = re.compile(r"\b\d+-\d{19}-\d{19}-")  # a folder store's inode and times


class Contents(NamedTuple):
    data: str = ""
    text: str = ""


def list_files(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    names = (path.relative_to(folder).as_posix() for path in files)
    return {name for name in names if not _IGNORED_FILES.search(name)}


def read_contents(path):
    """Return a file's data and text. A file that cannot be parsed has only data: its digest."""
    try:
        return _parse_file(path)
    except ValueError:
        return _digest_file(path)


def _parse_file(path):
    match path.suffix:
        case ".json" if path.name.endswith(".schema.json"):
            return Contents(_format_json(json.loads(path.read_text(), object_hook=_drop_description)))
        case ".json":
            return Contents(_format_json(json.loads(path.read_text())))
        case ".jsonl":
            records = [json.loads(line) for line in path.read_text().splitlines()]
            return Contents(_format_json(records))
        case ".toml":
            return Contents(data=_format_json(tomllib.loads(path.read_text())), text=path.read_text())
        case ".csv" | ".status":  # a .status file holds a command and its exit status
            return Contents(data=path.read_text())
        case ".txt" | ".log" | ".md" | ".py":
            return _parse_text(path.read_text())
        case ".html" | ".svg":
            return _parse_markup(path.read_text())
        case ".docx":
            with ZipFile(path) as document:
                return _parse_markup(document.read("word/document.xml").decode())
    return _digest_file(path)


def _digest_file(path):
    return Contents(f"SHA-256 {sha256(path.read_bytes()).hexdigest()}")


def _drop_description(schema):
    if isinstance(schema.get("description"), str):  # otherwise it is a setting of that name
        del schema["description"]
    return schema


def _format_json(value):
    return _FILE_VERSION.sub("VERSION-", "\n".join(_flatten(value, "")))


def _flatten(value, path):
    """Yield a line `path = value` for each leaf of a JSON value. Values that may vary get a placeholder."""
    # An empty dict or list counts as a leaf, because it would otherwise get no line.
    if isinstance(value, dict) and value:
        for key in _list_keys(value):
            yield from _flatten(value[key], f"{path}.{key}")
    elif isinstance(value, list) and value:
        for index, item in enumerate(value):
            yield from _flatten(item, f"{path}[{index}]")
    elif path.endswith(_MEASURED_FIELDS) and value is not None:
        yield f"{path} = a duration"
    elif path in _SOURCE_DIGEST_FIELDS and value is not None:
        yield f"{path} = a digest of source code"
    else:
        yield f"{path} = {value!r}"


def _list_keys(content):
    """Return an object's keys. Order can matter (as for columns), so only a run summary's fields are sorted."""
    is_summary = "planned_rounds" in content and "privacy" in content
    is_privacy_section = "statement" in content and "outside" in content
    if is_summary or is_privacy_section:
        return sorted(content)
    return list(content)


def _parse_markup(markup):
    return _parse_text(markup.replace("><", ">\n<"))


def _parse_text(text):
    """Return the digests in a text as its data, and the text without the parts that vary between runs."""
    return Contents("\n".join(_DIGEST.findall(text)), _VARYING_TEXT.sub("", text))
