"""Optional secure aggregation: `fedbucket new` proposes it, and a conflicting `--set` turns it off with a warning.

`fedbucket new` marks its proposal with two keys in `[secure_aggregation]`: `optional = true`, and `fallback_quorum`,
the quorum to use if secure aggregation is turned off. These markers exist only in a federation.toml. They are never
published, and change no digest.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice

SECTION = "secure_aggregation"
_OPTIONAL = "optional"
_FALLBACK = "fallback_quorum"


def without_markers(content: Mapping[str, Any], source: str) -> Mapping[str, Any]:
    """Return a federation.toml's content without `optional` and `fallback_quorum`; raises SettingsError."""
    section = content.get(SECTION)
    if not isinstance(section, dict):
        return content
    section = dict(section)
    optional = section.pop(_OPTIONAL, False)
    quorum = section.pop(_FALLBACK, 1)  # the value is only validated here, so any valid default will do
    if not isinstance(optional, bool):
        raise SettingsError(source, [f"{SECTION}.{_OPTIONAL}: expected true or false, got {optional!r}"])
    if type(quorum) is not int or quorum < 1:  # `isinstance` would also accept True
        raise SettingsError(source, [f"{SECTION}.{_FALLBACK}: expected a whole number from 1, got {quorum!r}"])
    return {**content, SECTION: section}


def are_masks_optional(content: Mapping[str, Any], changed: Collection[str]) -> bool:
    """Return whether secure aggregation may be turned off to resolve a conflict.

    It stays on if the user has chosen any of its settings, in the file or among the `changed` paths of `--set`.
    """
    section = content.get(SECTION)
    if not isinstance(section, dict):
        return False
    if any(path.startswith(SECTION) for path in changed):
        return False
    return section.get(_OPTIONAL) is True and section.keys() <= {_OPTIONAL, _FALLBACK}


def find_fallback_quorum(content: Mapping[str, Any]) -> int | None:
    """Return the quorum that a file would have without secure aggregation; None if it has no `fallback_quorum`."""
    section = content.get(SECTION)
    round_ = content.get("round")
    clients = content.get("client")
    if not (isinstance(section, dict) and isinstance(round_, dict) and isinstance(clients, list)):
        return None
    if section.get(_OPTIONAL) is not True or _FALLBACK not in section:
        return None
    quorum = round_.get("quorum")
    if quorum == len(clients):  # the value that `fedbucket new` wrote; a quorum that the user has edited is kept
        quorum = section[_FALLBACK]
    return quorum if isinstance(quorum, int) else None


def without_masks(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a federation.toml with its optional secure aggregation turned off."""
    unmasked = {name: value for name, value in content.items() if name != SECTION}
    if isinstance(content.get("client"), list):
        unmasked["client"] = [_without_public_key(entry) for entry in content["client"]]
    quorum = find_fallback_quorum(content)
    if quorum is not None:
        unmasked["round"] = content["round"] | {"quorum": quorum}
    return unmasked


def _without_public_key(entry: Any) -> Any:
    if isinstance(entry, dict):
        return entry | {"key": None}
    return entry  # a malformed entry, which validation reports later


def warn_of_dropped_masks(reasons: Sequence[str], is_private: bool) -> Notice:
    """Return the notice that optional secure aggregation was turned off."""
    if is_private:
        effect = "Each site adds the full noise."
    else:
        effect = "The coordinator sees each site's own update."
    return Notice("masks-dropped", "The proposed secure aggregation is off.", f"{effect} Reason: {'; '.join(reasons)}")
