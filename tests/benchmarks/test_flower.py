"""The strategies agree with Flower's on the same inputs. These tests are slow because they install Flower."""

import subprocess
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from benchmarks.environments import flower_python
from fedbucket.protocol import keys
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import model_file, update_file
from tests.support.federations.federation import Federation
from tests.support.settings import federation_settings

ROOT = Path(__file__).parents[2]
CLIENTS = tuple(f"client-{number}" for number in range(9))
EXAMPLE_COUNTS = [100 + 7 * number for number in range(len(CLIENTS))]  # unequal, so that weighting matters
ROUNDS = 4
ELEMENTS = 500
ADAPTIVE = {"learning_rate": 0.3, "beta_1": 0.8, "tau": 0.05}
STRATEGIES: dict[str, dict[str, Any]] = {
    "fedavg": {"name": "fedavg"},
    "median": {"name": "median"},
    "trimmed-mean": {"name": "trimmed-mean", "byzantine": 2},
    "multi-krum": {"name": "multi-krum", "byzantine": 2},
    "krum": {"name": "multi-krum", "byzantine": 2, "select": 1},
    "fedavgm": {"name": "fedavgm", "learning_rate": 0.3, "momentum": 0.8},
    "fedadagrad": {"name": "fedadagrad"} | ADAPTIVE,
    "fedadam": {"name": "fedadam", "beta_2": 0.9} | ADAPTIVE,
    "fedyogi": {"name": "fedyogi", "beta_2": 0.9} | ADAPTIVE,
}


def settings_of(strategy: dict[str, Any]) -> FederationSettings:
    entries = [{"id": client, "examples": count} for client, count in zip(CLIENTS, EXAMPLE_COUNTS, strict=True)]
    return federation_settings(CLIENTS, rounds=ROUNDS, quorum=len(CLIENTS), strategy=strategy, client=entries)


def models_of(strategy: dict[str, Any], model: NDArray[np.float32], updates: NDArray[np.float32]) -> list[Any]:
    """Return the models after each round in which the clients send these updates."""
    federation = Federation(settings_of(strategy))
    federation.parent_bucket.create("orchard/public/federation.json", federation.settings.to_bytes())
    federation.parent_bucket.create(str(keys.Model("orchard", 0)), model_file(federation.settings, 0, {"w": model}))
    for round_ in range(ROUNDS):
        federation.events.clear()
        for client, row in zip(CLIENTS, updates[round_], strict=True):
            federation.upload(client, round_, update_file({"w": row}, client, round_))
        federation.sweep_parent()
    return [layout.load(data)["w"] for data in federation.models[1:]]


@pytest.fixture(scope="module")
def inputs() -> dict[str, Any]:
    """Return the inputs that both libraries aggregate."""
    generator = np.random.default_rng(7)
    updates = generator.standard_normal((ROUNDS, len(CLIENTS), ELEMENTS)).astype(np.float32)
    updates[:, 4] += 3  # make one client an outlier
    return {
        "model": generator.standard_normal(ELEMENTS).astype(np.float32),
        "updates": updates,
        "examples": np.array(EXAMPLE_COUNTS),
    }


@pytest.fixture(scope="module")
def flower_models(inputs: dict[str, Any], tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Return Flower's model after each round, by strategy."""
    folder = tmp_path_factory.mktemp("flower")
    np.savez(folder / "in.npz", **inputs)
    python = flower_python(ROOT / ".cache" / "benchmarks")
    command = [python, "-m", "benchmarks.aggregation.flower_rules", folder / "in.npz", folder / "out.npz"]
    subprocess.run(command, cwd=ROOT, check=True)
    with np.load(folder / "out.npz") as archive:
        return dict(archive)


@pytest.mark.slow
@pytest.mark.parametrize("name", STRATEGIES)
def test_strategy_matches_flower(name: str, inputs: dict[str, Any], flower_models: dict[str, Any]) -> None:
    models = models_of(STRATEGIES[name], inputs["model"], inputs["updates"])
    for model, expected in zip(models, flower_models[name], strict=True):
        np.testing.assert_allclose(model, expected, rtol=2e-5, atol=2e-6)  # Flower sums in float32
