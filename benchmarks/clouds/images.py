"""`python -m benchmarks.clouds.images`: the time of a site's round in an image study, on an emulated bucket.

Every invocation runs on a "cold" function instance, which has an empty disk. It can reuse only the caches in the site's
private state, such as the images' embeddings. The encoder is tiny and has random weights, so the times reflect only the
bucket and the caches. The baseline downloads all images, as a cold instance would have to do without the caches.
"""

import io
import logging
import os
import time
from collections import Counter
from collections.abc import Callable
from contextlib import chdir, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import click
import numpy as np
import torch

import emulation
from benchmarks import require_modules
from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import Checkpoints, pace_of_function
from fedbucket.client.data import fetch
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.settings import read_client, read_federation
from fedbucket.protocol.stores import Store, open_store
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.ui.cli import main as fedbucket

require_modules("transformers", "transformers", "PIL")  # the make target, and then the modules that it installs

_PILOT_IMAGES = 100  # images from which the study is drafted
_IMAGE_SIDE = 32  # pixels


def save_encoder(folder: Path) -> None:
    """Write a vision transformer of one small layer."""
    import transformers

    sizes: dict[str, Any] = {
        "hidden_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "intermediate_size": 16,
    }
    transformers.ViTModel(transformers.ViTConfig(image_size=_IMAGE_SIDE, patch_size=8, **sizes)).save_pretrained(folder)
    (folder / "preprocessor_config.json").write_text("{}")


def upload_images(bucket: Store, images: int, pilot: Path) -> None:
    """Fill the bucket with random images of two classes, and copy the first `_PILOT_IMAGES` to the folder `pilot`."""
    from PIL import Image

    generator = np.random.default_rng(0)
    for number in range(images):
        pixels = generator.integers(0, 128, (_IMAGE_SIDE, _IMAGE_SIDE, 3))
        if number % 2:
            name = f"light/{number}.png"
            pixels += 127
        else:
            name = f"dark/{number}.png"
        file = io.BytesIO()
        Image.fromarray(pixels.astype(np.uint8)).save(file, "png")
        bucket.create(f"skin/{name}", file.getvalue())
        if number < _PILOT_IMAGES:
            (pilot / name).parent.mkdir(parents=True, exist_ok=True)
            (pilot / name).write_bytes(file.getvalue())


def answer_round(state: Store, time_limit: float, scratch: Path) -> None:
    """Compute round 0 of the study in the current folder, as a cold instance does.

    Raises:
        TrainingPaused: if the work must continue in another invocation because of `time_limit`.
    """
    settings = read_federation(Path("skin/federation.toml"))
    client = read_client(Path("skin/clients/pilot.toml")).model_copy(update={"data": "gs://photos/skin/"})
    kind = kind_of(settings)
    pace = pace_of_function(time.monotonic, time_limit)
    # `training` returns the fields by which a checkpoint is matched to its training. None are needed here.
    checkpoints = Checkpoints(
        state,
        settings.name,
        round_=0,
        training=lambda: {},
        pace=pace,
        started_at=time.monotonic(),
        is_open=lambda: True,
    )
    site = kind.open_site(SiteAccess(client, Path(), scratch, is_deployed=True, state=state))
    model = kind.initial_model()
    site.update(
        Assignment(client.agreement[0], settings, round=0, model=model, mechanism=None, checkpointer=checkpoints)
    )


def measure(name: str, work: Callable[[Path], object]) -> None:
    """Call `work`, each time with an empty scratch folder, until it finishes without pausing. Print a table row."""
    reads: Counter[str] = Counter()
    read_into = CloudStore.read_into

    def count_and_read(store: CloudStore, key: str, *more: Any) -> None:
        reads[Path(key).suffix] += 1
        read_into(store, key, *more)

    start = time.monotonic()
    invocations = 0
    while True:
        invocations += 1
        with TemporaryDirectory() as scratch, patch.object(CloudStore, "read_into", count_and_read):
            try:
                work(Path(scratch))
            except TrainingPaused:
                continue
            stored_images = Path(scratch).rglob("*.png")
            stored_bytes = sum(path.stat().st_size for path in stored_images)
            break
    seconds = time.monotonic() - start
    click.echo(f"| {name} | {seconds:.0f} | {invocations} | {reads['.png']:,} | {stored_bytes / 1e6:.0f} |")


@click.command()
@click.option("--images", default=20_000, show_default=True)
@click.option("--time-limit", default=60, show_default=True, help="Seconds that an invocation may take.")
def main(images: int, time_limit: int) -> None:
    """Print the time and the downloads for copying all images, for the first round, and for a later round."""
    with TemporaryDirectory() as folder, chdir(folder), emulation.gcs() as variables:
        os.environ.update(variables)
        torch.set_num_threads(1)  # the emulator needs a core too
        logging.disable(logging.WARNING)
        for url in ("gs://photos", "gs://state"):
            make_bucket(url)
        bucket = open_store("gs://photos")
        state = open_store("gs://state")
        Ledger(state, "data").open("example", "add-or-remove", nonce=bytes(32))
        save_encoder(Path("encoder"))
        upload_images(bucket, images, Path("pilot"))
        with redirect_stdout(io.StringIO()):
            fedbucket.main(
                ["new", "skin", "--images", "--encoder", "encoder", "--from", "pilot"], standalone_mode=False
            )
        click.echo("| On cold instances | Seconds | Invocations | Images downloaded | MB kept |\n|---|---|---|---|---|")
        measure("a full copy, without embedding or pauses", lambda scratch: fetch(bucket, "skin/", scratch))
        for name in ("the first round", "a later round"):  # both compute round 0, but the second finds full caches
            measure(name, lambda scratch: answer_round(state, time_limit, scratch))


if __name__ == "__main__":
    main()
