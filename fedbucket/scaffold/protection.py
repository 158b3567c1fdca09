"""The protection that `new` proposes: the `[privacy]` section, each client's agreement, and masking keys."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from fedbucket.exchange.settings.model_entry import MODEL_EPSILON
from fedbucket.exchange.settings.models import STATISTICS_EPSILON
from fedbucket.learners.proposals.defaults import CLIP_NORM, DELTA, MECHANISM
from fedbucket.scaffold import fill
from fedbucket.wording import short

DEFAULT_EPSILON = MODEL_EPSILON
IF_MASKS_FAIL = 4  # times ε: the limit that an agreement proposes


def format_privacy(epsilon: float | None, unit: str, mechanism: str = MECHANISM) -> str:
    """Return the `[privacy]` section for an ε at δ = 1e-5; None is no differential privacy."""
    if epsilon is None:
        return '[privacy]\nmechanism = "none"      # no differential privacy: updates can disclose individuals\n'
    head = f"[privacy]               # differential privacy for each {unit}, over all rounds together"
    lines = [f'mechanism = "{mechanism}"', f'unit = "{unit}"', f"epsilon = {epsilon}", f"delta = {short(DELTA)}"]
    return "\n".join([head, *lines, f"clip_norm = {CLIP_NORM}", ""])


def format_client(federation: str, client: str, data: str, epsilon: float | None, unit: str, has_key: bool) -> str:
    """Return a client.toml whose agreement and budget admit this protection. `data` is a TOML value."""
    names = {"name": federation, "client": client, "data": data}
    if epsilon is None:
        text = fill("table-exact-client.toml", **names)
    else:
        limits = {"budget": epsilon + STATISTICS_EPSILON, "epsilon": epsilon, "unmasked": IF_MASKS_FAIL * epsilon}
        text = fill("table-client.toml", **names, unit=unit, **{name: repr(each) for name, each in limits.items()})
    return text + (f'key = "{client}.key"                # for secure aggregation, in this federation only\n' * has_key)


def create_keys(folder: Path, clients: Sequence[str]) -> dict[str, str]:
    """Write a private masking key for each client into `folder`, and return the public keys."""
    private_keys, public_keys = generate_keys(clients)
    write_keys(folder, private_keys)
    return public_keys


def generate_keys(clients: Sequence[str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return each client's private masking key, and its public one."""
    from fedbucket.client.masking.private_key import new_key  # needs the extra "secure"

    private_keys, public_keys = {}, {}
    for client in clients:
        private_keys[client], public_keys[client] = new_key()
    return private_keys, public_keys


def write_keys(folder: Path, private_keys: Mapping[str, str]) -> list[Path]:
    """Write each client's key into `folder`, for its owner alone, and return the files."""
    folder.mkdir(parents=True, exist_ok=True)
    files = {folder / f"{client}.key": key for client, key in private_keys.items()}
    for path, key in files.items():
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(key)
    return list(files)
