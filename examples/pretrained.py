"""`python -m examples.pretrained`: from five folders of images to a private classifier, with no settings.

The images are those of Fashion-MNIST (Xiao, Rasul and Vollgraf, 2017; MIT licence), as Debian's package
dataset-fashion-mnist installs them. Each site has a different mix of the ten classes.
"""

import csv
import gzip
from pathlib import Path

import click
import numpy as np
from numpy.typing import NDArray
from PIL import Image

from examples.table_study import run_command

DATA = Path("/usr/share/datasets/fashion-mnist")
SIDE = 28
CLASSES = ("t-shirt", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag", "ankle boot")
SITES = ("north", "south", "east", "west", "centre")
_CONCENTRATION = 0.3  # of the Dirichlet distribution: the smaller it is, the more the sites' mixes of classes differ


def read_fashion(split: str, count: int, folder: Path = DATA) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Return the first images of the split "train" or "t10k", shape (count, 28, 28), and their classes."""
    try:
        images = gzip.decompress((folder / f"{split}-images-idx3-ubyte.gz").read_bytes())
        labels = gzip.decompress((folder / f"{split}-labels-idx1-ubyte.gz").read_bytes())
    except FileNotFoundError as error:
        advice = "run `apt-get install dataset-fashion-mnist`, or pass --data a folder with the data set's four files"
        raise click.ClickException(f"{error.filename} is missing: {advice}") from error
    # The offsets skip the headers of the IDX files.
    pixels = np.frombuffer(images, np.uint8, offset=16).reshape(-1, SIDE, SIDE)
    return pixels[:count], np.frombuffer(labels, np.uint8, offset=8)[:count].astype(np.int64)


def write_images(folder: Path, images: NDArray[np.uint8], labels: NDArray[np.int64]) -> list[Path]:
    """Write images into a folder per class, and return their paths."""
    paths = [folder / CLASSES[label] / f"{folder.name}-{number}.png" for number, label in enumerate(labels)]
    for path, pixels in zip(paths, images, strict=True):
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(path)
    return paths


@click.command()
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), default=Path("runs/pretrained"))
@click.option("--data", type=click.Path(path_type=Path), default=DATA, help="The folder of Fashion-MNIST's files.")
@click.option("--images", "count", default=5000, show_default=True, help="Total over all sites. A fifth is held out.")
def main(out: Path, data: Path, count: int) -> None:
    """Propose a study, run it and classify test images that no site has."""
    if out.exists():
        raise click.ClickException(f"{out} exists already: remove it, or name another folder with --out")
    images, labels = read_fashion("train", count, data)
    generator = np.random.default_rng(0)
    # shares[label, site] is the site's share of that class.
    shares = generator.dirichlet([_CONCENTRATION] * len(SITES), len(CLASSES))
    owners = np.array([generator.choice(len(SITES), p=shares[label]) for label in labels])
    for number, site in enumerate(SITES):
        write_images(out / site, images[owners == number], labels[owners == number])
    test_count = count // 5  # further images, separate from the fifth that the sites hold out
    write_images(out / "test", *read_fashion("t10k", test_count, data))
    run_command(out, "new", "clothes", "--images", "--from", *SITES)
    run_command(out, "run", "clothes/federation.toml", "--out", "run")
    # A folder of images is read as a table, whose column "class" has the name of each image's subfolder.
    run_command(out, "predict", "run", "test", "--keep", "class", "--out", "predictions.csv")
    with (out / "predictions.csv").open(encoding="utf-8-sig", newline="") as file:
        is_right = [row["prediction"] == row["class"] for row in csv.DictReader(file)]
    click.echo(f"accuracy on the {len(is_right)} test images: {np.mean(is_right):.3f}")


if __name__ == "__main__":
    main()
