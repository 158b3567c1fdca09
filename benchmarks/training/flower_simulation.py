"""Run one task of `benchmarks.real_tasks` in Flower's simulation.

Each client gets one core, and the model is evaluated after every round. `real_models.py` runs this module in
Flower's environment.
"""

import argparse
import json
import statistics
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from flwr.client import Client, ClientApp, NumPyClient
from flwr.common import Context, ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.simulation import run_simulation
from numpy.typing import NDArray

from benchmarks.real_tasks import TRAININGS, Weights, accuracy_of, initialize, initialize_once, train_epoch

Arrays = Sequence[NDArray[Any]]


class Trainer(NumPyClient):  # type: ignore[misc]
    """A Flower client, which trains the task `name` on one client's rows."""

    def __init__(self, name: str, client: int) -> None:
        self._name = name
        self._client = client

    def fit(self, parameters: Arrays, config: dict[str, Any]) -> tuple[Arrays, int, dict[str, Any]]:
        """Train for one epoch."""
        initial_weights = initialize_once(self._name)  # also limits torch to one thread
        weights = train_epoch(self._name, self._client, _name_arrays(initial_weights, parameters))
        return [tensor.numpy() for tensor in weights.values()], TRAININGS[self._name].rows, {}


def _name_arrays(like: Weights, arrays: Arrays) -> Weights:
    """Convert Flower's list of arrays to named tensors. The names are the keys of `like`, in order."""
    return {name: torch.from_numpy(np.array(array)) for name, array in zip(like, arrays, strict=True)}


def main() -> None:
    """Run the simulation, and print its time per round and its accuracy as JSON."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--task", required=True)
    name = parser.parse_args().task
    training = TRAININGS[name]
    initial_weights = initialize(name)  # also limits torch to one thread
    round_ends = []
    accuracies = []

    def evaluate(round_: int, parameters: Arrays, config: dict[str, Any]) -> tuple[float, dict[str, Any]]:
        accuracies.append(accuracy_of(name, _name_arrays(initial_weights, parameters)))
        round_ends.append(time.perf_counter())
        return 0.0, {}  # Flower expects a loss and metrics

    def server(context: Context) -> ServerAppComponents:
        strategy = FedAvg(
            fraction_evaluate=0.0,  # only the server evaluates, with `evaluate_fn`
            min_fit_clients=training.clients,
            min_available_clients=training.clients,
            initial_parameters=ndarrays_to_parameters([tensor.numpy() for tensor in initial_weights.values()]),
            evaluate_fn=evaluate,
        )
        return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=training.rounds))

    def client(context: Context) -> Client:
        return Trainer(name, int(context.node_config["partition-id"])).to_client()

    resources = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}}
    run_simulation(ServerApp(server_fn=server), ClientApp(client_fn=client), training.clients, backend_config=resources)
    # Flower also evaluates the initial model, so `round_ends[0]` is the start of the first round. Dropping it leaves
    # that round untimed, as for the other systems that `real_models.py` compares.
    round_seconds = np.diff(round_ends[1:])
    print(json.dumps({"round_s": statistics.median(round_seconds), "accuracy": accuracies[-1]}))


if __name__ == "__main__":
    main()
