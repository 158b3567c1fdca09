"""Check that common architectures train, and compare their clipped gradient sums and CPU time with a plain loop.

    pip install --no-deps -r benchmarks/training/architectures/requirements.txt
    python -m benchmarks.training.census [NAME ...] [--runs]

Each NAME is a task file in the folder `architectures`.

The plain loop takes one backward pass per example, and clips and sums in float64. fedbucket has two ways ("paths") to
compute the sum: a vectorised path, and a general path that takes one example at a time.

The sums are compared with dropout and other randomness turned off. Each time is the fastest of three sums over 64
examples in training mode. `--runs` also trains for two rounds at three sites, with the settings of `fedbucket new`,
with and without `--epsilon 4`.
"""

import logging
import os
import re
import statistics
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import click
import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

import fedbucket
from benchmarks.printing import publish
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.networks.pytorch.data.structures import call_model
from fedbucket.networks.pytorch.per_example.path_choice import PathChooser
from fedbucket.networks.pytorch.per_example.row_sums import RowSums, bind_rows
from fedbucket.networks.pytorch.privacy.batch_norm import convert_batch_norms
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.user_task.task import Task, load_task

_TASKS = Path(__file__).resolve().parent / "architectures"
_ROWS = 64
_REPEATS = 3
_TOLERANCE = 1e-3  # the limit on a sum's relative error


def sum_with_plain_loop(task: Task, model: nn.Module, examples: Any) -> Tensor:
    """Return the plain loop's sum of the examples' gradients, each clipped to an L2 norm of 1."""
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    collate = getattr(task.module, "collate", default_collate)
    total = torch.zeros(sum(map(Tensor.numel, weights)), dtype=torch.float64)
    for example in examples:
        inputs, targets = task.split_example(collate([example]), "")
        loss = task.loss(call_model(model, inputs), targets)
        parts = torch.autograd.grad(loss, weights, materialize_grads=True)
        gradient = torch.cat([part.reshape(-1) for part in parts]).double()
        total += gradient / gradient.norm().clamp(min=1)
    return total


def sum_with_fedbucket(sums: RowSums) -> Tensor:
    """Return fedbucket's clipped sum over all rows, as a vector."""
    # `slots` lists the rows in the order in which they are summed: here all rows, without padding.
    total = sums(sample=None, slots=np.arange(_ROWS), checkpointer=NO_CHECKPOINTS)
    return torch.cat([tensor.reshape(-1) for tensor in total.tensors.values()])


def sum_on_general_path(sums: RowSums) -> Tensor:
    """Return fedbucket's clipped sum, with every example forced onto the general path."""
    with patch.object(PathChooser, "is_vectorised", lambda *_: False):
        return sum_with_fedbucket(sums)


@contextmanager
def without_randomness(model: nn.Module) -> Iterator[None]:
    """Turn dropout off, and replace the random draws of the autoencoder and the diffusion model by constants."""
    # Evaluation mode turns dropout off. A model with gradient checkpointing stays in training mode, because
    # checkpointing is active only there. That adds no randomness: the only such model here has no dropout.
    model.train(getattr(model, "is_gradient_checkpointing", False))
    with (
        patch("torch.randn_like", torch.ones_like),
        patch("torch.randint", lambda high, size: torch.full(size, high // 2)),
    ):
        yield


def measure_seconds(work: Callable[[], object]) -> float:
    start = time.process_time()
    work()
    return time.process_time() - start


def compare(name: str) -> dict[str, Any]:
    """Return the gradient path that a model takes, its CPU times relative to the plain loop, and its sums' error."""
    task = load_task(_TASKS / f"{name}.py")
    model = task.model(0)
    examples = task.module.data(source="1", split="train")
    convert_batch_norms(model, "auto")

    def bind() -> RowSums:
        """Return a new function for the examples' clipped sum, which has not yet chosen a path."""
        inputs, targets = private_rows(task, examples, "cpu", micro_batch=None)
        return bind_rows(model, task.loss, clip_norm=1.0, micro_batch=None, inputs=inputs, targets=targets)

    sum_with_fedbucket(bind())  # a warm-up, which loads torch's kernels
    default = bind()
    general = bind()
    loop_times = []
    default_times = []
    general_times = []
    for _ in range(_REPEATS):
        loop_times.append(measure_seconds(lambda: sum_with_plain_loop(task, model, examples)))
        default_times.append(measure_seconds(lambda: sum_with_fedbucket(default)))
        general_times.append(measure_seconds(lambda: sum_on_general_path(general)))
    loop_seconds = min(loop_times)
    # The first repeat of the default sum includes the trial runs by which fedbucket chooses a path.
    first_default_seconds = default_times[0]
    with without_randomness(model):
        expected = sum_with_plain_loop(task, model, examples)
        totals = [sum_with_fedbucket(bind()), sum_on_general_path(bind())]
    relative_errors = [(total - expected).norm() / expected.norm() for total in totals]
    error = max(relative_errors)

    rows_on_general_path = default.lazy.singles
    if rows_on_general_path == 0:
        path = "vectorised"
    elif rows_on_general_path == _ROWS:
        path = "general"
    else:
        path = "both"
    return {
        "path": path,
        "default": round(min(default_times) / loop_seconds, 2),
        "default, with trials": round(first_default_seconds / loop_seconds, 2),
        "general": round(min(general_times) / loop_seconds, 2),
        "error": float(f"{error:.1e}"),
    }


def create_study(folder: Path, examples: int, *options: str) -> Path:
    """Create a study with `fedbucket new`, and return its folder.

    The three sites' data sources are "1", "2" and "3", and the test set's source is "4".
    """
    subprocess.run(
        [sys.executable, "-m", "fedbucket", "new", "study", *options], cwd=folder, check=True, capture_output=True
    )
    study = folder / "study"
    replacements = [(study / "federation.toml", "examples", str(examples)), (study / "local.toml", "test", '"4"')]
    for number, path in enumerate(sorted(study.glob("clients/*.toml")), start=1):
        replacements.append((path, "data", f'"{number}"'))
    for path, key, value in replacements:
        path.write_text(re.sub(rf"(?m)^{key} = .*$", f"{key} = {value}", path.read_text()))
    return study


def trains(name: str, is_private: bool) -> bool:
    """Return whether a run of two rounds succeeds, and its final model loads."""
    with TemporaryDirectory() as folder:
        options = [] if is_private else ["--no-privacy", "--no-secure-aggregation"]
        study = create_study(Path(folder), _ROWS, *options)
        (study / "task.py").write_text((_TASKS / f"{name}.py").read_text())
        (study / "_rows.py").write_text((_TASKS / "_rows.py").read_text())
        changes: dict[str, float] = {"rounds": 2}
        if not is_private:
            changes["train.learning_rate"] = 0.001
        run = fedbucket.run(study, out=study / "run", changes=changes, simulate=True, baselines=False, quiet=True)
        return run.summary["exit_status"] == 0 and isinstance(run.model(), nn.Module)


@click.command()
@click.argument("names", nargs=-1)
@click.option("--runs", is_flag=True, help="Also run a study of each model, with and without privacy.")
@click.option("--out", type=click.Path(path_type=Path), help="A file for the results.")
def main(names: tuple[str, ...], runs: bool, out: Path | None) -> None:
    os.environ["KERAS_BACKEND"] = "torch"
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    models = {}
    for name in names or sorted(path.stem for path in _TASKS.glob("[a-z]*.py")):
        models[name] = compare(name)
        if runs:
            models[name]["trains"] = trains(name, is_private=True) and trains(name, is_private=False)
        click.echo(f"{name}: {models[name]}", err=True)
    median_general = statistics.median(figures["general"] for figures in models.values())
    publish({"models": models, "median, general": median_general}, out)
    sums_match = all(figures["error"] < _TOLERANCE for figures in models.values())
    runs_succeeded = all(figures.get("trains", True) for figures in models.values())
    if not (sums_match and runs_succeeded):
        sys.exit("a clipped gradient sum differs from the plain loop's sum, or a run failed")


if __name__ == "__main__":
    main()
