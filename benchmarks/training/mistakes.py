"""Whether a site that prepared its data differently is warned, and no other study is. Prints JSON.

    python -m benchmarks.mistakes --job shifted-labels --job wardrobes

Each job runs in `fedbucket.simulate` with the defaults at ε = 4, or by FedAvg without noise. In four jobs, the last of
three sites makes a mistake. Any warning in another job is a false alarm. "cpu_share" is the CPU time of the sites'
comparisons over that of the remaining study, without baselines.
"""

import time
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import click
import pandas as pd
import torch
from torch import nn

import fedbucket
from benchmarks.printing import publish
from benchmarks.training import differing_jobs, small_jobs
from benchmarks.training.differing_sites import time_calls
from examples.demo import task as demo_task
from examples.demo.__main__ import partition_data
from fedbucket.networks.pytorch.preparation.model_comparison import ModelComparison

METHODS: dict[str, dict[str, Any]] = {"private": {}, "fedavg": {"epsilon": None, "local_epochs": 1}}
_SITES = ("north", "south", "west")
_LACKING_CLASS = 3


class Study(NamedTuple):
    """The arguments of `simulate`."""

    model: nn.Module
    data: dict[str, Any]
    loss: Any
    columns: list[str] | None = None
    rounds: int | None = None


def _divide_small_job(name: str) -> Study:
    job = small_jobs.JOBS[name]()
    inputs, targets = job.train
    parts = zip(inputs.chunk(len(_SITES)), targets.chunk(len(_SITES)), strict=True)
    return Study(job.build(), dict(zip(_SITES, parts, strict=True)), job.loss)


def _read_differing_job(name: str) -> Study:
    job = differing_jobs.JOBS[name]()
    return Study(small_jobs.build_mlp(*job.widths), job.train, job.loss)


def _demo() -> Study:
    sites, _ = partition_data(seed=0)
    data = {site: (rows.inputs, rows.targets) for site, rows in sites.items()}
    return Study(demo_task.model(), data, loss=None, rounds=40)


def _pixels_as_bytes() -> Study:
    study = _divide_small_job("digits")
    pixels, labels = study.data["west"]
    study.data["west"] = (255 * pixels, labels)
    return study._replace(model=small_jobs.build_mlp(64, 10, is_raw=True))


def _shifted_labels() -> Study:
    study = _divide_small_job("digits")
    pixels, labels = study.data["west"]
    is_kept = labels != _LACKING_CLASS
    _, own_numbers = labels[is_kept].unique(return_inverse=True)
    study.data["west"] = (pixels[is_kept], own_numbers)
    return study


def _reversed_outcome() -> Study:
    study = _divide_small_job("raw-churn")
    inputs, events = study.data["west"]
    study.data["west"] = (inputs, 1 - events)
    return study


def _reordered_columns() -> Study:
    study = _divide_small_job("raw-churn")
    columns = [f"column {number}" for number in range(study.data["west"][0].shape[1])]
    for site, (inputs, events) in study.data.items():
        frame = pd.DataFrame(inputs.numpy(), columns=columns)
        study.data[site] = (frame[columns[::-1]] if site == "west" else frame, events)
    return study._replace(columns=columns)


JOBS: dict[str, Callable[[], Study]] = {
    "pixels-as-bytes": _pixels_as_bytes,
    "shifted-labels": _shifted_labels,
    "reversed-outcome": _reversed_outcome,
    "reordered-columns": _reordered_columns,
    **{name: partial(_read_differing_job, name) for name in differing_jobs.JOBS},
    **{name: partial(_divide_small_job, name) for name in small_jobs.JOBS},
    "demo": _demo,
}


def measure(study: Study, method: str) -> dict[str, Any]:
    """Return one run's warnings about the sites' preparation, and the cost of the comparisons."""
    start = time.process_time()
    with (
        time_calls("run_if_due", ModelComparison) as seconds,
        warnings.catch_warnings(action="ignore", category=fedbucket.StudyWarning),
    ):
        run = fedbucket.simulate(**study._asdict(), **METHODS[method], baselines=False, quiet=True)
    other_seconds = time.process_time() - start - sum(seconds)
    sentences = []
    for notice in run.result.notices:
        if notice.code == "prepared-differently" or "selected by name" in notice.sentence:
            sentences.append(notice.sentence)
    return {"warnings": sentences, "cpu_share": sum(seconds) / other_seconds}


@click.command(help=__doc__)
@click.option("--job", "jobs", type=click.Choice(list(JOBS)), multiple=True, help="Repeatable.  [default: all]")
@click.option("--method", "methods", type=click.Choice(list(METHODS)), multiple=True, help="[default: both]")
@click.option("--seed", default=0, show_default=True, help="Fixes the initial weights, and not the noise.")
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(jobs: tuple[str, ...], methods: tuple[str, ...], seed: int, out: Path | None) -> None:
    results = {}
    for name in jobs or JOBS:
        torch.manual_seed(seed)
        study = JOBS[name]()
        results[name] = {method: measure(study, method) for method in methods or METHODS}
        click.echo(f"{name}: {results[name]}", err=True)
    publish(results, out)


if __name__ == "__main__":
    main()
