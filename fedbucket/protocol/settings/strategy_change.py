"""Replace a draft's strategy, as `--set strategy.name` does."""

from typing import Any, get_args

from fedbucket.protocol.settings.strategy import Strategy


def drop_replaced_settings(content: dict[str, Any], new_name: object) -> None:
    """Remove the settings of a draft's strategy that the strategy `new_name` lacks, in place.

    A setting that the draft's own strategy lacks too stays, so that validation reports it.
    """
    section = content.get("strategy")
    if not isinstance(section, dict):
        return
    new_settings = _list_settings(new_name)
    if not new_settings:  # validation reports the unknown name
        return
    for setting in _list_settings(section.get("name")) - new_settings:
        section.pop(setting, None)


def _list_settings(name: object) -> set[str]:
    """Return the settings of the strategy with this name; empty if there is none."""
    union, _ = get_args(Strategy)
    for strategy in get_args(union):
        if name in get_args(strategy.model_fields["name"].annotation):
            return set(strategy.model_fields)
    return set()
