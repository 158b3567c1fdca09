"""Write a site's *declaration* into its client.toml: the `[file]` section, which states how its table is written."""

import json
import re
from collections.abc import Mapping
from typing import Any

import tomlkit

from fedbucket.protocol.settings import FileFormat
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.protocol.visible import is_visible

# A study may add these settings to a site's own, for itself alone. Written into client.toml, they would apply to all.
STUDY_READING = frozenset({"fixed_codes", "twin_levels", "reading_version"})


def toml_value(value: Any) -> str:
    """Return a string, number, boolean, list or mapping as one line of TOML, with invisible characters escaped."""
    if isinstance(value, Mapping):
        pairs = [f"{toml_key(key)} = {toml_value(entry)}" for key, entry in value.items()]
        return "{ " + ", ".join(pairs) + " }"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    literal = json.dumps(value, ensure_ascii=False)  # JSON and TOML write these types alike
    return "".join(map(_escape_if_invisible, literal))


def _escape_if_invisible(character: str) -> str:
    if is_visible(character):
        return character
    return f"\\U{ord(character):08x}"


def toml_key(name: str) -> str:
    """Return a name as a TOML key."""
    if re.fullmatch(r"[A-Za-z0-9_-]+", name):
        return name
    return toml_value(name)


def column_heading(name: str) -> str:
    """Return the heading of a column's declaration."""
    return f"[file.columns.{toml_key(name)}]"


def format_declaration(declared: FileFormat, *, has_fixed_codes: bool = False) -> str:
    """Return the settings that differ from the defaults as TOML; empty if there are none.

    `fixed_codes` is written only with `has_fixed_codes`.
    """
    content = declared.model_dump(exclude=set(STUDY_READING), exclude_defaults=True)
    if has_fixed_codes:
        content["fixed_codes"] = True
    columns = content.pop("columns", {})
    for name in columns:
        if declared.columns[name].has_no_codes:
            columns[name]["missing"] = []
    sections = {"[file]": content}
    sections |= {column_heading(name): settings for name, settings in columns.items()}

    lines = []
    for heading, settings in sections.items():
        if settings:
            lines.append(heading)
            lines += [f"{name} = {toml_value(value)}" for name, value in settings.items()]
            lines.append("")
    return "\n".join(lines)


def place_headings(text: str, table: str) -> str:
    """Rewrite each heading `[file…]` in a text as `[tables.NAME.file…]`, unless `table` is the default one."""
    if table == DEFAULT_TABLE:
        return text
    heading_start = r"\[file(?=[.\]])"  # "[file", if "." or "]" follows
    return re.sub(heading_start, f"[tables.{table}.file", text)


def update_declaration(text: str, declared: FileFormat, table: str = DEFAULT_TABLE) -> str:
    """Return the client.toml `text` with `declared` merged into the format of `table`.

    Only settings that differ from the defaults are written. Comments and all other settings are kept.
    """
    document: Any = tomlkit.parse(text)
    non_defaults = declared.model_dump(mode="json", exclude=set(STUDY_READING), exclude_defaults=True)
    if table != DEFAULT_TABLE:
        _merge(document["tables"][table], {"file": non_defaults})
        return tomlkit.dumps(document)
    if "file" not in document:
        ending = "\r\n" if "\r\n" in text else "\n"
        section = f"\n\n{format_declaration(declared)}"
        return text.rstrip("\r\n") + section.replace("\n", ending)
    _merge(document["file"], non_defaults)
    return tomlkit.dumps(document)


def _merge(section: Any, content: Mapping[str, Any]) -> None:
    for name, value in content.items():
        if isinstance(value, Mapping) and name in section:
            _merge(section[name], value)
        elif section.get(name) != value:
            section[name] = value
