"""The accuracy of the studies in examples/: `python -m benchmarks.examples --seeds 3 --json OUT`.

Runs every example with and without privacy, once per seed, each as its own command, and prints means. A seed fixes the
split, the initial weights and the batch order; privacy noise is never seeded.
"""

import json
import os
import platform
import subprocess
import sys
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import click

from benchmarks.printing import publish

# Each run's title, and the example's module name followed by its options.
RUNS = {
    "digits, five of ten classes each, masked, ε = 2": ["digits", "--masked", "--epsilon", "2"],
    "digits, five of ten classes each": ["digits"],
    "digits, five of ten classes each, ε = 2": ["digits", "--epsilon", "2"],
    "digits, five of ten classes each, no noise": ["digits", "--no-privacy"],
    "digits, all classes evenly": ["digits", "--split", "even"],
    "digits, all classes evenly, no noise": ["digits", "--split", "even", "--no-privacy"],
    "digits, each class unevenly": ["digits", "--split", "dirichlet"],
    "digits, each class unevenly, no noise": ["digits", "--split", "dirichlet", "--no-privacy"],
    "breast cancer": ["breast_cancer"],
    "breast cancer, no noise": ["breast_cancer", "--no-privacy"],
    "CNN": ["cnn"],
    "CNN, no noise": ["cnn", "--no-privacy"],
}
# The fields of summary.json to average. "ratio" is the federated accuracy divided by the local-only ("alone") accuracy.
FIGURES = ("federated_accuracy", "alone_accuracy", "pooled_accuracy", "ratio", "seconds")


@click.command()
@click.option("--seeds", default=3, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(seeds: int, out: Path | None) -> None:
    """Run all examples, and print their mean scores as JSON."""
    rows = [_row(name, command, seeds) for name, command in RUNS.items()]
    conditions = {
        "python": platform.python_version(),
        "cores": os.cpu_count(),
        "seeds": list(range(seeds)),
        "delta": 1e-5,
        "unit": "one example, added or removed",
    }
    publish({"conditions": conditions, "rows": rows}, out)


def _row(name: str, command: list[str], seeds: int) -> dict[str, Any]:
    summaries = [_run(command, seed) for seed in range(seeds)]
    row: dict[str, Any] = {"name": name, "command": "python -m examples." + " ".join(command)}
    row["epsilon"] = summaries[0]["privacy"].get("epsilon")
    for figure in FIGURES:
        by_seed = [summary[figure] for summary in summaries]
        row[figure] = round(mean(by_seed), 4)
    row["by_seed"] = [summary["federated_accuracy"] for summary in summaries]
    if "auc" in summaries[0]["metrics"]["federated"]:
        for model in ("federated", "alone", "pooled"):
            aucs = _aucs(summaries, model)
            row[f"{model}_auc"] = round(mean(aucs), 4)
    click.echo(f"{name}: {row['federated_accuracy']:.3f}, ratio {row['ratio']:.2f}", err=True)
    return row


def _aucs(summaries: list[dict[str, Any]], model: str) -> list[float]:
    """Return a model's AUC for each seed. For "alone", return the AUC of every client's local-only model."""
    aucs = []
    for summary in summaries:
        metrics = summary["metrics"][model]
        if model == "alone":
            aucs += [client_metrics["auc"] for client_metrics in metrics.values()]
        else:
            aucs.append(metrics["auc"])
    return aucs


def _run(command: list[str], seed: int) -> dict[str, Any]:
    with TemporaryDirectory() as folder:
        example, *options = command
        arguments = [sys.executable, "-m", f"examples.{example}", *options, "--seed", str(seed), "--out", folder]
        subprocess.run(arguments, check=True, capture_output=True)
        summary: dict[str, Any] = json.loads((Path(folder) / "summary.json").read_text(encoding="utf-8"))
        return summary


if __name__ == "__main__":
    main()
