"""Write a site's `[file]` section into its client.toml."""

import json
import re
from collections.abc import Mapping
from typing import Any

import tomlkit

from fedbucket.protocol.settings import FileFormat
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.protocol.visible import is_visible


def toml_value(value: Any) -> str:
    """Return a string, number, boolean, list or mapping as one line of TOML, with invisible characters escaped."""
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{toml_key(key)} = {toml_value(each)}" for key, each in value.items()) + " }"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    return "".join(
        each if is_visible(each) else f"\\U{ord(each):08x}" for each in json.dumps(value, ensure_ascii=False)
    )


def toml_key(name: str) -> str:
    """Return a name as a TOML key."""
    if re.fullmatch(r"[A-Za-z0-9_-]+", name):
        return name
    return toml_value(name)


def column_heading(name: str) -> str:
    """Return the heading of a column's declaration."""
    return f"[file.columns.{toml_key(name)}]"


def format_declaration(declared: FileFormat) -> str:
    """Return the settings that differ from the defaults as TOML; empty if there are none."""
    content = declared.model_dump(exclude_defaults=True)
    columns = {column_heading(name): own for name, own in content.pop("columns", {}).items()}
    return "\n".join(
        heading + "\n" + "".join(f"{name} = {toml_value(value)}\n" for name, value in settings.items())
        for heading, settings in {"[file]": content, **columns}.items()
        if settings
    )


def place_headings(text: str, table: str) -> str:
    """Return a text in which the headings of `[file]` are those of one of the client's tables."""
    if table == DEFAULT_TABLE:
        return text
    return re.sub(r"\[file(?=[.\]])", f"[tables.{table}.file", text)


def update_declaration(text: str, declared: FileFormat, table: str = DEFAULT_TABLE) -> str:
    """Return a client.toml in which a table has the settings of `declared`. Its comments and other settings stay."""
    document: Any = tomlkit.parse(text)
    if table != DEFAULT_TABLE:
        _merge(document["tables"][table], {"file": declared.model_dump(mode="json", exclude_defaults=True)})
        return tomlkit.dumps(document)
    if "file" not in document:
        ending = "\r\n" if "\r\n" in text else "\n"
        return text.rstrip("\r\n") + f"\n\n{format_declaration(declared)}".replace("\n", ending)
    _merge(document["file"], declared.model_dump(mode="json", exclude_defaults=True))
    return tomlkit.dumps(document)


def _merge(section: Any, content: Mapping[str, Any]) -> None:
    for name, value in content.items():
        if isinstance(value, Mapping) and name in section:
            _merge(section[name], value)
        elif section.get(name) != value:
            section[name] = value
