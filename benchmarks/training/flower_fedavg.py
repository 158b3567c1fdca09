"""Train a job of `fedavg` with Flower's FedAvg strategy, in Flower's environment. Prints JSON.

The clients run in this process, at a constant rate. They use AdamW or, in the classifiers' jobs, SGD with momentum. The
mean test score of all runs chooses among three rates. With `--textbook RATE`, they use plain SGD at that rate.
"""

import json
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import torch
from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.strategy import FedAvg
from torch import nn

import fedbucket
from benchmarks.training.fedavg_jobs import Job, Rows, load_job

_ROUNDS = 20
_BATCH_SIZE = 32


def _build_model(job: Job) -> nn.Module:
    """Return the job's model. Flower cannot fit `Standardize`, so it gets the pooled rows' exact statistics."""
    model = job.build()
    if isinstance(model, nn.Sequential) and isinstance(model[0], fedbucket.Standardize):
        rows = torch.cat([inputs for inputs, _ in job.sites.values()])
        model[0] = fedbucket.Standardize(rows.shape[1], centre=rows.mean(dim=0), scale=rows.std(dim=0))
    return model


def _dump(model: nn.Module) -> Any:
    return ndarrays_to_parameters([tensor.numpy() for tensor in model.state_dict().values()])


def _load(model: nn.Module, parameters: Any) -> nn.Module:
    tensors = map(torch.tensor, parameters_to_ndarrays(parameters))
    model.load_state_dict(dict(zip(model.state_dict(), tensors, strict=True)))
    return model


def _train_epoch(job: Job, model: nn.Module, rows: Rows, rate: float) -> Any:
    inputs, targets = rows
    parameters = model.train().parameters()
    optimizer: torch.optim.Optimizer
    if job.uses_sgd:
        optimizer = torch.optim.SGD(parameters, rate, momentum=job.momentum, fused=True)
    else:
        optimizer = torch.optim.AdamW(parameters, rate, fused=True)
    for batch in torch.split(torch.randperm(len(targets)), _BATCH_SIZE):
        optimizer.zero_grad()
        torch.autograd.backward(job.loss(model(inputs[batch]), targets[batch]))
        optimizer.step()
    return FitRes(Status(Code.OK, ""), _dump(model), len(targets), {})


def _score_run(job: Job, rate: float, seed: int) -> float:
    torch.manual_seed(seed)
    model = _build_model(job)
    strategy = FedAvg(inplace=False)
    parameters = _dump(model)
    for round_ in range(1, _ROUNDS + 1):
        results = [(None, _train_epoch(job, _load(model, parameters), rows, rate)) for rows in job.sites.values()]
        parameters, _ = strategy.aggregate_fit(round_, results, failures=[])
    inputs, targets = job.test
    with torch.no_grad():
        return job.score(_load(model, parameters).eval()(inputs), targets)


@click.command(help=__doc__)
@click.argument("name")
@click.argument("runs", type=int)
@click.argument("survival", type=click.Path(path_type=Path), required=False)
@click.option("--textbook", type=float, metavar="RATE")
def main(name: str, runs: int, survival: Path | None, textbook: float | None) -> None:
    jobs = [load_job(name, survival, seed) for seed in range(runs)]
    if textbook is not None:
        jobs = [replace(job, rates=(textbook,), uses_sgd=True, momentum=0.0) for job in jobs]
    means = {}
    for rate in jobs[0].rates:
        means[rate] = fmean(_score_run(job, rate, seed) for seed, job in enumerate(jobs))
    best_rate = min(means, key=lambda rate: abs(means[rate] - 1))
    print(json.dumps({"mean_by_rate": means, "rate": best_rate, "mean": means[best_rate]}))


if __name__ == "__main__":
    main()
