"""Hints for errors in a settings file: the line number, the intended name, or the missing section."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import cache
from typing import Any

from pydantic import BaseModel

Path = tuple[str | int, ...]  # the location of a setting: ("client", 1, "examples")

_UNKNOWN_FIELD = "no such field"
_DOTTED_NAME = r"[\w.-]+"  # such as "table.columns.age"
_OPENING_BRACKETS = r"\[\[?"  # "[" or "[["
_SECTION = re.compile(rf"\s*({_OPENING_BRACKETS})\s*({_DOTTED_NAME})\s*\]")  # such as "[privacy]" or "[[client]]"
_KEY = re.compile(rf"\s*({_DOTTED_NAME})\s*=")  # such as "epsilon ="
_NO_AUTOMATIC_RATE = ': set one. It is automatic only for "adamw" without privacy, and for one step per round'
_NO_PRIVACY = """privacy: is missing: every study must choose a mechanism. To protect each example:

    [privacy]
    mechanism = "ornstein-uhlenbeck"
    unit = "example"
    epsilon = 4.0
    delta = 1e-5
    clip_norm = 1.0

  or, to turn differential privacy off:

    [privacy]
    mechanism = "none"
"""


def add_hints(problem: str, kind: type[BaseModel], text: str | None) -> str:
    """Return the message `problem`, which starts with a setting's path and a colon, with hints added.

    Args:
        kind: the settings class whose validation failed.
        text: the content of the TOML file; None for settings that do not come from a file.
    """
    setting, _, _ = problem.partition(":")
    path = _parse_path(setting)
    if _UNKNOWN_FIELD in problem:
        hint = _suggest_name(_build_schema(kind), path)
        if hint:
            problem += f"; {hint}"
    if problem == "train.learning_rate: is missing":
        problem += _NO_AUTOMATIC_RATE
    if text is None:
        return problem
    if problem == "privacy: is missing":
        return _NO_PRIVACY
    line = line_of(text, path)
    return f"{problem} (line {line})" if line else problem


@cache
def _build_schema(kind: type[BaseModel]) -> Mapping[str, Any]:
    return kind.model_json_schema()


def line_of(text: str, path: Path) -> int | None:
    """Return the line of a setting in a TOML file, or else of the section that it belongs to; None if neither is there.

    It handles the usual layout, one setting per line under its section header. Other layouts may be missed.
    """
    targets = (path, path[:-1])  # the setting itself, or the section or inline table that holds it
    section: Path = ()
    section_counts = Counter[str]()
    section_line = None
    for number, line in enumerate(text.splitlines(), start=1):
        header = _SECTION.match(line)
        assignment = _KEY.match(line)
        if header:
            brackets, name = header.groups()
            section = tuple(name.split("."))
            if brackets == "[[":  # an entry of a list, such as [[client]]
                index = section_counts[name]
                section = (*section, index)
            section_counts[name] += 1
            if section in targets:
                section_line = number
        elif assignment:
            dotted_name = assignment.group(1)
            key = tuple(dotted_name.split("."))
            if section + key in targets:
                return number
    return section_line


def _parse_path(setting: str) -> Path:
    """Parse a setting's path: `client[1].examples` gives ("client", 1, "examples")."""
    parts = re.findall(r"[\w-]+", setting)
    return tuple(int(part) if part.isdigit() else part for part in parts)


def _suggest_name(schema: Mapping[str, Any], path: Path) -> str | None:
    """Return a hint for an unknown name: where it belongs, or the most similar name in the same section."""
    name = str(path[-1])
    section_path = path[:-1]
    valid_names = set(_list_valid_names(schema, section_path))
    # A rejected name may be valid in another variant of its section: [privacy] has different settings per mechanism.
    if name in valid_names:
        return f'"{name}" belongs to a different choice in [{path[0]}]'
    top_level_names = _list_valid_names(schema, path=())
    if section_path and name in top_level_names:
        return f'"{name}" belongs at the top of the file, above the first section'
    similar_names = get_close_matches(name, valid_names, n=1)
    if similar_names:
        return f'did you mean "{similar_names[0]}"?'
    for section in top_level_names:
        if name in _list_valid_names(schema, path=(section,)):
            return f'did you mean "{name}" in [{section}]?'
    return None


def _list_valid_names(schema: Mapping[str, Any], path: Sequence[str | int]) -> list[str]:
    """Return the setting names that any variant of the section at `path` allows. The empty path is the top level."""
    variants = list(_list_variants(schema, node=schema))
    for part in path:
        children = [_child_schema(variant, part) for variant in variants]
        variants = []
        for child in children:
            if child:
                variants.extend(_list_variants(schema, child))

    names: list[str] = []
    for variant in variants:
        names.extend(variant.get("properties", {}))
    return names


def _child_schema(node: Mapping[str, Any], part: str | int) -> Any:
    """Return the JSON Schema of a list's item (`part` is an index) or of a section's setting; None if there is none."""
    if isinstance(part, int):
        return node.get("items")
    # "additionalProperties" describes entries whose names the user chooses, such as those of [table.columns].
    return node.get("properties", {}).get(part) or node.get("additionalProperties")


def _list_variants(schema: Mapping[str, Any], node: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the objects and lists that a node of the JSON Schema allows, following references and unions."""
    if "$ref" in node:
        _, _, name = node["$ref"].rpartition("/")
        yield from _list_variants(schema, schema["$defs"][name])
    for choice in node.get("oneOf", node.get("anyOf", ())):
        yield from _list_variants(schema, choice)
    if "properties" in node or "additionalProperties" in node or "items" in node:
        yield node
