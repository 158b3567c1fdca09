"""`python -m examples.poisoned`: handwritten digits at ten clients, one of which is Byzantine in every round.

The digits are divided evenly. The Byzantine client scales its update by 100, flips its sign, or sends constant weights.
Each attack is tried against the weighted mean, against the robust rules, and against `round.max_update_norm`, which
rejects a large update before the aggregation. Everything runs in one process, with the production handlers and buckets
in memory. `python -m benchmarks.poison` draws the results.

In the results, the field "lie" holds the name of the attack.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import torch
from numpy.typing import NDArray

from examples.digits.__main__ import partition_data as digits
from examples.in_memory import Example, Partition, write_partition
from examples.prepare import Data
from fedbucket.client.assignment import Assignment, Learn
from fedbucket.client.update import Learned
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout

BYZANTINE_CLIENT = "client-03"
CONSTANT = 1.0  # the value of every weight in the constant attack; honest weights are mostly within ±1
LARGEST_NORM = 3.0  # with seed 0, honest updates have norms from 0.4 to 1.4, and scaled updates have norms above 50
Weights = Mapping[str, NDArray[np.float64]]
Attack = Callable[[Weights, Weights], Weights]  # (global model, honest difference) → the difference that is sent


def _scale_by_100(_model: Weights, update: Weights) -> Weights:
    return {name: 100 * delta for name, delta in update.items()}


def _flip_sign(_model: Weights, update: Weights) -> Weights:
    return {name: -delta for name, delta in update.items()}


def _move_to_constant(model: Weights, update: Weights) -> Weights:
    """Return the difference that sets every weight to `CONSTANT`."""
    return {name: CONSTANT - model[name].astype(np.float64) for name in update}


ATTACKS: dict[str, Attack | None] = {
    "nobody lies": None,
    "scaled by 100": _scale_by_100,
    "sign turned": _flip_sign,
    "a constant": _move_to_constant,
}
STRATEGIES: dict[str, dict[str, Any]] = {
    "mean": {"strategy": {"name": "fedavg"}},
    "median": {"strategy": {"name": "median"}},
    "trimmed mean": {"strategy": {"name": "trimmed-mean", "byzantine": 1}},
    "multi-Krum": {"strategy": {"name": "multi-krum", "byzantine": 1}},
    "mean, max_update_norm": {"strategy": {"name": "fedavg"}, "max_update_norm": LARGEST_NORM},
}


def partition_data(seed: int) -> tuple[dict[str, Data], Data]:
    """Return each client's training examples, and the test set."""
    return digits(seed, "even")


EXAMPLE = Example(Path(__file__).parent, partition_data)


@dataclass(frozen=True)
class PoisonedTraining:
    """A training function that trains honestly, and then replaces the update by a poisoned one."""

    honest: Learn
    attack: Attack

    def __call__(self, assignment: Assignment, /) -> Learned:
        learned = self.honest(assignment)
        model = layout.load(assignment.model)
        # Without DP or secure aggregation, honest training returns the new weights. An attack needs their change.
        update = {name: weights.astype(np.float64) - model[name] for name, weights in learned.weights.items()}
        return Learned(difference=self.attack(model, update), metrics=learned.metrics)


def accuracy(data: Partition, attack_name: str, strategy: str, rounds: int | None = None) -> float:
    """Return the final model's test accuracy.

    Args:
        attack_name: the attack, a key of `ATTACKS`.
        strategy: the defence, a key of `STRATEGIES`.
        rounds: overrides the example's number of rounds.
    """
    settings = data.settings(epsilon=None, rounds=rounds).model_dump()
    defence = STRATEGIES[strategy]
    settings["strategy"] = defence["strategy"]
    settings["round"]["max_update_norm"] = defence.get("max_update_norm")
    attack = ATTACKS[attack_name]

    def choose_training(client: str, honest: Learn) -> Learn:
        if attack is None or client != BYZANTINE_CLIENT:
            return honest
        return PoisonedTraining(honest, attack)

    models = data.models(FederationSettings.model_validate(settings), choose_training)
    return round(data.accuracy_of(models[-1]), 4)


def measure(seeds: int) -> Iterator[dict[str, Any]]:
    """Yield a row for each attack and strategy: the accuracies by seed, and their mean."""
    with TemporaryDirectory() as folder:
        data_by_seed = [write_partition(EXAMPLE, seed, Path(folder) / str(seed)) for seed in range(seeds)]
        for attack in ATTACKS:
            for strategy in STRATEGIES:
                accuracies = [accuracy(data, attack, strategy) for data in data_by_seed]
                yield {
                    "lie": attack,
                    "strategy": strategy,
                    "mean": round(mean(accuracies), 4),
                    "accuracies": accuracies,
                }


@click.command()
@click.option("--seeds", default=1, show_default=True, help="The number of seeds.")
def main(seeds: int) -> None:
    """Print the model's accuracy under each attack and aggregation rule."""
    torch.set_num_threads(1)
    for row in measure(seeds):
        click.echo(f"{row['lie']}, {row['strategy']}: {row['mean']:.3f}")


if __name__ == "__main__":
    main()
