"""Read and edit a draft's *content*: its settings as nested dicts, which are not validated yet.

A section may have any type. These functions then treat it as absent, and leave it for validation to report.
"""

from collections.abc import Mapping
from typing import Any

from fedbucket.protocol.settings.tables.models import SUM_MODELS


def find_setting(content: Any, path: str) -> Any:
    """Return the value at a dotted path, such as "privacy.mechanism"; None if it is absent."""
    for name in path.split("."):
        content = content.get(name) if isinstance(content, Mapping) else None
    return content


def set_defaults(content: dict[str, Any], defaults: Mapping[str, Any]) -> None:
    """Give each omitted setting its default, in place, if its section is present. `defaults` is by path."""
    for path, value in defaults.items():
        section_path, _, name = path.rpartition(".")
        section = find_setting(content, section_path)
        if isinstance(section, dict):
            section.setdefault(name, value)


def delete_setting(content: dict[str, Any], path: str) -> None:
    """Delete a section's setting in place, if it is present."""
    section_path, _, name = path.rpartition(".")
    section = find_setting(content, section_path)
    if isinstance(section, dict):
        section.pop(name, None)


def is_private(content: Mapping[str, Any]) -> bool:
    """Return whether a draft has differential privacy."""
    return bool(find_setting(content, "privacy.mechanism") != "none")


def uses_sums(content: Mapping[str, Any]) -> bool:
    """Return whether a draft's model is fitted from sums."""
    return find_setting(content, "table.model") in SUM_MODELS
