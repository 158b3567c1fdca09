"""Run one task of `benchmarks.real_tasks` in pfl-research's simulation, and evaluate the model after every round.

`real_models.py` runs this module in pfl-research's environment.
"""

import argparse
import json
import statistics
import time
from typing import Any

import numpy as np
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data import FederatedDataset, get_user_sampler
from pfl.data.pytorch import PyTorchTensorDataset
from pfl.hyperparam import NNTrainHyperParams
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel
from torch.nn.functional import cross_entropy

from benchmarks.real_tasks import TRAININGS, accuracy_of, initialize


class Evaluator(TrainingProcessCallback):  # type: ignore[misc]
    """Evaluates each global model, and records each round's end time in `end_times`."""

    def __init__(self, name: str, module: torch.nn.Module) -> None:
        self._name = name
        self._module = module
        self.end_times: list[float] = []
        self.accuracy = 0.0

    def after_central_iteration(self, aggregate_metrics: Any, model: Any, *, central_iteration: int) -> Any:
        """Evaluate the model, and tell pfl not to stop."""
        self.accuracy = accuracy_of(self._name, self._module.state_dict())
        self.end_times.append(time.perf_counter())
        return False, Metrics()


def main() -> None:
    """Run the simulation, and print its time per round and its accuracy as JSON."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--task", required=True)
    name = parser.parse_args().task
    training = TRAININGS[name]
    initial_weights = initialize(name)  # also limits torch to one thread
    module = training.model()
    module.load_state_dict(initial_weights, strict=False)  # `initial_weights` has only the trainable tensors
    module.loss = lambda inputs, targets: cross_entropy(module.train()(inputs), targets)  # type: ignore[assignment]
    module.metrics = lambda inputs, targets: {}  # type: ignore[assignment]  # pfl requires this method
    rows = [training.data(client) for client in range(training.clients)]
    users = FederatedDataset(
        lambda client: PyTorchTensorDataset(rows[client]), get_user_sampler("minimize_reuse", range(len(rows)))
    )
    server_optimizer = torch.optim.SGD(module.parameters(), lr=1.0)  # applies the mean update unchanged, as in FedAvg
    model = PyTorchModel(module, torch.optim.SGD, server_optimizer)
    evaluator = Evaluator(name, module)
    evaluation_interval = training.rounds
    validation_clients = 0
    local_epochs = 1
    batch_size = training.batch or training.rows  # None means full batches
    FederatedAveraging().run(
        NNAlgorithmParams(training.rounds, evaluation_interval, training.clients, validation_clients),
        SimulatedBackend(users, None),
        model,
        NNTrainHyperParams(batch_size, local_epochs, training.learning_rate),
        callbacks=[evaluator],
        send_metrics_to_platform=False,
    )
    print(json.dumps({"round_s": statistics.median(np.diff(evaluator.end_times)), "accuracy": evaluator.accuracy}))


if __name__ == "__main__":
    main()
