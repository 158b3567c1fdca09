"""How the peak memory of a private round and its evaluation changes when a lazy data set grows tenfold.

    python -m benchmarks.training.lazy_memory --rows 300 --json OUT

The rows are images of 3 × 128 × 128 that are generated on demand, with one label per pixel. A plain PyTorch loop is
measured for comparison. Each peak is measured in a separate process.
"""

import subprocess
import sys
from pathlib import Path

import click
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from benchmarks.aggregation.memory import peak_mib
from benchmarks.printing import publish
from fedbucket.client.privacy.noise import system_normals, system_uniforms
from fedbucket.learners.neural.metrics.scoring import score
from fedbucket.learners.neural.privacy.private_steps import DpSgd, dp_sgd
from fedbucket.learners.neural.privacy.private_training import private_rows
from fedbucket.learners.neural.task import task_of


class Images(Dataset[tuple[Tensor, Tensor]]):
    """A data set that generates each image when it is read, and stores none."""

    def __init__(self, rows: int) -> None:
        self._rows = rows

    def __len__(self) -> int:
        return self._rows

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        label = index % 2
        brightness = label - 0.5
        return torch.full((3, 128, 128), brightness), torch.full((128, 128), label)


def train_and_evaluate(system: str, rows: int) -> None:
    """Take one training pass over the rows. With fedbucket, also evaluate on all of them."""
    model = nn.Conv2d(3, 4, 1)
    images = Images(rows)
    if system == "fedbucket":
        task = task_of({"model": lambda: model, "data": lambda *_: images}, version="")
        steps = DpSgd(
            clip_norm=1.0,
            noise_multiplier=1.0,
            sampling_probability=0.25,
            steps=4,  # each samples a quarter of the rows, which makes one pass on average
            learning_rate=0.1,
            declared_examples=rows,
        )
        inputs, targets = private_rows(task, images, "cpu", micro_batch=None)
        dp_sgd(model, task.loss, inputs, targets, steps, normals=system_normals, uniforms=system_uniforms)
        score(task, model, images)
        return
    for batch, labels in DataLoader(images, batch_size=64):
        nn.functional.cross_entropy(model(batch), labels).backward()  # type: ignore[no-untyped-call]


@click.command()
@click.option("--rows", default=300, show_default=True, help="The smaller number of rows.")
@click.option("--system", type=click.Choice(["fedbucket", "pytorch"]), hidden=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(rows: int, system: str | None, out: Path | None) -> None:
    """Print the peak MiB of each system at ROWS and at ten times ROWS."""
    if system is not None:  # this is one of the measured subprocesses that are started below
        train_and_evaluate(system, rows)
        click.echo(peak_mib())
        return
    figures = {}
    for name in ("fedbucket", "pytorch"):
        command = [sys.executable, "-m", "benchmarks.training.lazy_memory", "--system", name, "--rows"]
        small = float(subprocess.check_output([*command, str(rows)]))
        large = float(subprocess.check_output([*command, str(10 * rows)]))
        figures[name] = {"mib": small, "mib_with_ten_times_the_rows": large, "ratio": round(large / small, 2)}
    publish(figures, out)


if __name__ == "__main__":
    main()
