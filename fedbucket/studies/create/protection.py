"""The protection that `new` proposes: the `[privacy]` section, each client's agreement, and masking keys."""

import math
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from fedbucket.files import write_secret
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.tables.model_entry import MODEL_EPSILON
from fedbucket.protocol.settings.tables.models import STATISTICS_EPSILON
from fedbucket.studies.create.settings_text import format_lines, format_section
from fedbucket.table_models.proposals.defaults import CLIP_NORM, DELTA, MECHANISM

DEFAULT_EPSILON = MODEL_EPSILON
IF_MASKS_FAIL = 4  # the proposed `max_epsilon_if_masks_fail`, as a multiple of ε

_CLIENT_HEADING = "# One organisation's own settings; they never leave it.\n"
_UNPINNED = '# settings_sha256 = "…"  # pin what you agree to: `fedbucket settings federation.toml` prints it\n'


def format_privacy(epsilon: float | None, unit: str, mechanism: str = MECHANISM, clip_norm: float = CLIP_NORM) -> str:
    """Return the `[privacy]` section for an ε at δ = 1e-5; None is no differential privacy."""
    if epsilon is None:
        return '[privacy]\nmechanism = "none"      # no differential privacy: updates can disclose individuals\n'
    heading = f"[privacy]               # differential privacy for each {unit}, over all rounds together\n"
    settings = {"mechanism": mechanism, "unit": unit, "epsilon": epsilon, "delta": DELTA, "clip_norm": clip_norm}
    return heading + format_lines("privacy", settings)


def format_masks(is_optional: bool, fallback_quorum: int | None) -> str:
    """Return the `[secure_aggregation]` section.

    Args:
        is_optional: whether secure aggregation may be turned off later, with a warning, if the study cannot use it.
        fallback_quorum: the quorum in that case; None omits the setting.
    """
    text = "\n[secure_aggregation]    # the coordinator sees only the total of all sites\n"
    if not is_optional:
        return text
    comment = "turned off, with a warning, if a --set conflicts with it or there are too few members"
    text += f"optional = true         # {comment}\n"
    if fallback_quorum is not None:
        comment = "the quorum of a local run if secure aggregation is turned off"
        text += f"fallback_quorum = {fallback_quorum}     # {comment}\n"
    return text


def limit_unmasked_epsilon(settings: FederationSettings) -> float:
    """Return a `max_epsilon_if_masks_fail` for a client.toml that is large enough to accept these settings."""
    assert settings.guarantee is not None, "only a private federation has an ε"
    usual_limit = IF_MASKS_FAIL * settings.guarantee.epsilon
    unmasked_epsilon = epsilon_if_masks_fail(settings)  # None unless each site adds only a share of the noise
    needed_limit = math.ceil(unmasked_epsilon or 0)
    return float(max(usual_limit, needed_limit))


def format_client(settings: FederationSettings, client: str, data: str, task: str = "table") -> str:
    """Return a client.toml whose agreement and budget admit these settings. `data` is a TOML value."""
    head = f'{_CLIENT_HEADING}id = "{client}"\ndata = {data}\n'
    agreement = "[[agreement]]\n" + format_lines("agreement", {"federation": settings.name, "task": task})
    if settings.is_external:
        head += '# state = "file:///var/lib/fedbucket"\n'
        agreement += '# parent = "gs://…"\n'
    agreement += _UNPINNED + format_lines("agreement", _list_terms(settings, client))

    guarantee = settings.guarantee
    if guarantee is None:
        return f"{head}\n{agreement}"
    budget = {"unit": guarantee.unit, "adjacency": guarantee.adjacency, "epsilon": guarantee.epsilon, "delta": DELTA}
    if settings.table is not None:
        budget["epsilon"] = guarantee.epsilon + STATISTICS_EPSILON  # leaves room for `fedbucket statistics`
    return "\n".join([head, format_section("budget", budget), agreement])


def _list_terms(settings: FederationSettings, client: str) -> dict[str, object]:
    terms: dict[str, object] = {"mechanisms": [settings.privacy.mechanism]}
    if settings.guarantee is not None:
        terms["max_epsilon"] = settings.guarantee.epsilon
        terms["max_epsilon_if_masks_fail"] = _propose_unmasked_limit(settings)
    if settings.metrics.share == "open":
        terms["share_metrics"] = True
    elif settings.table is None and not settings.is_external:
        terms["share_metrics"] = False
    if settings.secure_aggregation is not None:
        terms["key"] = f"{client}.key"
    return terms


def _propose_unmasked_limit(settings: FederationSettings) -> float | None:
    if settings.table is not None:  # the limit also applies if secure aggregation is turned on later
        return limit_unmasked_epsilon(settings)
    unmasked_epsilon = epsilon_if_masks_fail(settings)
    if unmasked_epsilon is None:
        return None
    if settings.is_external:  # this file goes to a real site, so it allows no more than the study needs
        return float(math.ceil(unmasked_epsilon))
    return limit_unmasked_epsilon(settings)


def list_held_keys(folder: Path, settings: FederationSettings) -> list[str]:
    """Return the clients whose private masking keys are in `folder`, where `new` wrote them."""
    key_texts = {}
    for entry in settings.client:
        file = folder / f"{entry.id}.key"
        if entry.key and os.access(file, os.R_OK):
            key_texts[entry.id] = file.read_text(encoding="ascii", errors="replace")
    if not key_texts:
        return []
    from fedbucket.client.masking.private_key import parse_key, public_line  # needs the extra "secure"

    clients = []
    for client, text in key_texts.items():
        key = parse_key(text)
        if key and public_line(key) == settings.declared(client).key:
            clients.append(client)
    return clients


def create_keys(folder: Path, clients: Sequence[str]) -> dict[str, str]:
    """Write a private masking key for each client into `folder`, and return the public keys."""
    private_keys, public_keys = generate_keys(clients)
    write_keys(folder, private_keys)
    return public_keys


def generate_keys(clients: Sequence[str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return each client's private masking key for a trial, and its public one."""
    from fedbucket.client.masking.trial_keys import new_trial_key  # needs the extra "secure"

    private_keys = {}
    public_keys = {}
    for client in clients:
        private_keys[client], public_keys[client] = new_trial_key()
    return private_keys, public_keys


def write_keys(folder: Path, private_keys: Mapping[str, str]) -> list[Path]:
    """Write each client's key into `folder`, readable only by the user, and return the files."""
    folder.mkdir(parents=True, exist_ok=True)
    files = {folder / f"{client}.key": key for client, key in private_keys.items()}
    for path, key in files.items():
        write_secret(path, key)
    return list(files)
