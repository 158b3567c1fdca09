"""Settings of small federations."""

from collections.abc import Mapping, Sequence
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Agreement, Budget, ClientSettings, FederationSettings, NoPrivacy, validate
from fedbucket.protocol.settings.drafts import complete_draft

EXAMPLES = {"alder": 100, "birch": 50, "cedar": 7}  # all different, so that swapped weights change the mean
CLIENTS = tuple(EXAMPLES)
DEADLINE = 100  # seconds
_BUDGET_MARGIN = 1.001  # a client's budget is just enough for one study
PRIVATE = {
    "mechanism": "ornstein-uhlenbeck",
    "unit": "client",
    "epsilon": 8.0,
    "delta": 1e-5,
    "clip_norm": 1.0,
}


def with_methods(content: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the content with today's methods. If it names a retired one, it is a stored study, and stays as it is."""
    try:
        return complete_draft(content, "test")
    except SettingsError:
        return content


def federation_settings(
    clients: Sequence[str] = CLIENTS,
    rounds: int = 3,
    quorum: int = 2,
    inboxes: bool | Sequence[str] = True,
    **sections: Any,
) -> FederationSettings:
    """Return the settings of the federation "orchard".

    Args:
        inboxes: whether all clients have an inbox, or the clients that have one.
        sections: overrides of the defaults. A mapping is merged into the section of its name.
    """
    if isinstance(inboxes, bool):
        with_inbox = clients if inboxes else ()
    else:
        with_inbox = inboxes
    roster = []
    for client in clients:
        entry = {"id": client, "examples": EXAMPLES.get(client, 10)}
        if client in with_inbox:
            entry["inbox"] = f"gs://{client}"
        roster.append(entry)

    content: dict[str, Any] = {
        "name": "orchard",
        "rounds": rounds,
        "round": {"quorum": quorum, "deadline": DEADLINE},
        "train": {"learning_rate": 0.1},
        "privacy": {"mechanism": "none"},
        "client": roster,
    }
    for name, value in sections.items():
        if isinstance(value, Mapping):
            content[name] = content.get(name, {}) | value
        else:
            content[name] = value
    return validate(FederationSettings, with_methods(content), "test")


def client_settings(client: str, settings: FederationSettings, **agreement: Any) -> ClientSettings:
    """Return the settings of a client that agrees to `settings`. `agreement` overrides fields of its agreement."""
    privacy = settings.privacy
    defaults: dict[str, Any] = {
        "federation": settings.name,
        "task": "task.py",
        "settings_sha256": settings.sha256,
        "mechanisms": (privacy.mechanism,),
        "share_metrics": settings.metrics.share != "none",
    }
    budget = None
    if not isinstance(privacy, NoPrivacy):
        defaults["max_epsilon"] = privacy.epsilon
        budget = Budget(
            unit=privacy.unit,
            adjacency=privacy.adjacency,
            epsilon=privacy.epsilon * _BUDGET_MARGIN,
            delta=privacy.delta,
        )
    return ClientSettings(
        id=client, data="data", budget=budget, agreement=(Agreement.model_validate(defaults | agreement),)
    )
