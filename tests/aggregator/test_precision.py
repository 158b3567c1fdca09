"""Precision weights follow their formula and use the agreed noise, whatever an update claims.

A client's weight w is proportional to 1 / (τ²/n + s²). Here n is its number of examples, s is the standard deviation of
its noise, and τ² is the heterogeneity of the clients' data. Weights are integers, scaled so that the largest is 2²⁰.
The three test clients have 100, 50 and 7 examples.

`weights` estimates τ² from the updates' norms, from the norm of their mean (`moved`), and from the model's size
(`elements`). If all these norms are equal, the updates are identical, and τ² is 0.
"""

from functools import partial
from typing import Any

import numpy as np
import pytest

from fedbucket.aggregator.strategies.precision import noise_sd, weights
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.mechanisms.ornstein_uhlenbeck import OrnsteinUhlenbeckMechanism
from fedbucket.protocol.records import StoredUpdate
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import FIRST, update_file
from tests.support.federations.federation import Federation
from tests.support.settings import CLIENTS, EXAMPLES, PRIVATE, federation_settings

FULL_WEIGHT = 2**20
FLOAT_TENSORS = ("layer.bias", "layer.weight")  # the test model's tensors that are averaged
BY_PRECISION = {"name": "fedavg", "weights": "precision"}
PER_EXAMPLE = PRIVATE | {"unit": "example"}
NOISED_METRICS = {"share": "noised", "noise_multiplier": 50.0}
ENTRIES = [{"id": client, "examples": count, "validation_examples": 10} for client, count in EXAMPLES.items()]


def settings_of(privacy: dict[str, Any], **sections: Any) -> FederationSettings:
    return federation_settings(strategy=BY_PRECISION, privacy=privacy, **sections)


CASES = [
    {"privacy": PRIVATE},
    {"privacy": PRIVATE | {"epsilon": 0.5, "delta": 1e-9, "clip_norm": 3.0}, "rounds": 200},
    {"privacy": PER_EXAMPLE},
    {"privacy": PER_EXAMPLE | {"epsilon": 600.0}},
    {"privacy": PER_EXAMPLE | {"adjacency": "replace-one", "epsilon": 1.0}},
    {"privacy": PER_EXAMPLE, "metrics": NOISED_METRICS, "client": ENTRIES},
    {"privacy": PER_EXAMPLE | {"clip_norm": 0.5}, "train": {"learning_rate": 0.25}, "rounds": 40},
]


@pytest.mark.parametrize("case", CASES, ids=str)
@pytest.mark.parametrize("client", CLIENTS)
def test_noise_matches_the_clients_mechanism(case: dict[str, Any], client: str):
    settings = settings_of(**case)
    mechanism = mechanism_of(settings, client)
    assert isinstance(mechanism, OrnsteinUhlenbeckMechanism)
    assert noise_sd(settings, EXAMPLES[client]) == pytest.approx(mechanism.noise_sd(dimension=10), rel=1e-6)


def test_noise_matches_after_several_local_steps():
    settings = settings_of(PER_EXAMPLE, train={"learning_rate": 0.25, "local_epochs": 3})
    mechanism = mechanism_of(settings, "birch")
    assert isinstance(mechanism, OrnsteinUhlenbeckMechanism)
    assert noise_sd(settings, EXAMPLES["birch"]) == pytest.approx(mechanism.noise_sd(dimension=10), rel=1e-6)


def stored_update(client: str, norm: float) -> StoredUpdate:
    return StoredUpdate(
        client=client, key="k", version="1", size=1, sha256="0" * 64, num_examples=EXAMPLES[client], norm=norm
    )


def test_weights_are_quadratic_when_noise_dominates():
    # With the unit "example", s ∝ 1/n. Without heterogeneity, w ∝ n², which gives the ratios 1 : 0.25 : 0.0049.
    members = [stored_update(client, 1.0) for client in CLIENTS]
    client_weights = weights(settings_of(PER_EXAMPLE), members, moved=1.0, elements=10)
    assert client_weights == [FULL_WEIGHT, FULL_WEIGHT // 4, round(FULL_WEIGHT * 0.0049)]


def test_weights_are_linear_when_heterogeneity_dominates():
    # The large norms make τ² large, so w ∝ n, which gives the ratios 1 : 0.5 : 0.07.
    members = [stored_update(client, 1e6) for client in CLIENTS]
    assert weights(settings_of(PER_EXAMPLE), members, moved=0.0, elements=10) == [
        FULL_WEIGHT,
        FULL_WEIGHT // 2,
        round(FULL_WEIGHT * 0.07),
    ]


def test_client_level_dp_gives_equal_weights():
    """With the unit "client", s does not depend on n. Without heterogeneity, neither does w."""
    members = [stored_update(client, 1.0) for client in CLIENTS]
    assert weights(settings_of(PRIVATE), members, moved=1.0, elements=10) == [FULL_WEIGHT] * 3


def test_single_update_gets_the_full_weight():
    assert weights(settings_of(PER_EXAMPLE), [stored_update("birch", 5.0)], moved=5.0, elements=10) == [FULL_WEIGHT]


@pytest.mark.parametrize("norms", [(1.3e154, 1.0, 1.0), (1.3e154, 1.3e154, 1.0)], ids=["one huge", "two huge"])
def test_overflowing_norms_leave_positive_weights(norms: tuple[float, ...]):
    # The square of 1.3e154 is just below the largest float64. So τ² is huge, and w ∝ n.
    members = [stored_update(client, norm) for client, norm in zip(CLIENTS, norms, strict=True)]
    assert weights(settings_of(PER_EXAMPLE), members, moved=0.0, elements=1) == [
        FULL_WEIGHT,
        FULL_WEIGHT // 2,
        round(FULL_WEIGHT * 0.07),
    ]


def test_weights_recover_the_true_heterogeneity():
    settings = settings_of(PER_EXAMPLE)
    elements = 200_000
    tau = 7.0
    true_mean = 3.0
    generator = np.random.default_rng(0)
    variances = []
    for client in CLIENTS:
        heterogeneity_variance = tau**2 / EXAMPLES[client]
        noise_variance = noise_sd(settings, EXAMPLES[client]) ** 2
        variances.append(heterogeneity_variance + noise_variance)
    releases = [true_mean + generator.standard_normal(elements) * sd for sd in np.sqrt(variances)]
    members = [
        stored_update(client, float(np.linalg.norm(release))) for client, release in zip(CLIENTS, releases, strict=True)
    ]
    moved = float(np.linalg.norm(np.mean(releases, axis=0)))
    client_weights = weights(settings, members, moved, elements)
    precisions = 1 / np.array(variances)
    relative_weights = np.array(client_weights) / FULL_WEIGHT
    assert relative_weights == pytest.approx(precisions / precisions.max(), rel=0.02)


def test_run_uses_precision_weights_and_ignores_claims():
    federation = Federation(settings_of(PER_EXAMPLE, rounds=1)).start()
    federation.deliver_all()
    honest = layout.load(federation.models[-1])
    updates = federation.folder("updates/")
    members = list(federation.cohort(0).members)
    squared_distances = []
    for name in FLOAT_TENSORS:
        mean = np.mean([layout.load(data)[name] for data in updates.values()], axis=0)
        squared_distances.append(np.sum((mean.astype(np.float64) - FIRST[name]) ** 2))
    moved = float(np.sqrt(sum(squared_distances)))
    elements = sum(FIRST[name].size for name in FLOAT_TENSORS)
    client_weights = weights(federation.settings, members, moved, elements)
    for name in FLOAT_TENSORS:
        parts = [layout.load(data)[name].astype(np.float64) for data in updates.values()]
        weighted_sum = sum(part * weight for part, weight in zip(parts, client_weights, strict=True))
        expected = weighted_sum / sum(client_weights)
        assert np.allclose(honest[name], expected, rtol=1e-6)

    forged_run = Federation(settings_of(PER_EXAMPLE, rounds=1)).start()
    for client, data in zip(CLIENTS, updates.values(), strict=True):
        claim = layout.layout_of(data).metadata["privacy"]
        # Claim almost no noise. The true multiplier moves to an extra field, which keeps the JSON valid.
        false_claim = claim.replace('"noise_multiplier": ', '"noise_multiplier": 0.000001, "claimed": ')
        assert false_claim != claim
        arrays = {name: layout.load(data)[name] for name in FLOAT_TENSORS}
        forged_update = update_file(arrays, client, 0, privacy=false_claim)
        forged_run.overrides[(client, 0)] = partial(forged_run.upload, client, 0, forged_update)
    forged_run.deliver_all()
    assert layout.load(forged_run.models[-1])["layer.bias"].tobytes() == honest["layer.bias"].tobytes()
