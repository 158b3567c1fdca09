"""What a consortium's new regression study takes from its roster and from today's defaults."""

from collections.abc import Collection, Mapping
from typing import Any

from fedbucket.protocol.settings.tables.models import REGRESSIONS
from fedbucket.protocol.settings.tables.regression import (
    AUTO,
    PRIVATE_ROUNDS,
    WITHHOLDING_VERSION,
    choose_version,
    order_sites,
)


def complete_study(content: dict[str, Any], examples: Mapping[str, Any], changed: Collection[str]) -> None:
    """Give the unvalidated content of a study's settings the newest method, and site effects for its own roster.

    Args:
        examples: what each client declares.
        changed: the paths of the settings that the user has set.
    """
    section = _find_section(content)
    if section is None:
        return
    version = choose_version(section.get("family"), not is_exact(content))
    if section.get("version") == 2 and "table.glm.version" not in changed:
        section["version"] = version
    if "version" not in section:
        section["version"] = version
        if not is_exact(content) and "rounds" not in changed and isinstance(rounds := content.get("rounds"), int):
            content["rounds"] = max(rounds, PRIVATE_ROUNDS)
    sites = section.get("site_effects")
    is_set = f"table.{content['table']['model']}.version" in changed
    if sites == AUTO and is_exact(content) and section["version"] == 2 and not is_set:
        section["version"] = WITHHOLDING_VERSION  # the pilot rows need not be those of the members
    is_stratified = content["table"]["model"] == "survival" and is_exact(content)
    if is_stratified and isinstance(sites, list) and "table.survival.site_effects" not in changed:
        del section["site_effects"]  # inherited from a private study
    elif sites is True or (isinstance(sites, list) and sites and sorted(map(str, sites)) != sorted(examples)):
        counts = {client: count if isinstance(count, int) else 0 for client, count in examples.items()}
        section["site_effects"] = list(order_sites(counts))


def is_exact(content: Mapping[str, Any]) -> bool:
    """Return whether the content of some settings describes a regression without noise."""
    privacy = content.get("privacy")
    return _find_section(content) is not None and isinstance(privacy, dict) and privacy.get("mechanism") == "none"


def _find_section(content: Mapping[str, Any]) -> dict[str, Any] | None:
    table = content.get("table")
    if not isinstance(table, dict) or table.get("model") not in REGRESSIONS:
        return None
    section = table.get(table["model"])
    return section if isinstance(section, dict) else None
