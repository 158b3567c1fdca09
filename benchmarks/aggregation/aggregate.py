"""The speed of aggregation, compared with Flower and NVFlare on the same updates.

    python -m benchmarks.aggregate --clients 10 --parameters 25000000 --json OUT
    python -m benchmarks.aggregate --clients 100 --parameters 1000000 --rule median

The measured time covers everything from the serialised updates to the serialised global model, and is the median over
--runs runs. Every run is a new process, and the aggregators ("contenders") take turns, so that other load on the
machine affects all alike. fedbucket runs with one thread and with two. Each contender's result is first compared with
fedbucket's, element by element. Flower and NVFlare (the "peers") are installed under --cache on first use. The robust
rules are compared only with Flower's, because NVFlare has none.

`peak_mib` is the growth of the process's resident memory during aggregation. It excludes the received bytes.
"""

import json
import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from importlib.metadata import version
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np

from benchmarks.environments import FLOWER, NVFLARE, flower_python, nvflare_python
from benchmarks.printing import publish

RULES = ("mean", "median", "trimmed-mean", "multi-krum")
TOLERANCE = 1e-5  # the largest accepted difference between two results; the peers sum up to 100 updates in float32


@dataclass(frozen=True)
class Contender:
    """An aggregator, and the interpreter of the environment in which it is installed."""

    name: str
    python: Path
    threads: int = 1

    @property
    def label(self) -> str:
        if self.threads > 1:
            return f"{self.name}, {self.threads} threads"
        return self.name


def contenders(rule: str, cache: Path) -> list[Contender]:
    """Return the contenders that implement a rule. The first is fedbucket with one thread."""
    this_python = Path(sys.executable)
    flower = flower_python(cache)
    entrants = [Contender("fedbucket", this_python), Contender("fedbucket", this_python, threads=2)]
    entrants += [Contender("Flower aggregate", flower), Contender("Flower aggregate_arrayrecords", flower)]
    if rule == "mean":
        nvflare = nvflare_python(cache)
        entrants.append(Contender("NVFlare in-time accumulation", nvflare))
        entrants.append(Contender("NVFlare in-time accumulation, one message", nvflare))
    return entrants


@dataclass(frozen=True)
class Task:
    """The size of the updates to aggregate, and the rule."""

    clients: int
    parameters: int
    tensors: int
    rule: str


def run(contender: Contender, task: Task, result: Path | None = None) -> dict[str, float]:
    """Return the time and memory of one run. If `result` is given, the global model is saved there."""
    command = [str(contender.python), "-W", "ignore", "-m", "benchmarks.aggregation.aggregators", contender.name]
    command += [f"--{name}={value}" for name, value in asdict(task).items()]
    command += ["--threads", str(contender.threads)]
    if result:
        command += ["--result", str(result)]
    root = Path(__file__).parents[2]
    environment = dict(os.environ)
    if contender.name == "fedbucket":
        environment["OPENBLAS_NUM_THREADS"] = "1"  # the peers may use any number of BLAS threads
    process = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True)
    if process.returncode:
        raise RuntimeError(f"{contender.label}: {process.stderr[-2000:]}")
    figures: dict[str, float] = json.loads(process.stdout.splitlines()[-1])
    return figures


def check(entrants: list[Contender], task: Task) -> Iterator[str]:
    """Run each contender once, and describe its result's distance from fedbucket's. Raise if that exceeds TOLERANCE."""
    with TemporaryDirectory() as folder:
        reference = None
        for contender in entrants:
            path = Path(folder) / "result.npy"
            run(contender, task, path)
            values = np.load(path)
            if reference is None:
                reference = values
            difference = float(np.max(np.abs(values - reference)))
            if not difference <= TOLERANCE:  # also true for NaN
                raise RuntimeError(
                    f"{contender.label}: differs from fedbucket's result by {difference}, expected at most {TOLERANCE}"
                )
            yield f"{contender.label}: differs from fedbucket's result by at most {difference:.1e}"


def measure(entrants: list[Contender], task: Task, runs: int) -> list[dict[str, Any]]:
    """Run the contenders in turn, `runs` times, and return a row with each contender's medians."""
    by_contender: dict[Contender, list[dict[str, float]]] = {contender: [] for contender in entrants}
    for _ in range(runs):
        for contender in entrants:
            by_contender[contender].append(run(contender, task))

    rows: list[dict[str, Any]] = []
    for contender, samples in by_contender.items():
        medians = {}
        for figure in samples[0]:
            medians[figure] = median(sample[figure] for sample in samples)
        fedbucket_figures = rows[0] if rows else medians  # the first contender is fedbucket
        row = {
            "name": contender.name,
            "threads": contender.threads,
            "seconds": round(medians["seconds"], 4),
            "cpu_seconds": round(medians["cpu_seconds"], 4),
            "peak_mib": round(medians["peak_mib"], 1),
            "ratio_to_fedbucket": round(medians["seconds"] / fedbucket_figures["seconds"], 2),
            "cpu_ratio_to_fedbucket": round(medians["cpu_seconds"] / fedbucket_figures["cpu_seconds"], 2),
            "all_seconds": [round(sample["seconds"], 4) for sample in samples],
        }
        rows.append(row)
    return rows


def conditions(task: Task, runs: int) -> dict[str, Any]:
    """Return the task, the machine and the versions."""
    return asdict(task) | {
        "dtype": "float32",
        "runs": runs,
        "load_before": round(os.getloadavg()[0], 2),
        "machine": platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        "numpy": version("numpy"),
        "flower": FLOWER[0],  # the pinned requirement, as "flwr==VERSION"
        "nvflare": NVFLARE[0],
    }


@click.command()
@click.option("--clients", default=10, show_default=True)
@click.option("--parameters", default=25_000_000, show_default=True)
@click.option("--tensors", default=160, show_default=True, help="The model's number of tensors; ResNet-50 has 161.")
@click.option("--rule", type=click.Choice(RULES), default="mean", show_default=True)
@click.option("--runs", default=5, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
@click.option("--cache", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True)
def main(clients: int, parameters: int, tensors: int, rule: str, runs: int, out: Path | None, cache: Path) -> None:
    """Measure each aggregator's time and memory, and print the results."""
    task = Task(clients, parameters, tensors, rule)
    initial_conditions = conditions(task, runs)
    entrants = contenders(rule, cache)
    for line in check(entrants, task):
        click.echo(line, err=True)
    publish({"conditions": initial_conditions, "rows": measure(entrants, task, runs)}, out)


if __name__ == "__main__":
    main()
