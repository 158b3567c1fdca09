"""The defaults of a new study, for `fedbucket new`, `fedbucket start` and the console.

The default ε depends on the kind of model, and is defined in `MODELS`.
"""

from collections.abc import Mapping
from typing import Any

from fedbucket.protocol.settings.tables.models import MODELS

MECHANISM = "ornstein-uhlenbeck"
DELTA = 1e-5
LARGEST_EPSILON = 100  # `fedbucket new` refuses a larger ε
CLIP_NORM = 1.0
DEADLINE = "2h"  # for each round
MIN_QUORUM = 2  # with a quorum of 1, a site can spend its budget on a result of its own rows only
MIN_MASKED_CLIENTS = 3  # with only two clients, each could subtract its own update from the sum
ADDITIONS: Mapping[str, Any] = {"pairs": "auto", "site_effects": True}
"""The settings of `[table]` that only the default (additive) model reads, with their values in a new study."""
LINK_SETTINGS = ("link", "exposure_column")
"""The settings of `[table]` with which the additive model predicts an amount or a rate."""
TARGET_SETTINGS = (*LINK_SETTINGS, "never_negative")
"""The settings of `[table]` that are chosen for one target. They are dropped when the target or the model changes."""


def choose_epsilon(model: str, source_model: str | None = None, inherited: float | None = None) -> float:
    """Return the default ε of a study.

    Each kind of model has its own default. If the new study is derived from a source (a draft or an earlier study), the
    first of these rules that applies decides:

    - A "counts" study takes the smaller of the source's ε and its own default.
    - If the new study or its source is a *report*, which trains no model, the new study takes its own default.
    - Otherwise, the new study takes the source's ε.

    Args:
        source_model: the source's `table.model`.
        inherited: the source's ε.
    """
    entry = MODELS[model]
    if inherited is None or source_model not in MODELS:
        return entry.default_epsilon
    if model == "counts":
        return min(inherited, entry.default_epsilon)
    if entry.is_report or MODELS[source_model].is_report:
        return entry.default_epsilon
    return inherited


def choose_unit(has_person: bool, model: str) -> str:
    """Return the unit of privacy: a person if the table identifies persons and the model supports that."""
    if has_person and MODELS[model].uses_sums:
        return "person"
    return "example"


def propose_privacy(epsilon: float, unit: str) -> dict[str, Any]:
    """Return the content of `[privacy]`."""
    return {"mechanism": MECHANISM, "unit": unit, "epsilon": epsilon, "delta": DELTA, "clip_norm": CLIP_NORM}


def can_mask(clients: int, is_per_site: bool) -> bool:
    """Return whether secure aggregation would hide each client's update. It cannot if results are shown per site."""
    return clients >= MIN_MASKED_CLIENTS and not is_per_site
