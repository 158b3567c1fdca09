"""`fedbucket new --weights`: a federation folder for clients that train with their own code."""

import math
import shutil
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from fedbucket.exchange.errors import FedbucketError, SettingsError
from fedbucket.exchange.promise import epsilon_if_masks_fail
from fedbucket.exchange.settings import FederationSettings, check_identifier, validate
from fedbucket.exchange.settings.external import EXTERNAL, INITIAL_WEIGHTS
from fedbucket.exchange.weights import layout
from fedbucket.learners.proposals.defaults import FEWEST_MASKED
from fedbucket.learners.tasks.initial_weights import given_weights
from fedbucket.scaffold.protection import create_keys, format_privacy

DEFAULT_ROUNDS, DEFAULT_CLIP_NORM = 10, 1.0

_FEDERATION = """\
# What the parties agree on. Every setting: docs/reference/settings.md.
name = "{name}"
trainer = "{trainer}"    # each client trains with its own code, starting from {initial}
rounds = {rounds}

[round]
quorum = {quorum}              # accepted updates that a round needs once its deadline has passed
deadline = "2h"         # a round closes earlier, once every client has answered
"""
_EQUAL_WEIGHTS = """\
[strategy]
name = "fedavg"
weights = "uniform"     # every site has the same influence, which the noise must hide
"""
_CLIENT = """\
# One organisation's own settings; they never leave it. `fedbucket emulate` fills in state, parent and settings_sha256.
id = "{client}"
data = ""                           # not read: your own code reads the data
# state = "file:///var/lib/fedbucket"
{budget}
[[agreement]]
federation = "{name}"
task = "{trainer}"
# parent = "gs://…"
# settings_sha256 = "…"             # pin what you agree to: `fedbucket settings federation.toml` prints it
mechanisms = ["{mechanism}"]
"""
_BUDGET = """
[budget]                            # what may be spent on these data, over all federations together
unit = "client"
adjacency = "replace-one"
epsilon = {epsilon}
delta = 1e-5
"""


@dataclass(frozen=True)
class ExternalRequest:
    """What to create.

    Attributes:
        weights: a safetensors or .npz file with the initial weights.
        examples: each client's declared number of examples.
        epsilon: for one client's whole data, at δ = 1e-5; None for no differential privacy.
        masked: whether to use secure aggregation; None uses it with an ε, from three clients on.
    """

    weights: Path
    examples: Mapping[str, int]
    epsilon: float | None = None
    masked: bool | None = None
    rounds: int = DEFAULT_ROUNDS
    clip_norm: float = DEFAULT_CLIP_NORM


def write_external_federation(path: Path, request: ExternalRequest) -> FederationSettings:
    """Write the folder at `path`, and return its settings. Nothing is left of it after an error.

    Raises:
        SettingsError: the folder exists, or a name or a setting is invalid.
        InvalidTensorFile: the weights are unusable.
    """
    for name in (path.name, *request.examples):
        check_identifier(name)
    if path.exists():
        raise SettingsError(str(path), ["already exists; expected a new folder"])
    can_mask = len(request.examples) >= FEWEST_MASKED
    if request.masked and not can_mask:
        raise SettingsError("secure aggregation", [f"needs {FEWEST_MASKED} clients, got {len(request.examples)}"])
    is_masked = request.masked
    if is_masked is None:
        is_masked = can_mask and request.epsilon is not None
    initial = layout.dump(given_weights(request.weights), {})  # without the user's metadata
    (path / "clients").mkdir(parents=True)
    try:
        public_keys = create_keys(path / "clients", list(request.examples)) if is_masked else {}
        text = _format_federation(path.name, request, public_keys)
        settings = validate(FederationSettings, tomllib.loads(text), "federation.toml")
        (path / "federation.toml").write_text(text, encoding="utf-8")
        (path / INITIAL_WEIGHTS).write_bytes(initial)
        for client in settings.roster:
            (path / "clients" / f"{client}.toml").write_text(_format_client(settings, client), encoding="utf-8")
    except (FedbucketError, ImportError, OSError, ValueError):
        shutil.rmtree(path)
        raise
    return settings


def _format_federation(name: str, request: ExternalRequest, public_keys: Mapping[str, str]) -> str:
    quorum = len(request.examples) if public_keys else len(request.examples) // 2 + 1
    clipping = f"clip_norm = {request.clip_norm}         # the largest L2 norm of (trained − global weights)"
    sections = [
        _FEDERATION.format(name=name, trainer=EXTERNAL, initial=INITIAL_WEIGHTS, rounds=request.rounds, quorum=quorum),
        format_privacy(request.epsilon, "client").replace("clip_norm = 1.0", clipping),
    ]
    if request.epsilon is not None:
        sections.append(_EQUAL_WEIGHTS)
    if public_keys:
        sections.append("[secure_aggregation]    # the parent sees only the total of all clients\n")
    for client, examples in request.examples.items():
        key = f'key = "{public_keys[client]}"\n' if public_keys else ""
        sections.append(f'[[client]]\nid = "{client}"\nexamples = {examples}\n{key}')
    return "\n".join(sections)


def _format_client(settings: FederationSettings, client: str) -> str:
    guarantee, unmasked = settings.guarantee, epsilon_if_masks_fail(settings)
    budget = _BUDGET.format(epsilon=guarantee.epsilon) if guarantee else ""
    mechanism = settings.privacy.mechanism
    text = _CLIENT.format(client=client, budget=budget, name=settings.name, trainer=EXTERNAL, mechanism=mechanism)
    if guarantee is not None:
        text += f"max_epsilon = {guarantee.epsilon}\n"
    if unmasked is not None:
        text += f"max_epsilon_if_masks_fail = {float(math.ceil(unmasked))}\n"
    if settings.secure_aggregation is not None:
        text += f'key = "{client}.key"                  # for secure aggregation, in this federation only\n'
    return text
