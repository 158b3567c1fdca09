"""A membership inference audit of a whole federation: do its uploads reveal whether one row was in the data?

The audit runs the production path: a task, local training, the privacy ledger, stored releases, receipts and averages.
The attacker knows all other rows, all models and all uploads, and uses the likelihood ratio, which is the optimal test.
It computes that ratio independently, in NumPy.
"""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from fedbucket.aggregator.rounds import start
from fedbucket.client.privacy.audit import AuditResult, audit
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.protocol.settings import FederationSettings, privacy
from fedbucket.protocol.weights import layout
from tests.support.federations.private import PrivateFederation
from tests.support.neural.task_file import task, write_task
from tests.support.settings import client_settings, federation_settings

ROUNDS = 5
ROWS = 8
RATE = 2.0  # the learning rate
CLIP = 0.1
EPSILON = 10.0  # for all rounds together; this is μ = 2 in Gaussian DP, where an audit with few runs has the most power
DELTA = 1e-5
# The row that the attacker tries to detect: a mislabelled outlier, whose gradient is always clipped.
CANARY_INPUTS = np.array([3.0, -3.0], np.float32)
CANARY_LABEL = 1


def rows(canary_present: bool) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    generator = np.random.default_rng(4)
    inputs = generator.standard_normal((ROWS - 1, 2)).astype(np.float32)
    targets = generator.integers(3, size=ROWS - 1)
    if canary_present:
        return np.vstack([inputs, CANARY_INPUTS]), np.append(targets, CANARY_LABEL)
    return inputs, targets


def step(model: dict[str, NDArray[np.float32]], inputs: NDArray[np.float32], targets: NDArray[np.int64]) -> NDArray:
    """Return the noise-free step of softmax regression at `model` as a vector: −RATE/ROWS · Σ clip(gradient, CLIP)."""
    scores = inputs @ model["weight"].T.astype(np.float64) + model["bias"]
    exp_scores = np.exp(scores - scores.max(axis=1, keepdims=True))
    residuals = exp_scores / exp_scores.sum(axis=1, keepdims=True) - np.eye(3)[targets]
    # A row's gradient is the outer product of its 3 residuals with its 2 inputs and a 1 for the bias.
    inputs_and_one = np.column_stack([inputs, np.ones(len(inputs))])
    gradients = np.einsum("no,ni->noi", residuals, inputs_and_one).reshape(-1, 9)
    norms = np.linalg.norm(gradients, axis=1, keepdims=True)
    clipped = gradients * np.minimum(1, CLIP / norms)
    return -RATE / ROWS * clipped.sum(axis=0)


def flat(model: dict[str, NDArray[np.float32]]) -> NDArray[np.float64]:
    """Return the weights in the order of `step`: each class's two weights, and then its bias."""
    return np.column_stack([model["weight"], model["bias"]]).astype(np.float64).ravel()


def settings() -> FederationSettings:
    return federation_settings(
        ("alder",),
        rounds=ROUNDS,
        quorum=1,
        train={"learning_rate": RATE},
        privacy={
            "mechanism": "ornstein-uhlenbeck",
            "unit": "example",
            "epsilon": EPSILON,
            "delta": DELTA,
            "clip_norm": CLIP,
        },
        client=[{"id": "alder", "examples": ROWS, "inbox": "gs://alder"}],
    )


def game(folder: Path, seed: int) -> Callable[[bool], float]:
    """Return a function that runs the federation with or without the canary, and returns the attacker's score."""
    write_task(folder)
    agreed = settings()
    generator = np.random.default_rng(seed)
    first = initial_model(task(folder), agreed)
    trainers = {}
    for present in (False, True):
        inputs, targets = rows(present)
        np.savez(folder / f"{present}.npz", train_inputs=inputs, train_targets=targets)
        site_settings = client_settings("alder", agreed).model_copy(update={"data": f"{present}.npz"})
        trainers[present] = LocalTraining(site_settings, folder, generator.standard_normal, generator.random)

    def play(canary_present: bool) -> float:
        federation = PrivateFederation(agreed)
        federation.change = lambda client: replace(
            client, learn=trainers[canary_present], normals=generator.standard_normal
        )
        start(federation.parent_bucket, agreed, first)
        return score(federation.run())

    return play


def score(federation: PrivateFederation) -> float:
    """Return the log likelihood ratio of all uploads, up to constants."""
    others = rows(canary_present=False)
    total = 0.0
    models = [layout.load(model) for model in federation.models]
    for round_, model in enumerate(models[:-1]):
        canary = step(model, CANARY_INPUTS[None], np.array([CANARY_LABEL]))
        assert np.linalg.norm(canary) == pytest.approx(RATE * CLIP / ROWS)
        # The midpoint between the expected uploads with and without the canary.
        midpoint = flat(model) + step(model, *others) + canary / 2
        uploaded_weights, _ = federation.update("alder", round_)
        total += float((flat(uploaded_weights) - midpoint) @ canary)
    assert federation.statement("alder", ROUNDS - 1)["epsilon_federation"] == pytest.approx(EPSILON, rel=1e-6)
    return total


def assert_near_claim(audit_result: AuditResult, least: float) -> None:
    """Assert that the audited ε is within the claim, and above the fraction `least` of it, so the audit has power."""
    assert least * EPSILON < audit_result.epsilon <= EPSILON, audit_result


@pytest.mark.slow
def test_audited_epsilon_is_below_the_claim(tmp_path: Path):
    assert_near_claim(audit(game(tmp_path, seed=1), trials=120, delta=DELTA), least=0.2)


@pytest.mark.lengthy
def test_audit_detects_a_halved_sensitivity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    true_sensitivity = privacy.one_step_sensitivity
    monkeypatch.setattr(privacy, "one_step_sensitivity", lambda *arguments: true_sensitivity(*arguments) / 2)
    assert audit(game(tmp_path, seed=2), trials=120, delta=DELTA).epsilon > EPSILON


@pytest.mark.slow
def test_audited_epsilon_is_close_to_the_claim(tmp_path: Path):
    assert_near_claim(audit(game(tmp_path, seed=3), trials=1500, delta=DELTA), least=0.75)
