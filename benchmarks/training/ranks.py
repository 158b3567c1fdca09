"""Time a private round under torchrun, with one rank and with two: `python -m benchmarks.training.ranks`.

It needs two idle cores. Each rank is a process with one thread. torchrun starts `fedbucket client job`, and the time of
the second round is read from that job's log. The time includes loading, hashing, adding noise, charging the ledger and
uploading. It excludes imports and the calibration of the noise.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from fedbucket.aggregator import rounds
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.private_state import open_state
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.stores import open_store
from fedbucket.studies.propose.start import first_model

TASK = """
import torch
from torch import nn

def model():
    return nn.Sequential(
        nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(64, 64, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(1600, 10),
    )

def data(source, split):
    rows = int(source)
    random = torch.Generator().manual_seed(0)
    images = torch.randn(rows, 1, 28, 28, generator=random)
    labels = torch.randint(10, (rows,), generator=random)
    return torch.utils.data.TensorDataset(images, labels) if split == "train" else None
"""
CLIENT = """id = "site"
data = "{rows}"
state = "{folder}/state"
budget = {{ unit = "example", adjacency = "add-or-remove", epsilon = 10.0, delta = 1e-5 }}
[[agreement]]
federation = "images"
task = "task.py"
parent = "{folder}/parent"
settings_sha256 = "{settings.sha256}"
mechanisms = ["{settings.privacy.mechanism}"]
max_epsilon = 2.0
"""
METHODS: dict[str, dict[str, object]] = {
    "full batch": {"mechanism": "ornstein-uhlenbeck"},
    "DP-SGD": {"mechanism": "dp-sgd", "sampling_probability": 0.25},
}


def start_federation(folder: Path, method: str, rows: int) -> str:
    """Start a federation of one client in `folder`, and return the text of its client.toml."""
    content = {
        "name": "images",
        "rounds": 2,
        "round": {"quorum": 1, "deadline": "1h"},
        "train": {"learning_rate": 0.1},
        "privacy": {"unit": "example", "epsilon": 2.0, "delta": 1e-5, "clip_norm": 1.0} | METHODS[method],
        "client": [{"id": "site", "examples": rows}],
    }
    settings = validate(FederationSettings, content, "benchmark")
    (folder / "task.py").write_text(TASK)
    parent_bucket = open_store((folder / "parent").as_uri())
    model = first_model(folder / "task.py", settings)
    rounds.start(parent_bucket, settings, model)
    ledger = Ledger(open_state((folder / "state").as_uri(), identities=()), "data")
    ledger.open("example", "add-or-remove", nonce=os.urandom(32))
    return CLIENT.format(rows=rows, folder=folder.as_uri(), settings=settings)


def time_job(folder: Path, client: str, ranks: int) -> tuple[float, float]:
    """Return the wall seconds of the second round and of the whole job.

    A sweep is one poll of the bucket, in which a party does any work that is due. Whenever the job logs the end of its
    sweep, this process runs the parent's sweep, which aggregates the uploaded update and opens the next round.

    Args:
        client: the text of client.toml.
    """
    environment = os.environ | {
        "FEDBUCKET_CLIENT": client,
        "FEDBUCKET_POLL_SECONDS": "600",  # without this, the job would exit after one sweep
        "OMP_NUM_THREADS": "1",
        # With the file rendezvous below, this keeps torchrun from listening on all interfaces.
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
    }
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}", "--local-addr=127.0.0.1"]
    command += ["--rdzv-backend=c10d", "--rdzv-conf=store_type=file", "-m", "fedbucket", "client", "job"]
    parent = rounds.Parent(open_store((folder / "parent").as_uri()), open_store, time_limit=0)
    sweep_seconds = []
    start = time.monotonic()
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as job:
        for entry in map(json.loads, job.stdout or ()):
            if entry.get("outcome") == "done":
                sweep_seconds.append(entry["seconds"])
                rounds.sweep(parent, f"timer:{len(sweep_seconds)}")
    if job.returncode:
        raise click.ClickException(f"the job with {ranks} ranks failed; see the messages above")
    # The first sweep trains the first round. Of the later sweeps, the longest trains the second round.
    return max(sweep_seconds[1:]), time.monotonic() - start


@click.command()
@click.option("--rows", type=click.IntRange(64), default=2048, show_default=True)
def main(rows: int) -> None:
    """Print the wall seconds with one and two ranks, and their ratio."""
    click.echo(f"{'wall seconds':<24}{'1 rank':>9}{'2 ranks':>9}{'ratio':>8}")
    for method in METHODS:
        seconds_by_ranks = {}
        for ranks in (1, 2):
            with TemporaryDirectory() as scratch:
                client = start_federation(Path(scratch), method, rows)
                seconds_by_ranks[ranks] = time_job(Path(scratch), client, ranks)
        parts = ("round", "whole job")
        for part, one_rank, two_ranks in zip(parts, seconds_by_ranks[1], seconds_by_ranks[2], strict=True):
            title = f"{method}, {part}"
            click.echo(f"{title:<24}{one_rank:9.1f}{two_ranks:9.1f}{two_ranks / one_rank:8.2f}")


if __name__ == "__main__":
    main()
