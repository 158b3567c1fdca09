"""The clients' CPU time and the accuracy on Fashion-MNIST, when each round uses a sample of the rows. Prints JSON.

    python -m benchmarks.sampled_rounds --examples 50000 --sites 5 --runs 3

Each site trains through `fedbucket.connect`, as a user's script would. The study has the settings of `new_from_model`,
with a fixed clip norm, real ledgers and secure aggregation. Local folders serve as buckets.
"""

import time
import uuid
from contextlib import suppress
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory

import click
import numpy as np
import torch
from click.testing import CliRunner

import fedbucket
from benchmarks.printing import publish
from benchmarks.training import fashion_task
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.api.connect.connection import Connection
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.stores import open_store
from fedbucket.ui.cli import main as fedbucket_command

Rows = tuple[torch.Tensor, torch.Tensor]


def read_rows(split: str, count: int) -> Rows:
    """Return the first `count` images of a split and their labels, downsampled and normalised as in `fashion_task`."""
    from examples.pretrained import read_fashion  # needs Pillow

    images, labels = read_fashion(split, count)
    halved = torch.nn.functional.avg_pool2d(torch.from_numpy(images.astype(np.float32)).unsqueeze(1), 2)
    return (halved / 255 - fashion_task.PIXEL_MEAN) / fashion_task.PIXEL_SD, torch.from_numpy(labels)


def start_study(file: Path, bucket: str) -> list[Connection]:
    """Start the study in a bucket, and return each site's connection."""
    agreement_lines = f'parent = "{bucket}"\nsettings_sha256 = "{read_federation(file).sha256}"\n'
    _run_command("start", str(file), "--parent", bucket, "--yes")
    connections = []
    for client in sorted(file.parent.glob("clients/*.toml")):
        state_url = client.with_suffix("").as_uri()
        # A top-level key must precede all TOML tables. The file's last table is its [[agreement]].
        client.write_text(f'trial = true\nstate = "{state_url}"\n{client.read_text()}{agreement_lines}')
        _run_command("privacy", "open", str(client))
        connections.append(fedbucket.connect(client, quiet=True))
    return connections


def measure(folder: Path, sites: dict[str, Rows], test: Rows, share: float, seed: int) -> tuple[float, float]:
    """Return the final accuracy, and the CPU seconds of all clients. Each round samples a `share` of the rows."""
    torch.manual_seed(seed)
    model = fashion_task.model()
    counts = {site: len(labels) for site, (_, labels) in sites.items()}
    file = fedbucket.new_from_model(
        folder / "study", model, counts, sampling_probability=share, loss=torch.nn.CrossEntropyLoss(), self_tuning=False
    )
    # `time_limit` is how long to wait for another call that aggregates the same round. There is no such call here.
    parent = parent_rounds.Parent(open_store((folder / "bucket").as_uri()), open_store, time_limit=0)
    connections = start_study(file, parent.store.url)
    seconds = 0.0
    while not (folder / "bucket/study/public/finished.json").exists():
        start = time.process_time()
        for connection in connections:
            with suppress(TimeoutError, StopIteration):  # no round is open, or the study has ended
                round_ = next(connection.rounds(timeout=0))
                round_.train(model, sites[connection.id])
        seconds += time.process_time() - start
        event_id = uuid.uuid4().hex
        parent_rounds.sweep(parent, event_id)
    connections[0].final_model().load_into(model)
    images, labels = test
    is_correct = model(images).argmax(dim=1) == labels
    return is_correct.float().mean().item(), seconds


def _run_command(*arguments: str) -> None:
    result = CliRunner().invoke(fedbucket_command, arguments, catch_exceptions=False)
    if result.exit_code:
        raise click.ClickException(result.output)


@click.command()
@click.option("--examples", default=50_000, show_default=True, help="The total number of examples at all sites.")
@click.option("--sites", default=5, show_default=True)
@click.option("--share", "shares", default=[1.0, 0.1], multiple=True, show_default=True)
@click.option("--runs", default=3, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(examples: int, sites: int, shares: tuple[float, ...], runs: int, out: Path | None) -> None:
    """Print the accuracy and the sites' CPU time for each --share, the fraction of the rows that a round samples."""
    torch.set_num_threads(1)
    images, labels = read_rows("train", examples)
    site_rows = {}
    for site in range(sites):  # deal the rows to the sites in turn
        site_rows[f"site-{site}"] = (images[site::sites], labels[site::sites])
    test = read_rows("t10k", 10_000)  # "t10k" is Fashion-MNIST's name for its test split
    rows = []
    for share in shares:
        accuracies = []
        times = []
        for seed in range(runs):
            with TemporaryDirectory() as folder:
                accuracy, seconds = measure(Path(folder), site_rows, test, share, seed)
            accuracies.append(round(accuracy, 4))
            times.append(seconds)
        rows.append({"share": share, "accuracies": accuracies, "client_cpu_s": round(mean(times), 1)})
    publish({"rows": rows, "conditions": {"examples": examples, "sites": sites}}, out)


if __name__ == "__main__":
    main()
