"""Adapt the draft of a consortium's regression study to its roster.

A *draft* is a study's settings as a dict, before validation. It may be inherited from an earlier study. Its *section*
is `[table.glm]` or `[table.survival]`.
"""

from collections.abc import Collection, Mapping
from typing import Any

from fedbucket.protocol.settings.tables.models import REGRESSIONS
from fedbucket.protocol.settings.tables.regression import order_sites


def match_site_effects(content: dict[str, Any], examples: Mapping[str, Any], changed: Collection[str]) -> None:
    """Update the draft `content` in place: match its site effects to the roster.

    Args:
        examples: the number of rows that each client declares.
        changed: the paths of the settings that the user has set.
    """
    section = _find_section(content)
    if section is None:
        return

    # The setting is a list of the sites that get an effect, True for all sites, or "auto". The last is left unchanged.
    sites = section.get("site_effects")
    # Without differential privacy, a survival model gives each site its own baseline hazard.
    is_stratified = content["table"]["model"] == "survival" and is_exact(content)
    has_other_roster = False
    if isinstance(sites, list) and sites:
        has_other_roster = sorted(map(str, sites)) != sorted(examples)
    if is_stratified and isinstance(sites, list) and "table.survival.site_effects" not in changed:
        # The setting was inherited from a private study. A model that is stratified by site needs no site effects.
        del section["site_effects"]
    elif sites is True or has_other_roster:
        counts = {}
        for client, count in examples.items():
            counts[client] = count if isinstance(count, int) else 0  # the draft is not validated yet
        section["site_effects"] = list(order_sites(counts))  # the largest site comes first, as the reference


def is_exact(content: Mapping[str, Any]) -> bool:
    """Return whether a draft describes a regression without differential privacy."""
    if _find_section(content) is None:
        return False  # not a regression
    privacy = content.get("privacy")
    return isinstance(privacy, dict) and privacy.get("mechanism") == "none"


def _find_section(content: Mapping[str, Any]) -> dict[str, Any] | None:
    table = content.get("table")
    if not isinstance(table, dict) or table.get("model") not in REGRESSIONS:
        return None
    section = table.get(table["model"])
    return section if isinstance(section, dict) else None
