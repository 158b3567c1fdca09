"""Hints for errors in a settings file: the line number, the intended name, or the missing section."""

import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from pydantic import BaseModel

Path = tuple[str | int, ...]  # of a setting: ("client", 1, "examples")

_UNKNOWN = "no such field"
_SECTION = re.compile(r"\s*(\[\[?)\s*([\w.-]+)\s*\]")
_KEY = re.compile(r"\s*([\w.-]+)\s*=")
_NO_PRIVACY = """privacy: is missing: every federation must choose a mechanism. To turn differential privacy off:

    [privacy]
    mechanism = "none"

  or, for differential privacy that protects each example:

    [privacy]
    mechanism = "ornstein-uhlenbeck"
    unit = "example"
    epsilon = 8.0
    delta = 1e-5
    clip_norm = 1.0
"""


def add_hints(problem: str, kind: type[BaseModel], text: str | None) -> str:
    """Return the message `problem`, which starts with a setting's path and a colon, with hints added.

    Args:
        text: the TOML file; None for settings that do not come from a file.
    """
    path = _path(problem.partition(":")[0])
    if _UNKNOWN in problem and (hint := _hint(kind.model_json_schema(), path)):
        problem += f"; {hint}"
    if text is None:
        return problem
    if problem == "privacy: is missing":
        return _NO_PRIVACY
    line = line_of(text, path)
    return f"{problem} (line {line})" if line else problem


def line_of(text: str, path: Path) -> int | None:
    """Return the line of a setting in a TOML file, or else of the section that it belongs to; None if neither is there.

    It handles the usual layout, one setting per line under its section header. Other layouts may be missed.
    """
    section: Path = ()
    entries: dict[str, int] = {}
    section_line = None
    for number, line in enumerate(text.splitlines(), start=1):
        found = _SECTION.match(line)
        if found:
            name = found[2]
            entries[name] = entries.get(name, -1) + 1
            section = (*name.split("."), *([entries[name]] if found[1] == "[[" else []))
            section_line = number if section in (path, path[:-1]) else section_line
        elif (found := _KEY.match(line)) and (*section, *found[1].split(".")) in (path, path[:-1]):
            return number  # path[:-1] matches a setting in an inline table
    return section_line


def _path(written: str) -> Path:
    """`client[1].examples` → ("client", 1, "examples")."""
    return tuple(int(part) if part.isdigit() else part for part in re.findall(r"[\w-]+", written))


def _hint(schema: Mapping[str, Any], path: Path) -> str | None:
    """Return a hint for an unknown name: where it belongs, or the most similar name in the same section."""
    name = str(path[-1])
    known = set(_names(schema, path[:-1]))
    if name in known:  # from another variant of the section: [privacy] has different settings per mechanism
        return f'"{name}" belongs to a different choice in [{path[0]}]'
    if path[:-1] and name in _names(schema, ()):
        return f'"{name}" belongs at the top of the file, above the first section'
    alike = get_close_matches(name, known, n=1)
    if alike:
        return f'did you mean "{alike[0]}"?'
    sections = [section for section in _names(schema, ()) if name in _names(schema, (section,))]
    if sections:
        return f'did you mean "{name}" in [{sections[0]}]?'
    return None


def _names(schema: Mapping[str, Any], path: Sequence[str | int]) -> list[str]:
    """Return the names that a section may have, over all its variants."""
    nodes = [schema]
    for part in path:
        inside = [node for each in nodes for node in _forms(schema, each)]
        nodes = [found for node in inside if (found := _inside(node, part))]
    return [name for each in nodes for node in _forms(schema, each) for name in node.get("properties", {})]


def _inside(node: Mapping[str, Any], part: str | int) -> Any:
    """Return the schema of an item of a list, or of a name in a table; None if there is none."""
    if isinstance(part, int):
        return node.get("items")
    return node.get("properties", {}).get(part) or node.get("additionalProperties")


def _forms(schema: Mapping[str, Any], node: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    if "$ref" in node:
        yield from _forms(schema, schema["$defs"][node["$ref"].rpartition("/")[2]])
    for choice in node.get("oneOf", node.get("anyOf", ())):
        yield from _forms(schema, choice)
    if {"properties", "items", "additionalProperties"} & set(node):
        yield node
