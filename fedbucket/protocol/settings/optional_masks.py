"""Secure aggregation that `new` has only proposed, and that gives way to settings which exclude it.

Its two keys belong to a federation.toml alone. They are never published, and change no digest.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice

SECTION = "secure_aggregation"
_OPTIONAL = "optional"
_FALLBACK = "fallback_quorum"


def without_markers(content: Mapping[str, Any], source: str) -> Mapping[str, Any]:
    """Return the content of a federation.toml without the two keys; raises SettingsError if one is invalid."""
    section = content.get(SECTION)
    if not isinstance(section, dict):
        return content
    section = dict(section)
    optional = section.pop(_OPTIONAL, False)
    quorum = section.pop(_FALLBACK, 1)
    if not isinstance(optional, bool):
        raise SettingsError(source, [f"{SECTION}.{_OPTIONAL}: expected true or false, got {optional!r}"])
    if type(quorum) is not int or quorum < 1:
        raise SettingsError(source, [f"{SECTION}.{_FALLBACK}: expected a whole number from 1, got {quorum!r}"])
    return {**content, SECTION: section}


def are_masks_optional(content: Mapping[str, Any], changed: Collection[str]) -> bool:
    """Return whether a file's masks may give way. A person who sets any of their settings has chosen them."""
    section = content.get(SECTION)
    if not isinstance(section, dict) or any(path.startswith(SECTION) for path in changed):
        return False
    return section.get(_OPTIONAL) is True and section.keys() <= {_OPTIONAL, _FALLBACK}


def find_fallback_quorum(content: Mapping[str, Any]) -> int | None:
    """Return the quorum that a file would have without masks; None if it names none."""
    section, round_, clients = (content.get(name) for name in (SECTION, "round", "client"))
    if not (isinstance(section, dict) and isinstance(round_, dict) and isinstance(clients, list)):
        return None
    if section.get(_OPTIONAL) is not True or _FALLBACK not in section:
        return None
    is_edited = round_.get("quorum") != len(clients)
    quorum = round_.get("quorum") if is_edited else section[_FALLBACK]
    return quorum if isinstance(quorum, int) else None


def without_masks(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a file with optional masks as it would be without them."""
    unmasked = {name: value for name, value in content.items() if name != SECTION}
    if isinstance(content.get("client"), list):
        unmasked["client"] = [each | {"key": None} if isinstance(each, dict) else each for each in content["client"]]
    quorum = find_fallback_quorum(content)
    if quorum is not None:
        unmasked["round"] = content["round"] | {"quorum": quorum}
    return unmasked


def warn_of_dropped_masks(reasons: Sequence[str], is_private: bool) -> Notice:
    """Return the notice that optional masks gave way."""
    if is_private:
        effect = "Each site adds the full noise."
    else:
        effect = "The parent sees each site's own update."
    return Notice("masks-dropped", "The proposed secure aggregation is off.", f"{effect} Reason: {'; '.join(reasons)}")
