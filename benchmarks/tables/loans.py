"""How much each of four lenders gains from federated training.

    python -m benchmarks.tables.loans --seeds 20 --json examples/lenders/gains.json

Measures AUC and accuracy for each lender of examples/lenders, on two test sets: the held-out loans of all lenders, and
the lender's own held-out loans.

- "Majority class" predicts the lender's more frequent outcome for every loan.
- "Alone" (local-only) and "pooled" are trained to convergence without noise.
- "Federated" is the example's federation, with and without noise. It uses the production code, with buckets in memory.

A seed fixes the held-out loans, the initial weights and the batch order. The noise is never seeded.
"""

from collections.abc import Iterator
from math import sqrt
from pathlib import Path
from statistics import mean, stdev
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import torch
from scipy.special import stdtrit
from torch.nn import Module
from torch.utils.data import TensorDataset

from benchmarks.printing import publish
from examples.in_memory import run
from examples.prepare import Data, hold_out, write_data
from fedbucket.comparisons.baselines.networks.convergence import train_to_convergence
from fedbucket.networks.pytorch.metrics.evaluation import evaluate
from fedbucket.networks.pytorch.model_weights.weights import load_into
from fedbucket.networks.pytorch.user_task.task import Task, load_task
from fedbucket.protocol.settings import Table, read_federation
from fedbucket.reports.runs.folder import FederationFolder, read_folder
from fedbucket.tables.rows.encoding import read_rows

EXAMPLE = Path(__file__).parents[2] / "examples" / "lenders" / "federation.toml"
TEST_SHARE = 0.25  # of each lender's loans
METHODS = ("majority class", "alone", "federated, no noise", "federated, noise", "pooled")  # the training methods
GROUP_FIELDS = ("lender", "on", "of")  # the lender, the test set and the metric
Row = dict[str, Any]


def measure(seed: int) -> Iterator[Row]:
    """Yield each training method's scores for every lender, on both test sets."""
    lenders = read_folder(EXAMPLE)
    task = _load_task(lenders.settings.table)
    splits = _split_loans(lenders, np.random.default_rng(seed))
    training_sets = {lender: train for lender, (train, _) in splits.items()}
    all_test_sets = [held_out for _, held_out in splits.values()]
    models = _train_federated(seed, training_sets)
    models["pooled"] = _train_baseline(lenders, task, list(training_sets.values()), seed)
    for lender, (train, held_out) in splits.items():
        models["alone"] = _train_baseline(lenders, task, [train], seed)
        for test_name, test in {"all": all_test_sets, "own": [held_out]}.items():
            scores = {method: evaluate(task, model, _dataset(test), "cpu") for method, model in models.items()}
            scores["majority class"] = {"auc": 0.5, "accuracy": _majority_accuracy(train, test)}
            for metric in ("auc", "accuracy"):
                labels = {"lender": lender, "on": test_name, "of": metric, "trained": len(train)}
                yield labels | {method: scores[method][metric] for method in METHODS}


def _load_task(table: Table | None) -> Task:
    return load_task(Path(__file__).with_name("loans_task.py"), table)


def _split_loans(lenders: FederationFolder, random: np.random.Generator) -> dict[str, tuple[Data, Data]]:
    """Return each lender's encoded loans, divided into a training set and a test set."""
    assert lenders.settings.table is not None
    splits = {}
    for lender, client in lenders.clients.items():
        rows = read_rows(lenders.client_folder / client.data, lenders.settings.table)
        splits[lender] = hold_out(Data(rows.inputs, rows.targets.astype(np.int64)), TEST_SHARE, random)
    return splits


def _train_federated(seed: int, training_sets: dict[str, Data]) -> dict[str, Module]:
    """Run the example's federation with and without noise, and return both final models."""
    entries = [{"id": lender, "examples": len(train)} for lender, train in training_sets.items()]
    changes = {"train.seed": seed, "client": entries}
    models = {}
    with TemporaryDirectory() as folder:
        write_data(Path(folder), training_sets)
        data = {lender: f"{folder}/{lender}.npz" for lender in training_sets}
        variants = {"federated, noise": changes, "federated, no noise": changes | {"privacy": {"mechanism": "none"}}}
        for method, variant in variants.items():
            settings = read_federation(EXAMPLE, variant)
            task = _load_task(settings.table)
            models[method] = task.model(seed=0)  # its weights are replaced below
            final_weights = run(settings, task, data)[-1]
            load_into(models[method], final_weights)
    return models


def _train_baseline(lenders: FederationFolder, task: Task, training_sets: list[Data], seed: int) -> Module:
    assert lenders.local.baseline_train is not None
    return train_to_convergence(task, [_dataset(training_sets)], lenders.local.baseline_train, seed, "cpu")


def _dataset(parts: list[Data]) -> TensorDataset:
    inputs = np.concatenate([part.inputs for part in parts])
    targets = np.concatenate([part.targets for part in parts])
    return TensorDataset(torch.from_numpy(inputs), torch.from_numpy(targets))


def _majority_accuracy(training_set: Data, test: list[Data]) -> float:
    """Return the accuracy on `test` of always predicting the training set's most frequent class."""
    targets = np.concatenate([part.targets for part in test])
    return float(np.mean(targets == np.bincount(training_set.targets).argmax()))


def table(rows: list[Row], seeds: int) -> list[Row]:
    """Return the means over seeds, and the private federated model's gain over each lender's local-only model."""
    groups: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        key = tuple(row[field] for field in GROUP_FIELDS)
        groups.setdefault(key, []).append(row)

    lines = []
    for runs in groups.values():
        assert len(runs) == seeds
        labels = {field: runs[0][field] for field in (*GROUP_FIELDS, "trained")}
        means = {}
        for method in METHODS:
            scores = [run[method] for run in runs]
            means[method] = round(mean(scores), 4)
        gains = [run["federated, noise"] - run["alone"] for run in runs]
        gain_with_interval = interval(mean(gains), stdev(gains), seeds)
        lines.append(labels | means | gain_with_interval)
    return lines


def interval(gain: float, deviation: float, splits: int) -> dict[str, float]:
    """Return the mean gain with a 95 % interval for new loans.

    `gain` and `deviation` are the mean and the standard deviation of the gains in `splits` random train/test splits.

    All splits use the same loans, so their spread understates the variation between samples of loans. Nadeau and
    Bengio (2003) therefore multiply the variance by 1 / splits + test rows / training rows, instead of 1 / splits.
    """
    test_to_training_ratio = TEST_SHARE / (1 - TEST_SHARE)
    error = deviation * sqrt(1 / splits + test_to_training_ratio)
    t_quantile = float(stdtrit(splits - 1, 0.975))
    half_width = t_quantile * error
    return {"gain": round(gain, 4), "low": round(gain - half_width, 4), "high": round(gain + half_width, 4)}


@click.command()
@click.option("--seeds", default=20, show_default=True, help="The number of seeds, at least 2.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(seeds: int, out: Path | None) -> None:
    """Measure, and print the means as JSON."""
    torch.set_num_threads(1)
    rows: list[Row] = []
    for seed in range(seeds):
        rows.extend(measure(seed))
    privacy = read_federation(EXAMPLE).guarantee
    assert privacy is not None
    guarantee = {"epsilon": privacy.epsilon, "of": privacy.in_words}
    publish({"seeds": seeds, "privacy": guarantee, "rows": table(rows, seeds)}, out)


if __name__ == "__main__":
    main()
