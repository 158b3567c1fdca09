"""Measure the test accuracy of the settings that `fedbucket new` writes, with 3 and 10 sites.

    python -m benchmarks.templates [CASE]... [--sites 10] [--runs 3]

Both privacy mechanisms are measured: one noisy full-batch step per round, and DP-SGD.

A case is a template on its synthetic data, or a task on public data. Each class of the public data is divided among the
sites in Dirichlet(0.5) proportions. Fashion-MNIST needs Debian's dataset-fashion-mnist, and the "opinions" cases need
`make lora-text`.
"""

import csv
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import click
import numpy as np
from numpy.typing import NDArray

from examples.lora_text.__main__ import load_labelled_texts
from examples.splits import dirichlet
from fedbucket.local.run import run_federation
from fedbucket.protocol.settings import read_federation
from fedbucket.studies.create import new_federation
from fedbucket.studies.create.templates import DP_SGD, FULL_BATCH, TEMPLATES

EPSILON = 4.0
_TEST_ROWS = 2000
_TUNING_IMAGES = 15_000  # FedAdam's settings were tuned on this many images from the start of Fashion-MNIST

Examples = tuple[NDArray[Any], NDArray[np.int64]]


class Case(NamedTuple):
    """A template's settings, optionally with public data and another task.

    Attributes:
        template: the template's name, or None for the default template.
        load: returns the public data that replace the template's synthetic data.
        rows: the number of training rows to take from the public data.
        task: a file that replaces the template's task.py.
    """

    template: str | None
    load: Callable[[], Examples] | None = None
    rows: int = 0
    task: Path | None = None


def load_fashion() -> Examples:
    """Return the Fashion-MNIST training images that were not used for tuning, and their labels."""
    from examples.pretrained import read_fashion  # needs Pillow

    images, labels = read_fashion("train", 60_000)
    return images[_TUNING_IMAGES:], labels[_TUNING_IMAGES:]


def load_opinions() -> Examples:
    """Return short texts, and whether people rated each as positive."""
    rated_texts = chain.from_iterable(load_labelled_texts().values())
    texts, labels = zip(*rated_texts, strict=True)
    return np.array(texts), np.array(labels, np.int64)


CASES = {
    "default": Case(template=None),
    **{name: Case(name) for name, template in TEMPLATES.items() if template.private},
    "cnn/fashion": Case(None, load_fashion, rows=5000, task=Path(__file__).parent / "training" / "fashion_task.py"),
    "image/fashion": Case("image", load_fashion, rows=4500),
    "text/opinions": Case("text", load_opinions, rows=9000),
    "lora-text/opinions": Case("lora-text", load_opinions, rows=450),
}


def write_examples(stem: Path, inputs: NDArray[Any], labels: NDArray[np.int64]) -> None:
    """Write images or texts as the templates read them."""
    are_images = inputs.ndim > 1
    if are_images:
        np.savez(stem.with_suffix(".npz"), images=inputs, labels=labels)
        return
    with stem.with_suffix(".csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["text", "label"])
        writer.writerows(zip(inputs, labels, strict=True))


def use_public_data(folder: Path, case: Case, seed: int) -> None:
    """Replace a new federation's data, class labels and declared examples. Its other settings are unchanged."""
    assert case.load is not None
    inputs, labels = case.load()
    random = np.random.default_rng(seed)
    order = random.permutation(len(labels))
    train = order[: case.rows]
    test = order[case.rows : case.rows + _TEST_ROWS]
    roster = read_federation(folder / "federation.toml").roster
    positions_by_site = dirichlet(labels[train], len(roster), random, concentration=0.5)
    parts = [train[positions] for positions in positions_by_site]
    for name, rows in zip([*roster, "test"], [*parts, test], strict=True):
        write_examples(folder / "data" / name, inputs[rows], labels[rows])

    counts = iter([len(part) for part in parts])  # one for each line `examples = …`, in order
    _substitute(folder / "federation.toml", r"(?m)^examples = \d+", lambda _: f"examples = {next(counts)}")
    if case.task is None:
        classes = tuple(str(label) for label in np.unique(labels))
        _substitute(folder / "task.py", r"(?m)^LABELS = .*", lambda _: f"LABELS = {classes}")
        return
    shutil.copy(case.task, folder / "task.py")
    # The default template names CSV files, but the replacement task reads images.
    for file in (folder / "local.toml", *folder.glob("clients/*.toml")):
        _substitute(file, r"\.csv", lambda _: ".npz")


def _substitute(file: Path, pattern: str, replace: Callable[[re.Match[str]], str]) -> None:
    file.write_text(re.sub(pattern, replace, file.read_text(encoding="utf-8")), encoding="utf-8")


def measure(case: Case, sites: int, mechanism: str, changes: dict[str, Any], seed: int) -> float:
    """Return the test accuracy of one run with differential privacy and secure aggregation."""
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "study")
        template = TEMPLATES[case.template] if case.template else None
        new_federation(folder, template, EPSILON, mechanism, sites)
        if case.load is not None:
            use_public_data(folder, case, seed)
        changes = changes | {"train.seed": seed}
        _, summary = run_federation(
            folder / "federation.toml", folder / "run", baselines=False, simulate=True, changes=changes
        )
    accuracy: float = summary["metrics"]["federated"]["accuracy"]
    return accuracy


@click.command()
@click.argument("cases", type=click.Choice(list(CASES)), nargs=-1)
@click.option("--sites", "site_counts", type=int, multiple=True, default=(3, 10), show_default=True)
@click.option("--mechanism", "mechanisms", multiple=True, default=(FULL_BATCH, DP_SGD), show_default=True)
@click.option("--runs", default=3, show_default=True)
@click.option("--server-rate", type=float, help="FedAdam's learning rate, instead of the template's.")
def main(
    cases: Sequence[str], site_counts: Sequence[int], mechanisms: Sequence[str], runs: int, server_rate: float | None
) -> None:
    """Print one line for each case, number of sites and mechanism."""
    for name in cases or CASES:
        for sites in site_counts:
            for mechanism in mechanisms:
                if server_rate and mechanism == FULL_BATCH:  # only this mechanism uses FedAdam
                    changes = {"strategy.learning_rate": server_rate}
                else:
                    changes = {}
                start = time.monotonic()
                scores = [measure(CASES[name], sites, mechanism, changes, seed) for seed in range(runs)]
                seconds = (time.monotonic() - start) / runs
                by_run = ", ".join(f"{score:.3f}" for score in scores)
                title = f"{name}, {sites} sites, {mechanism}"
                click.echo(f"{title}: {fmean(scores):.3f} ({by_run}); {seconds:.0f} s per run")


if __name__ == "__main__":
    main()
