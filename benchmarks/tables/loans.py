"""What each of four lenders gains: `python -m benchmarks.loans --seeds 20 --json examples/lenders/gains.json`.

AUC and accuracy of examples/lenders, lender by lender, on two sets of loans that nobody trained on: those of all
lenders, and the lender's own. *Majority class* gives every loan the commoner outcome of those that the lender has.
*Alone* and *pooled* are trained to convergence without noise; *federated* is the example's own federation, with its
noise and without. The handlers and the training are those of production, the buckets are in memory. A seed fixes which
loans are held back, the initial weights and the batch order; the noise is drawn from the operating system and never the
same.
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
from fedbucket.learners.neural.assessment.baseline import train_to_convergence
from fedbucket.learners.neural.task import Task, load_task
from fedbucket.learners.neural.training import evaluate
from fedbucket.learners.neural.weights import load_into
from fedbucket.protocol.settings import Table, read_federation
from fedbucket.reports.runs.folder import FederationFolder, read_folder
from fedbucket.tables.rows.encoding import read_rows

EXAMPLE = Path(__file__).parents[2] / "examples" / "lenders" / "federation.toml"
HELD_BACK = 0.25  # of each lender's loans
WAYS = ("majority class", "alone", "federated, no noise", "federated, noise", "pooled")
KINDS = ("lender", "on", "of")
Row = dict[str, Any]


def measure(seed: int) -> Iterator[Row]:
    """Yield what every way to train reaches for every lender, on all lenders' loans and on its own."""
    lenders = read_folder(EXAMPLE)
    task = _task(lenders.settings.table)
    dealt = _dealt(lenders, np.random.default_rng(seed))
    trained = {lender: train for lender, (train, _) in dealt.items()}
    every = [held_back for _, held_back in dealt.values()]
    models = _federated(seed, trained) | {"pooled": _converged(lenders, task, list(trained.values()), seed)}
    for lender, (train, held_back) in dealt.items():
        models["alone"] = _converged(lenders, task, [train], seed)
        for on, test in {"all": every, "own": [held_back]}.items():
            reached = {way: evaluate(task, model, _dataset(test), "cpu") for way, model in models.items()}
            reached["majority class"] = {"auc": 0.5, "accuracy": _majority(train, test)}
            for metric in ("auc", "accuracy"):
                which = {"lender": lender, "on": on, "of": metric, "trained": len(train)}
                yield which | {way: reached[way][metric] for way in WAYS}


def _task(table: Table | None) -> Task:
    return load_task(Path(__file__).with_name("loans_task.py"), table)


def _dealt(lenders: FederationFolder, random: np.random.Generator) -> dict[str, tuple[Data, Data]]:
    """Return each lender's loans as the agreed table encodes them: those that it trains on, and those held back."""
    assert lenders.settings.table is not None
    found = {}
    for lender, own in lenders.clients.items():
        rows = read_rows(lenders.client_folder / own.data, lenders.settings.table)
        found[lender] = hold_out(Data(rows.inputs, rows.targets.astype(np.int64)), HELD_BACK, random)
    return found


def _federated(seed: int, trained: dict[str, Data]) -> dict[str, Module]:
    """Return the last model of the example's federation with its noise, and of the same without."""
    entries = [{"id": lender, "examples": len(train)} for lender, train in trained.items()]
    changes = {"train.seed": seed, "client": entries}
    models = {}
    with TemporaryDirectory() as folder:
        write_data(Path(folder), trained)
        data = {lender: f"{folder}/{lender}.npz" for lender in trained}
        for way, other in {"federated, noise": {}, "federated, no noise": {"privacy": {"mechanism": "none"}}}.items():
            settings = read_federation(EXAMPLE, changes | other)
            task = _task(settings.table)
            models[way] = task.model(0)
            load_into(models[way], run(settings, task, data)[-1])
    return models


def _converged(lenders: FederationFolder, task: Task, trained: list[Data], seed: int) -> Module:
    assert lenders.local.baseline_train is not None
    return train_to_convergence(task, [_dataset(trained)], lenders.local.baseline_train, seed, "cpu")


def _dataset(parts: list[Data]) -> TensorDataset:
    inputs, targets = zip(*((part.inputs, part.targets) for part in parts), strict=True)
    return TensorDataset(torch.from_numpy(np.concatenate(inputs)), torch.from_numpy(np.concatenate(targets)))


def _majority(trained: Data, test: list[Data]) -> float:
    """Return the accuracy of the commoner class of `trained`, said of every example of `test`."""
    targets = np.concatenate([part.targets for part in test])
    return float(np.mean(targets == np.bincount(trained.targets).argmax()))


def table(rows: list[Row], seeds: int) -> list[Row]:
    """Return the means over seeds, and what a lender gains by the federated model with noise."""
    kinds: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        kinds.setdefault(tuple(row[of] for of in KINDS), []).append(row)
    found = []
    for kind, of in kinds.items():
        assert len(of) == seeds
        means = {way: round(mean(row[way] for row in of), 4) for way in WAYS}
        gains = [row["federated, noise"] - row["alone"] for row in of]
        trained = {"trained": of[0]["trained"]}
        found.append(dict(zip(KINDS, kind, strict=True)) | trained | means | interval(mean(gains), stdev(gains), seeds))
    return found


def interval(gain: float, deviation: float, splits: int) -> dict[str, float]:
    """Return a mean gain over splits with its 95 % interval, for other loans of the same kinds.

    All splits are of the same loans, so that their own spread understates what other loans would change. Nadeau and
    Bengio (2003) therefore add the ratio of tested to trained rows to 1/n.
    """
    error = deviation * sqrt(1 / splits + HELD_BACK / (1 - HELD_BACK))
    half = float(stdtrit(splits - 1, 0.975)) * error
    return {"gain": round(gain, 4), "low": round(gain - half, 4), "high": round(gain + half, 4)}


@click.command()
@click.option("--seeds", default=20, show_default=True, help="How many, two at least: 0, 1, …")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(seeds: int, out: Path | None) -> None:
    """Measure, and print the means as JSON."""
    torch.set_num_threads(1)
    rows = [row for seed in range(seeds) for row in measure(seed)]
    privacy = read_federation(EXAMPLE).guarantee
    assert privacy is not None
    stated = {"epsilon": privacy.epsilon, "of": privacy.in_words}
    publish({"seeds": seeds, "privacy": stated, "rows": table(rows, seeds)}, out)


if __name__ == "__main__":
    main()
