"""The quality of private training with default settings, and how often its warnings are right. Prints JSON.

    python -m benchmarks.self_tuning --job wages --study default --study fixed

Each study has the settings of `new_from_model`, and its sites train through `fedbucket.connect`, with real ledgers,
noise and secure aggregation. The rivals have no privacy: one of three sites alone, and all rows pooled.
"""

import copy
import math
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import click
import torch
from torch import nn

import fedbucket
from benchmarks.printing import publish
from benchmarks.training.sampled_rounds import start_study
from benchmarks.training.small_jobs import JOBS, Job, Rows, Score
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.networks.pytorch.standardize import find_standardize
from fedbucket.networks.tasks.fit_warnings import list_fit_warnings
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists, open_store

_FIRST_SEED = 3
_MICRO_BATCH = 1024  # it changes only the speed
_RIVAL_SHARES = {"alone": 1 / 3, "pooled": 1.0}
_RIVAL_RATES = (0.003, 0.01, 0.03)
_RIVAL_STEPS = 2400  # for all rows
_RIVAL_BATCH = 64
_STEPS_PER_VALIDATION = 20


@dataclass(frozen=True)
class Design:
    """A study's sites, as their relative sizes, and its options for `new_from_model`.

    Attributes:
        is_sorted: whether the sites differ as much as possible, because the rows are divided in order of their targets.
    """

    sizes: tuple[int, ...] = (1, 1, 1)
    is_sorted: bool = False
    options: Mapping[str, Any] = field(default_factory=dict)


DESIGNS = {
    "default": Design(),
    "fixed": Design(options={"clip_norm": 1.0}),
    "uneven": Design(sizes=(16, 3, 1), is_sorted=True),
    "ten-sites": Design(sizes=(1,) * 10),
    "20-rounds": Design(options={"rounds": 20}),
    "epsilon-1": Design(options={"epsilon": 1.0}),
}


def divide_rows(rows: Rows, design: Design) -> dict[str, Rows]:
    """Return each site's rows."""
    inputs, targets = rows
    order = torch.arange(len(targets))
    if design.is_sorted:
        order = targets.reshape(len(targets), -1).float().mean(dim=1).argsort()
    ends = torch.tensor(design.sizes).cumsum(0) * len(targets) // sum(design.sizes)
    parts = order.tensor_split(ends[:-1])
    return {f"site-{number}": (inputs[part], targets[part]) for number, part in enumerate(parts)}


def federate(job: Job, design: Design, seed: int, folder: Path) -> tuple[Score, list[str]]:
    """Run one study, and return its final model's score and the codes of its warnings about the fit."""

    def build() -> nn.Module:
        torch.rand(seed)  # fedbucket seeds the generator, so skip some draws to give each run other initial weights
        return job.build()

    sites = divide_rows(job.train, design)
    sizes = {site: len(targets) for site, (_, targets) in sites.items()}
    file = fedbucket.new_from_model(folder / "study", build, sizes, loss=job.loss, **design.options)
    for client_file in file.parent.glob("clients/*.toml"):
        client_file.write_text(f"micro_batch = {_MICRO_BATCH}\n{client_file.read_text()}")
    bucket = (folder / "bucket").as_uri()
    clients = start_study(file, bucket)
    parent = parent_rounds.Parent(open_store(bucket), open_store, time_limit=0)

    while not exists(parent.store, str(keys.Finished("study"))):
        for client in clients:
            with suppress(TimeoutError, StopIteration):  # no round waits for this site
                next(client.rounds(timeout=0)).train(build, sites[client.id], job.loss)
        parent_rounds.sweep(parent, uuid.uuid4().hex)
    final = clients[0].final_model()
    notices = list_fit_warnings(parent.store, clients[0].settings, final.number)
    return job.evaluate(final.load_into(build)), [notice.code for notice in notices]


def train_rival(job: Job, share: float, seed: int) -> Score:
    """Train on a share of the rows with Adam. A fifth of those rows chooses the rate and when to stop."""
    inputs, targets = job.train
    row_count = int(share * len(targets))
    fitted_count = int(0.8 * row_count)
    held_out = slice(fitted_count, row_count)
    best_loss = math.inf
    best_model = job.build()
    for rate in _RIVAL_RATES:
        torch.manual_seed(seed)
        model = job.build()
        layer = find_standardize(model)
        if layer is not None:
            deviations = inputs[:fitted_count].std(dim=0)
            layer.centre.copy_(inputs[:fitted_count].mean(dim=0))
            layer.scale.copy_(torch.where(deviations > 0, deviations, 1.0))
        optimizer = torch.optim.Adam(model.parameters(), rate)
        for step in range(1, round(share * _RIVAL_STEPS) + 1):
            batch = torch.randint(fitted_count, (_RIVAL_BATCH,))
            optimizer.zero_grad()
            torch.autograd.backward(job.loss(model(inputs[batch]), targets[batch]))
            optimizer.step()
            if step % _STEPS_PER_VALIDATION == 0:
                loss = job.loss(model(inputs[held_out]), targets[held_out]).item()
                if loss < best_loss:
                    best_loss = loss
                    best_model = copy.deepcopy(model)
    return job.evaluate(best_model)


def measure(job: Job, study: str, runs: int) -> dict[str, Any]:
    """Return the mean figures of a design or a rival, and those of each run."""
    results: list[dict[str, Any]] = []
    for seed in range(_FIRST_SEED, _FIRST_SEED + runs):
        warnings: list[str] = []
        if study in _RIVAL_SHARES:
            score = train_rival(job, _RIVAL_SHARES[study], seed)
        else:
            with TemporaryDirectory() as folder:
                score, warnings = federate(job, DESIGNS[study], seed, Path(folder))
        results.append({"score": score.value, "ratio": score.ratio, "log_loss": score.log_loss, "warnings": warnings})
    ratios = [result["ratio"] for result in results if result["ratio"] is not None]
    mean_score = mean(result["score"] for result in results)
    return {"score": mean_score, "ratio": mean(ratios) if ratios else None, "runs": results}


def count_warnings(runs: list[dict[str, Any]]) -> dict[str, int]:
    """Count the runs, those that predict under half or over twice the observed total, and the warned ones of each."""
    far_off = [run for run in runs if run["ratio"] is not None and not 0.5 <= run["ratio"] <= 2]
    return {
        "runs": len(runs),
        "warned": sum(bool(run["warnings"]) for run in runs),
        "far_off": len(far_off),
        "far_off_and_warned": sum(bool(run["warnings"]) for run in far_off),
    }


@click.command(help=__doc__)
@click.option("--job", "jobs", type=click.Choice(list(JOBS)), multiple=True, help="Repeatable.  [default: all]")
@click.option("--study", "studies", type=click.Choice([*DESIGNS, *_RIVAL_SHARES]), multiple=True, help="Repeatable.")
@click.option("--runs", default=3, show_default=True)
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(jobs: tuple[str, ...], studies: tuple[str, ...], runs: int, out: Path | None) -> None:
    loaded_jobs = {name: JOBS[name]() for name in jobs or JOBS}
    figures = {}
    for study in studies or (*DESIGNS, *_RIVAL_SHARES):
        by_job = {name: measure(job, study, runs) for name, job in loaded_jobs.items()}
        all_runs = [run for result in by_job.values() for run in result["runs"]]
        figures[study] = {"jobs": by_job, "warnings": count_warnings(all_runs)}
    publish(figures, out)


if __name__ == "__main__":
    main()
