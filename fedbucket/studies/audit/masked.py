"""The worst sum that a parent can read of a federation whose clients share their noise, in two neighbouring worlds.

One round is played through the production handlers, masks and all. Of its clients only so many add noise as are in
every sum that can be read; the others are with the parent, which subtracts what they sent. For unit example each weight
has a canary of its own, at the very limit of what one example may move. The noise of weights is independent, so that a
round of d weights plays d times. A whole client is clipped, and plays once a round.
"""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from numpy.typing import NDArray

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.client import rounds as client_rounds
from fedbucket.client.masking.private_key import public_line
from fedbucket.client.privacy.audit import AuditResult, audited_epsilon
from fedbucket.client.privacy.mechanisms import Mechanism, mechanism_of
from fedbucket.client.privacy.noise import Source
from fedbucket.client.rounds import Client
from fedbucket.client.update import Learned
from fedbucket.protocol import keys
from fedbucket.protocol.masking.numbers import noises, secure_aggregation
from fedbucket.protocol.settings import FedAvg, FederationSettings
from fedbucket.protocol.stores import ANY_SIZE
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.studies.audit.players import player


def audit_sum(mechanism: Mechanism, client: str, trials: int, confidence: float, normals: Source) -> AuditResult:
    """Return the lower bound on ε that canaries of `client` give in the sum, after so many trials in each world."""
    weights = trials if mechanism.privacy.unit == "example" else 1
    with_canary, without = (
        np.concatenate([_played(mechanism, client, weights, present, normals) for _ in range(0, trials, weights)])
        for present in (True, False)
    )
    return audited_epsilon(with_canary, without, mechanism.privacy.delta, confidence)


def _played(mechanism: Mechanism, client: str, weights: int, present: bool, normals: Source) -> NDArray[np.float64]:
    """Return what a round adds to each weight."""
    assert mechanism.canary_norm is not None, "there is a single release to try"
    secrets = {name: X25519PrivateKey.generate() for name in mechanism.settings.roster}
    settings = _with_keys(mechanism.settings, secrets)
    parent = _begun(settings, weights)
    if mechanism.privacy.adjacency == "replace-one":
        absent = -mechanism.canary_norm
    else:
        absent = 0.0
    canary = np.full(weights, mechanism.canary_norm if present else absent)
    honest = _honest(settings, client)
    clients = [
        _player(
            settings, name, secrets[name], parent, canary * (name == client), normals if name in honest else np.zeros
        )
        for name in settings.roster
    ]
    for each in clients:
        update = client_rounds.train(each, settings.name, 0)
        assert update is not None, "the round is open"
        parent_rounds.record(parent, update)
    parent_rounds.aggregate(parent, settings.name, 0, "cohort")
    for each in clients:
        client_rounds.unmask(each, settings.name, 0)
    parent_rounds.aggregate(parent, settings.name, 0, "sum")
    made: NDArray[np.float64] = layout.load(parent.store.read(str(keys.Model(settings.name, 1)), limit=ANY_SIZE))[
        "weights"
    ]
    return made


def _honest(settings: FederationSettings, client: str) -> set[str]:
    """Return the clients whose noise is in the worst sum: h of them, and never more than an honest cohort leaves."""
    others = [name for name in settings.roster if name != client]
    most = settings.round.quorum - secure_aggregation(settings).colluding
    return {client, *others[: min(noises(settings), most) - 1]}


def _begun(settings: FederationSettings, weights: int) -> Parent:
    store = MemoryStore(lambda: 0.0)
    model = layout.dump({"weights": np.zeros(weights)}, {"federation": settings.name, "round": "0"})
    parent_rounds.start(store, settings, model)
    return Parent(store, lambda _: store, time_limit=0)


def _player(
    settings: FederationSettings,
    client: str,
    key: X25519PrivateKey,
    parent: Parent,
    difference: NDArray[np.float64],
    normals: Source,
) -> Client:
    mechanism = mechanism_of(settings, client)
    assert mechanism is not None, "the federation has a mechanism"
    learned = Learned({"weights": difference})
    return replace(player(mechanism, client, parent.store, lambda _: learned, normals), open_key=lambda _: key)


def _with_keys(settings: FederationSettings, secrets: Mapping[str, X25519PrivateKey]) -> FederationSettings:
    """Return the settings with the audit's own keys, and with the plain mean: a server optimizer would hide the sum."""
    mean = FedAvg(name="fedavg", weights=getattr(settings.strategy, "weights", "examples"))
    roster = tuple(
        entry.model_copy(update={"key": public_line(secrets[entry.id]), "inbox": None}) for entry in settings.client
    )
    changed = settings.model_copy(update={"client": roster, "strategy": mean})
    return FederationSettings.from_bytes(changed.to_bytes(), settings.name)
