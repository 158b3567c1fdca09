"""The accuracy that secure aggregation gains, and its CPU time compared with Flower's SecAgg+.

    python -m benchmarks.secure_aggregation --quick --json OUT

Accuracy is measured on examples/digits (ten clients) and examples/breast_cancer (five clients), with example-level
privacy (add-or-remove, δ = 1e-5). There are three kinds of noise:

- "local": each client adds the full noise.
- "masked": with secure aggregation, each client adds only a share of the noise. All clients take part, but the shares
  are large enough for one client to drop out and for one to collude.
- "none": there is no noise.

The production handlers run in one process, with buckets in memory. A seed fixes the split, the initial weights and the
batch order. Noise and masks are never seeded.

`masking.py` describes how the CPU time is measured.
"""

import os
import platform
import statistics
import tempfile
import time
from collections import defaultdict
from importlib.metadata import version
from itertools import product
from pathlib import Path
from typing import Any

import click
import torch
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

import examples.breast_cancer.__main__ as breast_cancer
import examples.digits.__main__ as digits
from benchmarks.environments import FLOWER
from benchmarks.printing import publish
from benchmarks.secure.masking import Task, cost_rows
from examples.in_memory import Example, Partition, write_partition
from fedbucket.client.masking.private_key import public_line
from fedbucket.protocol.settings import FederationSettings, validate

EXAMPLES = {
    "digits": Example(Path(str(digits.__file__)).parent, digits.partition_data),
    "breast cancer": Example(Path(str(breast_cancer.__file__)).parent, breast_cancer.partition_data),
}
_EPSILONS = (0.5, 1.0, 2.0, 4.0)
_TASKS = [
    Task(clients=10, dropped=0, parameters=10**6),
    Task(clients=10, dropped=2, parameters=10**6),
    Task(clients=100, dropped=0, parameters=10**6),
    Task(clients=100, dropped=10, parameters=10**6),
]

Accuracies = dict[tuple[str, float, str], list[float]]
"""One accuracy per seed, by data set, ε and kind of noise ("local", "masked" or "none")."""


@click.command()
@click.option("--quick", is_flag=True, help="Measure accuracy only at ε = 1, and CPU time only for ten sites.")
@click.option("--seeds", type=click.IntRange(min=1), help="The number of seeds. The default is 10, or 5 with --quick.")
@click.option("--cache", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the figures there.")
def main(quick: bool, seeds: int | None, cache: Path, out: Path | None) -> None:
    """Measure, and write the figures as JSON."""
    torch.set_num_threads(1)
    if seeds is None:
        seeds = 5 if quick else 10
    tasks = _TASKS
    if quick:
        tasks = [task for task in _TASKS if task.clients == 10]
    epsilons = (1.0,) if quick else _EPSILONS
    cost = cost_rows(tasks, cache)
    rows = accuracy_rows(epsilons, seeds)
    publish({"rows": rows, "cost": cost, "conditions": _conditions(seeds)}, out)


def accuracy_rows(epsilons: tuple[float, ...], seeds: int) -> list[dict[str, Any]]:
    """Return a row for each data set and ε, with means over the seeds."""
    accuracies: Accuracies = defaultdict(list)
    for seed in range(seeds):
        for data, example in EXAMPLES.items():
            start = time.monotonic()
            with tempfile.TemporaryDirectory() as folder:
                _measure(data, write_partition(example, seed, Path(folder)), epsilons, accuracies)
            click.echo(f"{data}, seed {seed}: {time.monotonic() - start:.0f} s", err=True)

    rows = []
    for data, epsilon in product(EXAMPLES, epsilons):
        means = {}
        by_seed = {}
        for noise in ("local", "masked", "none"):
            values = accuracies[data, epsilon, noise]
            means[noise] = round(statistics.fmean(values), 4)
            by_seed[noise] = [round(value, 4) for value in values]
        rows.append({"data": data, "epsilon": epsilon, **means, "by_seed": by_seed})
    return rows


def _measure(data: str, partition: Partition, epsilons: tuple[float, ...], accuracies: Accuracies) -> None:
    """Append the results of one seed to `accuracies`.

    Args:
        data: the data set's name.
        partition: the data set, divided among the clients. Its `federated` runs a study and returns the test accuracy.
    """
    noiseless = partition.federated(partition.settings(epsilon=None))
    for epsilon in epsilons:
        local = partition.federated(partition.settings(epsilon))
        masked = _measure_masked_accuracy(partition, epsilon)
        accuracies[data, epsilon, "none"].append(noiseless)
        accuracies[data, epsilon, "local"].append(local)
        accuracies[data, epsilon, "masked"].append(masked)
        scores = f"local noise {local:.3f}, masked {masked:.3f}, none {noiseless:.3f}"
        click.echo(f"{data}, ε = {epsilon:g} (unit: one example, add-or-remove; δ = 1e-5): {scores}", err=True)


def _measure_masked_accuracy(partition: Partition, epsilon: float) -> float:
    unmasked_settings = partition.settings(epsilon)
    private_keys = {client: X25519PrivateKey.generate() for client in unmasked_settings.roster}
    content = unmasked_settings.model_dump(mode="json")
    for entry in content["client"]:
        entry["key"] = public_line(private_keys[entry["id"]])
    content["round"]["quorum"] = len(private_keys) - 1
    settings = validate(FederationSettings, content | {"secure_aggregation": {"colluding": 1}}, "masked")
    return partition.accuracy_of(partition.models(settings, secrets=private_keys)[-1])


def _conditions(seeds: int) -> dict[str, Any]:
    return {
        "seeds": seeds,
        "delta": 1e-5,
        "unit": "example",
        "adjacency": "add-or-remove",
        "absent": 0,
        "quorum": "all but one",
        "colluding": 1,
        "machine": platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        "torch": version("torch"),
        "flower": FLOWER[0],  # the pinned requirement, "flwr==VERSION"
        "cost": "processor seconds, one thread, float32",
    }


if __name__ == "__main__":
    main()
