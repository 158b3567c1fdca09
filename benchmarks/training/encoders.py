"""Measure a private classifier on the stored embeddings of a pretrained encoder, averaged over five seeds.

    python -m benchmarks.training.encoders FILE.npz ...

A file has the embeddings `rows`, of shape (n, width), and `labels`. `--embed FOLDER` writes such files for
Fashion-MNIST and for the rated texts of examples/lora_text.

The sums of all sites add up to the sum over all rows, so the result does not depend on how the rows are divided.
"""

import math
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import click
import numpy as np
from numpy.typing import NDArray

from fedbucket.comparisons.baselines.encoder import fit_baseline
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.tables.encoder import ENCODER_FILES
from fedbucket.table_models.encoder.cache import EmbeddingCache
from fedbucket.table_models.encoder.embedder import Embedder
from fedbucket.table_models.encoder.files import pin_encoder
from fedbucket.table_models.encoder.head import Head
from fedbucket.table_models.encoder.kind import EncoderKind
from fedbucket.table_models.encoder.proposal import DEFAULT_ENCODERS
from fedbucket.table_models.sums.learner import StudyParameters, run_in_memory
from fedbucket.tables.rows.columns import Columns, Split

SITES = 5
TEST_ROWS = 1000
RUNS = 5
EMBEDDED_ROWS = 5000  # the number of images, and of texts, that `--embed` embeds
# With secure aggregation, each site adds 1 / (SITES − 1) of the needed variance, so that enough remains if one
# colluding site reveals its noise. This is the factor by which the total's standard deviation exceeds the needed one.
SHARED_NOISE = math.sqrt(SITES / (SITES - 1))
# The standard deviation of the noise in each setting. None stands for the pooled baseline. By Gaussian DP, a sum with
# sensitivity 1 needs the standard deviation 1 / gaussian_mu(ε, δ).
NOISES = {
    "ε = 4, secure aggregation": SHARED_NOISE / gaussian_mu(4, 1e-5),
    "ε = 4, each site's noise": math.sqrt(SITES) / gaussian_mu(4, 1e-5),
    "ε = 1, secure aggregation": SHARED_NOISE / gaussian_mu(1, 1e-5),
    "no noise": 0.0,
    "pooled": None,
}


def embedding_table(width: int, classes: int) -> Table:
    """Return a schema whose column "x" holds embeddings, and "y" their classes."""
    # No encoder is loaded, so its name, size, pooling and digests are placeholders.
    digests = dict.fromkeys(ENCODER_FILES["text"], "0" * 64)
    encoder = {
        "column": "x",
        "reads": "text",
        "name": "none",
        "width": width,
        "size": 8,
        "pooling": "mean",
        "sha256": digests,
    }
    columns = {"y": {"kind": "category", "levels": [str(label) for label in range(classes)]}}
    content = {
        "version": 2,
        "method": 2,
        "task": "classification",
        "target": "y",
        "model": "encoder",
        "encoder": encoder,
        "columns": columns,
    }
    return validate(Table, content, "the benchmark")


def fit_and_measure(
    embeddings: NDArray[Any], labels: NDArray[Any], trained: int, noise_sd: float | None, seed: int
) -> dict[str, float]:
    """Fit a classifier, and return its metrics on separate test rows.

    Args:
        trained: the number of training rows.
        noise_sd: a value of NOISES. None fits the pooled baseline.
    """
    generator = np.random.default_rng(seed)
    table = embedding_table(width=embeddings.shape[1], classes=int(labels.max()) + 1)
    rows = Columns({"x": embeddings, "y": labels}, weights=np.ones(len(labels)))
    rows = rows.take(generator.permutation(len(labels)))
    test = rows.take(slice(TEST_ROWS))
    training = rows.take(slice(TEST_ROWS, TEST_ROWS + trained))
    if noise_sd is None:
        head = fit_baseline(table, training)
    else:
        learner = EncoderKind.build_learner(StudyParameters(table, EncoderKind.default_rounds, len(training), noise_sd))
        split = Split(training, held_out=rows.take(slice(0)))  # no row is held out
        state = run_in_memory(learner, split, generator.standard_normal)
        head = Head.from_state(table, state)
    assert head is not None, "a classifier can be fitted, because there are training rows"
    return dict(measure(head.outputs(test.values), test.values["y"]))


def embed_data(folder: Path) -> list[Path]:
    """Write the embeddings of 5,000 images and 5,000 texts, as a site computes them with the default settings."""
    from examples.lora_text.__main__ import load_labelled_texts
    from examples.pretrained import SIDE, read_fashion, write_images

    folder.mkdir(parents=True, exist_ok=True)
    generator = np.random.default_rng(0)
    corpora = load_labelled_texts().values()
    rated_texts = []
    for corpus in corpora:
        indices = generator.permutation(len(corpus))[: EMBEDDED_ROWS // len(corpora)]
        rated_texts += [corpus[index] for index in indices]
    images, labels = read_fashion("train", EMBEDDED_ROWS)
    with TemporaryDirectory() as scratch:
        paths = [str(path) for path in write_images(Path(scratch), images, labels)]
        np.savez(folder / "fashion.npz", rows=_embed("image", paths, SIDE), labels=labels)
    texts, is_positive = zip(*rated_texts, strict=True)
    np.savez(folder / "opinions.npz", rows=_embed("text", list(texts)), labels=np.array(is_positive, np.int64))
    return [folder / "fashion.npz", folder / "opinions.npz"]


def _embed(reads: Literal["image", "text"], cells: list[str], side: int | None = None) -> NDArray[np.float32]:
    """Embed texts or image files with the default encoder. `side` is the images' typical longer side, in pixels."""
    encoder = pin_encoder(DEFAULT_ENCODERS[reads], reads, "x", side)
    return Embedder(encoder, folder=None, cache=EmbeddingCache(), label="benchmark").embed(cells, base=Path())


@click.command()
@click.argument("files", nargs=-1, type=click.Path(exists=True, path_type=Path))
@click.option("--embed", "folder", type=click.Path(path_type=Path), help="First embed both data sets into this folder.")
@click.option("--rows", default=4000, show_default=True, help="The total number of training rows at all sites.")
def main(files: tuple[Path, ...], folder: Path | None, rows: int) -> None:
    """Print the mean metrics on 1,000 test rows."""
    if folder:
        files += tuple(embed_data(folder))
    for file in files:
        with np.load(file) as arrays:
            embeddings = arrays["rows"]
            labels = arrays["labels"]
        for title, noise_sd in NOISES.items():
            runs = [fit_and_measure(embeddings, labels, rows, noise_sd, seed) for seed in range(RUNS)]
            means = []
            for name in runs[0]:
                mean_score = np.mean([run[name] for run in runs])
                means.append(f"{name} {mean_score:.3f}")
            click.echo(f"{file.stem}, {title:26} {'  '.join(means)}")


if __name__ == "__main__":
    main()
