"""Apply Flower's strategies to given updates. `tests/benchmarks/test_flower.py` compares the results with fedbucket's.

Run `python -m benchmarks.flower_rules IN.npz OUT.npz` in Flower's environment. IN holds `model`, `updates` (rounds ×
clients × elements) and `examples`. OUT holds each rule's model after each round. A strategy is called through its
`aggregate_train`. If that method needs the messages of a running server, the functions that it calls are used instead.

fedbucket follows algorithm 2 of Reddi et al. (2021), so Flower is adjusted to match that paper in three ways. The
second moment v starts at τ² instead of 0, FedAdam's bias correction is cancelled, and FedAdagrad gets a momentum β₁.
"""

import sys
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord
from flwr.server.strategy import aggregate as functions
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvg, FedAvgM, FedYogi
from flwr.serverapp.strategy.fedtrimmedavg import trim_mean
from numpy.typing import NDArray

Vector = NDArray[np.float32]
ETA = 0.3  # the server's learning rate
MOMENTUM = 0.8
BETA_1 = 0.8
BETA_2 = 0.9
TAU = 0.05  # τ, which the adaptive optimizers add to the denominator of a step
BYZANTINE = 2  # the number of Byzantine clients that the robust rules tolerate


def record(values: Vector) -> ArrayRecord:
    """Return a model of one tensor."""
    return ArrayRecord({"w": Array(values)})


def run_optimizer(strategy: Any, model: Vector, means: list[Vector]) -> list[Vector]:
    """Return a server optimizer's model after each round, given each round's mean of the updates."""
    models = []
    for round_, mean in enumerate(means, start=1):
        # No server calls configure_train here, so set the state that it would set.
        # Each `or` sets a starting value in round 1. After that, the strategy updates that value itself.
        if isinstance(strategy, FedAvgM):
            strategy.current_arrays = strategy.current_arrays or record(model)
        else:
            strategy.current_arrays = {"w": model}
            strategy.v_t = strategy.v_t or {"w": np.full_like(model, TAU**2)}
        if isinstance(strategy, FedAdam):
            # Divide by the bias correction by which Flower multiplies the learning rate. Its exponent is
            # `round_ + 1`, although its rounds already count from 1.
            first_moment_bias = 1 - BETA_1 ** (round_ + 1)
            second_moment_bias = 1 - BETA_2 ** (round_ + 1)
            strategy.eta = ETA * first_moment_bias / np.sqrt(second_moment_bias)
        # Each optimizer gets the mean from its base class, FedAvg, which would compute it from the clients' messages.
        # There are no messages here, so replace that method by one that returns the given mean.
        FedAvg.aggregate_train = lambda *_, mean=mean: (record(mean), None)
        arrays, _ = strategy.aggregate_train(round_, [])
        model = arrays["w"].numpy()
        models.append(model)
    return models


def main() -> None:
    with np.load(sys.argv[1]) as inputs:
        model = inputs["model"]
        updates = inputs["updates"]
        examples = inputs["examples"].tolist()
    clients = len(examples)
    weighted_rounds = []
    uniform_rounds = []
    for rows in updates:  # Flower takes each client's list of arrays with its weight
        weighted_rounds.append([([row], count) for row, count in zip(rows, examples, strict=True)])
        uniform_rounds.append([([row], 1) for row in rows])

    # Flower returns a list of arrays. The model has only one, which [0] selects.
    means = [functions.aggregate(results)[0] for results in weighted_rounds]
    by_rule = {
        "fedavg": means,
        "median": [functions.aggregate_median(results)[0] for results in weighted_rounds],
        "trimmed-mean": [trim_mean(rows, BYZANTINE / clients) for rows in updates],
        "multi-krum": [
            functions.aggregate_krum(results, BYZANTINE, clients - BYZANTINE)[0] for results in uniform_rounds
        ],
        # With 0 as the number of updates to keep, Flower applies plain Krum, which selects a single update.
        "krum": [functions.aggregate_krum(results, BYZANTINE, 0)[0] for results in uniform_rounds],
        "fedavgm": run_optimizer(FedAvgM(server_learning_rate=ETA, server_momentum=MOMENTUM), model, means),
        "fedadam": run_optimizer(FedAdam(eta=ETA, beta_1=BETA_1, beta_2=BETA_2, tau=TAU), model, means),
        "fedyogi": run_optimizer(FedYogi(eta=ETA, beta_1=BETA_1, beta_2=BETA_2, tau=TAU), model, means),
    }
    adagrad = FedAdagrad(eta=ETA, tau=TAU)
    adagrad.beta_1 = BETA_1
    by_rule["fedadagrad"] = run_optimizer(adagrad, model, means)
    arrays: dict[str, Any] = {name: np.stack(models) for name, models in by_rule.items()}
    np.savez(sys.argv[2], **arrays)


if __name__ == "__main__":
    main()
