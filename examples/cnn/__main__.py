"""`python -m examples.cnn`: handwritten digits as images, ten clients, a small convolutional network."""

from pathlib import Path

import click
import numpy as np
from sklearn.datasets import load_digits

from examples.prepare import Data, federate, hold_out, privacy_options
from examples.splits import by_class

CLIENTS = 10
TEST_SHARE = 0.25
# For standardising grey values from 0 to 16: public constants, which come from no client's data.
MEAN_INK = 5
INK_SPREAD = 8


def partition_data(seed: int) -> tuple[dict[str, Data], Data]:
    """Return each client's training examples, and the test set."""
    random = np.random.default_rng(seed)
    digits = load_digits()
    grey_values = digits.images[:, None]  # shape (images, 1 channel, 8, 8)
    images = ((grey_values - MEAN_INK) / INK_SPREAD).astype(np.float32)
    train, test = hold_out(Data(images, digits.target), TEST_SHARE, random)
    parts = by_class(train.targets, CLIENTS, random, classes_each=5)
    return {f"client-{number:02d}": train.part(part) for number, part in enumerate(parts, start=1)}, test


@click.command()
@click.option("--seed", default=0, show_default=True, help="Fixes the split, the initial weights and the batch order.")
@privacy_options(epsilon=8.0)
@click.option("--out", type=click.Path(path_type=Path), default=Path("runs/cnn"), show_default=True)
def main(seed: int, epsilon: float | None, out: Path) -> None:
    """Train a convolutional network on images of digits over ten sites."""
    clients, test = partition_data(seed)
    split = "each of the ten sites holds five of the ten classes"
    federate(Path(__file__).parent, out, "cnn", seed, epsilon, clients, test, split)


if __name__ == "__main__":
    main()
