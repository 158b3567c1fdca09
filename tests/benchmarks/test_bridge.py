"""Flower's quickstart runs as a client's task. These tests are slow because they install Flower."""

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from benchmarks.environments import flower_simulation_python
from benchmarks.training.bridge import CLIENTS, accuracies, write_federation
from fedbucket.protocol.weights import layout

ROOT = Path(__file__).parents[2]
# The client has 12 arrays, so that sorting by name would put arr_10 before arr_2. Its "lr" gets the value of
# "learning-rate" in pyproject.toml, because the bridge treats the two as synonyms.
NUMPY_CLIENT = """
import numpy as np
from flwr.client import ClientApp, NumPyClient

class Site(NumPyClient):
    def get_parameters(self, config):
        return [np.full(1, float(index)) for index in range(12)]

    def fit(self, parameters, config):
        return [each + config["lr"] * config["server_round"] for each in parameters], 1, {}

    def evaluate(self, parameters, config):
        return float(parameters[10][0]), 7, {"note": "text"}

app = ClientApp(lambda context: Site().to_client())
"""


@pytest.mark.slow
@pytest.mark.alone  # Ray gives up when its agent starts slowly
def test_quickstart_matches_flowers_simulation(tmp_path: Path) -> None:
    accuracy = accuracies(tmp_path, ROOT / ".cache" / "benchmarks", rounds=6)
    assert accuracy["fedbucket"] > 0.9
    assert accuracy["fedbucket"] == pytest.approx(accuracy["flower"], abs=0.05)


@pytest.mark.slow
def test_numpy_client_gets_the_config_and_keeps_array_order(tmp_path, monkeypatch):
    if find_spec("flwr"):
        python = sys.executable
    else:
        python = flower_simulation_python(ROOT / ".cache" / "benchmarks")
    monkeypatch.chdir(tmp_path)
    Path("quickstart").mkdir()
    Path("quickstart/client_app.py").write_text(NUMPY_CLIENT)
    Path("pyproject.toml").write_text("[tool.flwr.app.config]\nlearning-rate = 0.5\n")
    write_federation(Path("federation"), rounds=2)
    path = os.pathsep.join([str(tmp_path), str(ROOT), os.environ.get("PYTHONPATH", "")])
    command = [python, "-m", "fedbucket", "run", "federation/federation.toml", "--out", "run"]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, check=True)
    weights = layout.load(Path("run/model.safetensors").read_bytes())
    # Array i starts at i, and the two rounds add 0.5·1 + 0.5·2 = 1.5. The reported loss is the value of array 10.
    for index in range(12):
        change = weights[f"arr_{index}"][0] - index
        assert change == pytest.approx(1.5)
    clients = json.loads(Path("run/summary.json").read_text())["by_client"].values()
    client_metrics = [client["metrics"]["federated"] for client in clients]
    assert client_metrics == [{"loss": pytest.approx(11.5)}] * CLIENTS
