"""Wall-clock times on a GPU, beside Opacus and plain PyTorch. Needs opacus, torchvision, transformers and peft.

    python -m benchmarks.gpu_speed sum|round|epoch [JOB…] [--device cuda] [--examples N]

`sum` clips and adds the gradients of all examples, which are on the device, without noise. Opacus gets the faster of
its two modes, and the best of three physical batches. `round` is a site's whole warm `round.train` in a private study
of three sites, with noise, secure aggregation and the upload to a local folder. `epoch` is the training within a round
of FedAvg, beside a plain loop with AdamW. Both have batches of 32, and examples in main memory.

All use PyTorch's default precision. Each job prints one line of JSON with medians in seconds.
"""

import copy
import gc
import json
import logging
import math
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import click
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import fedbucket
from benchmarks.privacy.gpu_jobs import CLASSES, JOBS
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.noise import system_uniforms
from fedbucket.client.privacy.secret_slots import draw_round_slots
from fedbucket.networks.pytorch.local_epochs import fedavg_update
from fedbucket.networks.pytorch.local_epochs.gradient_descent import fit
from fedbucket.networks.pytorch.per_example.row_sums import bind_rows
from fedbucket.protocol import keys
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.stores import ANY_SIZE, open_store
from fedbucket.ui.cli import main as command_line

Figures = dict[str, float | str]

_STUDY = "timed"
_BATCH_SIZE = 32
_SECONDS_PER_MEDIAN = 0.5  # a short call is repeated for about this long
_MIN_REPEATS = 3
_WARM_ROUNDS = 2


class _Measured(BaseException):
    """Ends a round once its epoch has been measured."""


def time_once(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    if torch.cuda.is_available():
        torch.cuda.synchronize()
    return time.perf_counter() - started


def time_warm(work: Callable[[], object]) -> float:
    """Return the median time of the calls after the first."""
    time_once(work)
    seconds: list[float] = []
    while len(seconds) < _MIN_REPEATS or sum(seconds) < _SECONDS_PER_MEDIAN:
        seconds.append(time_once(work))
    return statistics.median(seconds)


def free_memory() -> None:
    gc.collect()
    torch.cuda.empty_cache()


def time_opacus(model: nn.Module, x: Tensor, y: Tensor, mode: str, batch_size: int) -> float:
    """Return the time of Opacus's clipped sum. Its noise and its optimizer's step are left out."""
    from opacus import PrivacyEngine
    from opacus.validators import ModuleValidator

    model = ModuleValidator.fix(model).to(x.device).train()
    private_model, optimizer, *ghost_loss, _ = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD([weight for weight in model.parameters() if weight.requires_grad]),
        data_loader=torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, y), batch_size=len(x)),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        poisson_sampling=False,
        grad_sample_mode=mode,
        criterion=nn.CrossEntropyLoss(),
    )
    loss: Any = ghost_loss[0] if ghost_loss else cross_entropy

    def add_clipped() -> None:
        for inputs, targets in zip(torch.split(x, batch_size), torch.split(y, batch_size), strict=True):
            optimizer.signal_skip_step()
            loss(private_model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()

    return time_warm(add_clipped)


def measure_sum(model: nn.Module, x: Tensor, y: Tensor, device: str) -> Figures:
    x = x.to(device)
    y = y.to(device)
    opacus_seconds = {}
    for mode in ("hooks", "ghost"):
        for batch_size in {len(x), math.ceil(len(x) / 4), min(64, len(x))}:
            with suppress(torch.OutOfMemoryError, NotImplementedError):
                opacus_seconds[f"{mode}, {batch_size}"] = time_opacus(model, x, y, mode, batch_size)
            free_memory()
    fastest = min(opacus_seconds, key=opacus_seconds.__getitem__)
    sum_clipped = bind_rows(model.to(device).train(), cross_entropy, 1.0, None, x, y)
    slots = draw_round_slots(len(x), len(x), 1.0, system_uniforms)
    seconds = time_warm(partial(sum_clipped, None, slots, NO_CHECKPOINTS))
    return {"fedbucket": seconds, "peer": opacus_seconds[fastest], "opacus": fastest}


def open_rounds(model: nn.Module, examples: int, device: str, **options: Any) -> Iterator[Any]:
    """Yield the rounds of the first of three sites. There is no coordinator: every round gets model 0."""
    with tempfile.TemporaryDirectory() as folder:
        study = Path(folder, _STUDY)
        bucket = Path(folder, "bucket").as_uri()
        client = study / "clients" / "north.toml"
        with redirect_stdout(None):
            fedbucket.new_from_model(study, model, dict.fromkeys(("north", "south", "west"), examples), **options)
            settings = read_federation(study / "federation.toml")
            agreement = f'parent = "{bucket}"\nsettings_sha256 = "{settings.sha256}"\n'
            state = Path(folder, "state").as_uri()
            client.write_text(f'trial = true\nstate = "{state}"\ndevice = "{device}"\n{client.read_text()}{agreement}')
            if settings.uses_dp:
                command_line(["privacy", "open", str(client)], standalone_mode=False)
            command_line(["start", str(study / "federation.toml"), "--parent", bucket, "--yes"], standalone_mode=False)
        store = open_store(bucket)
        with fedbucket.connect(client, quiet=True) as connection:
            for number, round_ in enumerate(connection.rounds(timeout=60), start=1):
                yield round_
                store.create(str(keys.Model(_STUDY, number)), store.read(str(keys.Model(_STUDY, 0)), limit=ANY_SIZE))


def measure_round(model: nn.Module, x: Tensor, y: Tensor, device: str) -> Figures:
    seconds = []
    model = model.to(device)
    for round_ in open_rounds(model, len(x), device, epsilon=8, rounds=10, clip_norm=1.0):
        seconds.append(time_once(partial(round_.train, model, (x, y))))
        if len(seconds) > _WARM_ROUNDS:
            break
    return {"fedbucket": statistics.median(seconds[1:]), "first round": seconds[0]}


def measure_epoch(model: nn.Module, x: Tensor, y: Tensor, device: str) -> Figures:
    figures: Figures = {}
    plain_model = copy.deepcopy(model).to(device).train()

    def run_plain_epoch() -> None:
        optimizer = torch.optim.AdamW([weight for weight in plain_model.parameters() if weight.requires_grad], 1e-4)
        for rows in torch.split(torch.randperm(len(x)), _BATCH_SIZE):
            optimizer.zero_grad()
            torch.autograd.backward(cross_entropy(plain_model(x[rows].to(device)), y[rows].to(device)))
            optimizer.step()

    def repeat_fit(*arguments: Any, **options: Any) -> None:
        figures["fedbucket"] = time_warm(partial(fit, *arguments, **options))
        figures["peer"] = time_warm(run_plain_epoch)
        raise _Measured

    rounds = open_rounds(model, len(x), device, epsilon=None, rounds=10, local_epochs=1, batch_size=_BATCH_SIZE)
    with patch.object(fedavg_update, "fit", repeat_fit), suppress(_Measured):
        next(rounds).train(model.to(device), (x, y))
    return figures


_MEASURES = {"sum": measure_sum, "round": measure_round, "epoch": measure_epoch}


@click.command(help=__doc__)
@click.argument("measure", type=click.Choice(list(_MEASURES)))
@click.argument("jobs", nargs=-1, type=click.Choice(list(JOBS)))
@click.option("--device", default="cuda", show_default=True)
@click.option("--examples", type=click.IntRange(1), help="Instead of each job's own number.")
def main(measure: str, jobs: tuple[str, ...], device: str, examples: int | None) -> None:
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    card = torch.cuda.get_device_name(device) if device.startswith("cuda") else device
    click.echo(json.dumps({"device": card, "torch": torch.__version__}))
    for name in jobs or JOBS:
        job = JOBS[name]
        count = examples or job.examples
        torch.manual_seed(0)
        figures = _MEASURES[measure](job.build(), job.draw(count), torch.randint(CLASSES, (count,)), device)
        rounded = {key: round(value, 4) if isinstance(value, float) else value for key, value in figures.items()}
        click.echo(json.dumps({"job": name, "examples": count} | rounded))
        free_memory()


if __name__ == "__main__":
    main()
