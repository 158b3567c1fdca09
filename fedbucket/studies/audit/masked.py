"""Audit the least noisy sum that a parent can read under secure aggregation.

One masked round runs through the production handlers. Only as many clients add noise as every readable sum is
guaranteed to contain. The others stand for clients that collude with the parent, which could subtract their noise.

A *canary* is a planted contribution, and a *trial* is one attempt by the attacker to detect whether it is present. If ε
protects an example, each weight has its own canary, as large as one example's largest effect. The weights' noise is
independent, so a round with d weights gives d trials. If ε protects a client, the whole update is clipped, and a round
gives one trial.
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
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.rounds import Client
from fedbucket.client.update import Learned
from fedbucket.protocol import keys
from fedbucket.protocol.masking.numbers import count_honest_clients, secure_aggregation
from fedbucket.protocol.settings import FedAvg, FederationSettings
from fedbucket.protocol.stores import ANY_SIZE
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.studies.audit.players import make_audited_client


def audit_sum(mechanism: Mechanism, client: str, trials: int, confidence: float, normals: NoiseSource) -> AuditResult:
    """Return the lower bound on ε from `trials` sums with a canary from `client`, and as many without it."""
    num_weights = trials if mechanism.privacy.unit == "example" else 1

    def collect_scores(*, present: bool) -> NDArray[np.float64]:
        num_rounds = trials // num_weights  # each weight of each round is one trial
        rounds = [_run_round(mechanism, client, num_weights, present, normals) for _ in range(num_rounds)]
        return np.concatenate(rounds)

    with_canary = collect_scores(present=True)
    without_canary = collect_scores(present=False)
    return audited_epsilon(with_canary, without_canary, mechanism.privacy.delta, confidence)


def _run_round(
    mechanism: Mechanism, client: str, num_weights: int, has_canary: bool, normals: NoiseSource
) -> NDArray[np.float64]:
    """Run one round from a model of `num_weights` zeros, with or without the canary, and return the new model."""
    assert mechanism.canary_norm is not None, "only a mechanism with one release per round is tested with canaries"
    private_keys = {name: X25519PrivateKey.generate() for name in mechanism.settings.roster}
    settings = _make_audit_settings(mechanism.settings, private_keys)
    parent = _start_parent(settings, num_weights)
    if has_canary:
        canary = mechanism.canary_norm
    elif mechanism.privacy.adjacency == "replace-one":
        canary = -mechanism.canary_norm  # the most distant replacement of the canary
    else:
        canary = 0.0

    honest_clients = _choose_honest_clients(settings, client)
    participants = []
    for name in settings.roster:
        difference = np.full(num_weights, canary if name == client else 0.0)
        noise: NoiseSource = normals if name in honest_clients else np.zeros
        participants.append(_make_client(settings, name, private_keys[name], parent, difference, noise))

    # Play round 0. The parent aggregates twice: first to close the round, and then to unmask the sum.
    for participant in participants:
        update = client_rounds.train(participant, settings.name, 0)
        assert update is not None, "the round is open"
        parent_rounds.record(parent, update)
    parent_rounds.aggregate(parent, settings.name, 0, event_id="cohort")
    for participant in participants:
        client_rounds.unmask(participant, settings.name, 0)
    parent_rounds.aggregate(parent, settings.name, 0, event_id="sum")

    model = parent.store.read(str(keys.Model(settings.name, 1)), limit=ANY_SIZE)
    new_weights: NDArray[np.float64] = layout.load(model)["weights"]
    return new_weights


def _choose_honest_clients(settings: FederationSettings, client: str) -> set[str]:
    """Return the clients that add noise in the audit: `client`, and as few others as the guarantee allows.

    `count_honest_clients` claims how many honest clients are in every sum, and the noise is calibrated to that claim.
    The audit does not rely on it: a sum may have just a quorum of clients, including all that collude. If the claim
    counts more honest clients than that leaves, the audited sum gets too little noise, which the audit can detect.
    """
    others = [name for name in settings.roster if name != client]
    honest_in_quorum = settings.round.quorum - secure_aggregation(settings).colluding
    num_honest = min(count_honest_clients(settings), honest_in_quorum)
    return {client, *others[: num_honest - 1]}


def _start_parent(settings: FederationSettings, num_weights: int) -> Parent:
    store = MemoryStore(clock=lambda: 0.0)
    model = layout.dump({"weights": np.zeros(num_weights)}, {"federation": settings.name, "round": "0"})
    parent_rounds.start(store, settings, model)
    return Parent(store, open_inbox=lambda _: store, time_limit=0)


def _make_client(
    settings: FederationSettings,
    client: str,
    key: X25519PrivateKey,
    parent: Parent,
    difference: NDArray[np.float64],
    normals: NoiseSource,
) -> Client:
    mechanism = mechanism_of(settings, client)
    assert mechanism is not None, "the federation has a mechanism"
    learned = Learned({"weights": difference})  # stands in for the result of training
    audited_client = make_audited_client(mechanism, client, parent.store, lambda _: learned, normals)
    return replace(audited_client, open_key=lambda _: key)


def _make_audit_settings(
    settings: FederationSettings, private_keys: Mapping[str, X25519PrivateKey]
) -> FederationSettings:
    """Return the settings with the audit's own masking keys, and with plain FedAvg.

    The audit reads the sum from the next global model, and a server optimizer would distort it.
    """
    plain_fedavg = FedAvg(name="fedavg", weights=getattr(settings.strategy, "weights", "examples"))
    roster = tuple(
        entry.model_copy(update={"key": public_line(private_keys[entry.id]), "inbox": None})
        for entry in settings.client
    )
    changed = settings.model_copy(update={"client": roster, "strategy": plain_fedavg})
    return FederationSettings.from_bytes(changed.to_bytes(), settings.name)
