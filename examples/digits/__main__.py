"""`python -m examples.digits`: scikit-learn's handwritten digits, ten clients, 40 rounds."""

from pathlib import Path

import click
import numpy as np
from sklearn.datasets import load_digits

from examples.prepare import Data, Labels, federate, hold_out, privacy_options
from examples.splits import Indices, by_class, dirichlet, even

CLIENTS = 10
TEST_SHARE = 0.25
MEAN_INK = 5  # a typical grey value, from 0 to 16: a public constant, which comes from no client's data
SPLITS = {
    "by-class": "each of the ten sites holds five of the ten classes",
    "dirichlet": "each class is shared out unevenly, by a Dirichlet distribution with concentration 0.3",
    "even": "examples are dealt out at random: every site holds all ten classes",
}


def partition_indices(
    split: str, labels: Labels, random: np.random.Generator, clients: int, classes_each: int
) -> list[Indices]:
    """Return the indices of each client's examples, under one of `SPLITS`."""
    if split == "by-class":
        return by_class(labels, clients, random, classes_each)
    if split == "dirichlet":
        return dirichlet(labels, clients, random, concentration=0.3)
    return even(labels, clients, random)


def partition_data(
    seed: int, split: str = "by-class", clients: int = CLIENTS, classes_each: int = 5
) -> tuple[dict[str, Data], Data]:
    """Return each client's training examples, and the test set."""
    random = np.random.default_rng(seed)
    pixels, labels = load_digits(return_X_y=True)
    centred = pixels - MEAN_INK
    images = centred / np.linalg.norm(centred, axis=1, keepdims=True)
    train, test = hold_out(Data(images.astype(np.float32), labels), TEST_SHARE, random)
    parts = partition_indices(split, train.targets, random, clients, classes_each)
    return {f"client-{number:02d}": train.part(part) for number, part in enumerate(parts, start=1)}, test


@click.command()
@click.option("--split", type=click.Choice(list(SPLITS)), default="by-class", show_default=True)
@click.option("--seed", default=0, show_default=True, help="Fixes the split, the initial weights and the batch order.")
@privacy_options(epsilon=4.0)
@click.option("--masked", is_flag=True, help="With secure aggregation: the sites share the noise.")
@click.option(
    "--emulators", type=click.Choice(["gcp", "azure"]), help="Run on cloud emulators. Names the coordinator's cloud."
)
@click.option("--out", type=click.Path(path_type=Path), default=Path("runs/digits"), show_default=True)
def main(split: str, seed: int, epsilon: float | None, masked: bool, emulators: str | None, out: Path) -> None:
    """Train one model of handwritten digits across ten sites, without sharing their data."""
    clients, test = partition_data(seed, split)
    federate(Path(__file__).parent, out, "demo", seed, epsilon, clients, test, SPLITS[split], emulators, masked=masked)


if __name__ == "__main__":
    main()
