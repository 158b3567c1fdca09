"""What secure aggregation gains in accuracy, and what it costs beside Flower's.

    python -m benchmarks.secure_aggregation --quick --json OUT

Accuracy: under each client's own noise, under shared noise, and without any. Handwritten digits of examples/digits (ten
clients) and examples/breast_cancer (five), unit one example (add-or-remove), δ = 1e-5. Masked: all take part, the
quorum is one less, and one client may collude. Everything runs in one process with buckets in memory, through the
production handlers. A seed fixes split, initial weights and batch order; noise and masks are never seeded.

Cost: `benchmarks.masking` says what is measured.
"""

import os
import platform
import statistics
import tempfile
import time
from collections import defaultdict
from importlib.metadata import version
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
from examples.in_memory import Dealt, Example, deal
from fedbucket.client.masking.private_key import public_line
from fedbucket.protocol.settings import FederationSettings, validate

EXAMPLES = {
    "digits": Example(Path(str(digits.__file__)).parent, digits.dealt),
    "breast cancer": Example(Path(str(breast_cancer.__file__)).parent, breast_cancer.dealt),
}
_EPSILONS = (0.5, 1.0, 2.0, 4.0)
_TASKS = ((10, 0, 10**6), (10, 2, 10**6), (100, 0, 10**6), (100, 10, 10**6))  # clients, dropped ones, parameters

Accuracies = dict[tuple[str, float, str], list[float]]
"""By data, ε and whose noise it is, one for each seed."""


@click.command()
@click.option("--quick", is_flag=True, help="ε = 1 alone, with five seeds; ten clients in the costs.")
@click.option("--seeds", type=click.IntRange(min=1), help="In place of ten, or of five with --quick.")
@click.option("--cache", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Where the figures go; printed if left out.")
def main(quick: bool, seeds: int | None, cache: Path, out: Path | None) -> None:
    """Measure, and write the figures as JSON."""
    torch.set_num_threads(1)
    seeds = seeds or (5 if quick else 10)
    cost = cost_rows([Task(*counts) for counts in (_TASKS[:2] if quick else _TASKS)], cache)
    rows = accuracy_rows((1.0,) if quick else _EPSILONS, seeds)
    found = {"rows": rows, "cost": cost, "conditions": _conditions(seeds)}
    publish(found, out)


def accuracy_rows(epsilons: tuple[float, ...], seeds: int) -> list[dict[str, Any]]:
    """Return a row for each data set and ε, with means over the seeds."""
    found: Accuracies = defaultdict(list)
    for seed in range(seeds):
        for data, example in EXAMPLES.items():
            began = time.monotonic()
            with tempfile.TemporaryDirectory() as folder:
                _measure(data, deal(example, seed, Path(folder)), epsilons, found)
            click.echo(f"{data}, seed {seed}: {time.monotonic() - began:.0f} s", err=True)
    ways = ("local", "masked", "none")
    return [
        {"data": data, "epsilon": epsilon}
        | {way: round(statistics.fmean(found[data, epsilon, way]), 4) for way in ways}
        | {"by_seed": {way: [round(value, 4) for value in found[data, epsilon, way]] for way in ways}}
        for data in EXAMPLES
        for epsilon in epsilons
    ]


def _measure(data: str, dealt: Dealt, epsilons: tuple[float, ...], found: Accuracies) -> None:
    """Add the accuracies of one seed to `found`."""
    without = dealt.federated(dealt.settings(None))
    for epsilon in epsilons:
        found[data, epsilon, "none"].append(without)
        found[data, epsilon, "local"].append(dealt.federated(dealt.settings(epsilon)))
        found[data, epsilon, "masked"].append(_masked(dealt, epsilon))
        local, masked = (found[data, epsilon, way][-1] for way in ("local", "masked"))
        said = f"local noise {local:.3f}, masked {masked:.3f}, none {without:.3f}"
        click.echo(f"{data}, ε = {epsilon:g} (unit: one example, add-or-remove; δ = 1e-5): {said}", err=True)


def _masked(dealt: Dealt, epsilon: float) -> float:
    plain = dealt.settings(epsilon)
    secrets = {client: X25519PrivateKey.generate() for client in plain.roster}
    content = plain.model_dump(mode="json")
    for entry in content["client"]:
        entry["key"] = public_line(secrets[entry["id"]])
    content["round"]["quorum"] = len(secrets) - 1
    settings = validate(FederationSettings, content | {"secure_aggregation": {"colluding": 1}}, "masked")
    return dealt.accuracy_of(dealt.models(settings, secrets=secrets)[-1])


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
        "flower": FLOWER[0],
        "cost": "processor seconds, one thread, float32",
    }


if __name__ == "__main__":
    main()
