"""The peak memory of an aggregation, by the model's size and the number of clients.

    python -m benchmarks.memory --clients 100 --megabytes 100 --json OUT
    python -m benchmarks.memory --clients 10 --megabytes 4000 --strategy fedavg

Creates a parent bucket in a folder, with one round's updates and its cohort (the record of which updates to average).
A new process then aggregates them and writes the next model, as a cloud function would. Prints that process's peak
resident memory, including Python and NumPy, and the memory that docs/specification/architecture.md predicts. One sparse
file stands in for the model and for every update.
"""

import json
import os
import platform
import re
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from benchmarks.printing import publish
from fedbucket.aggregator.next_model import commit
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.records import Cohort, StoredUpdate
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.stores import ObjectInfo
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.weights import layout

STRATEGIES: dict[str, dict[str, Any]] = {
    "fedavg": {"name": "fedavg"},
    "fedadam": {"name": "fedadam", "learning_rate": 0.1},
    "median": {"name": "median"},
    "trimmed-mean": {"name": "trimmed-mean", "byzantine": 1},
    "multi-krum": {"name": "multi-krum", "byzantine": 1},
}
MIB = 2**20
_BYTES_PER_DISTANCE = 150  # multi-Krum keeps the distance between every two updates
_HANDLER_MIB = 4  # records, headers, the store and the output buffer
_MIB_PER_TENSOR = 2000 / MIB  # for parsing a header, once for all files with the same layout
_FLOATS_PER_MB = 250_000


class Bucket(FileStore):
    """A folder that claims, like a cloud bucket, that an object cannot change without getting a new version.

    The aggregator then does not hash the updates again.
    """

    def stat(self, key: str) -> ObjectInfo:
        return replace(super().stat(key), forgeable=False)


def prepare(bucket: FileStore, settings: FederationSettings, megabytes: int, num_tensors: int) -> None:
    """Write the settings, a model of `num_tensors` tensors, and the updates and the cohort of round 0."""
    shape = (megabytes * _FLOATS_PER_MB // num_tensors,)
    shapes = {f"layer.{number:05d}": ("F32", shape) for number in range(num_tensors)}
    header = layout.encode_header(shapes, {"federation": settings.name, "round": "0"})
    bucket.create(str(keys.Settings(settings.name)), settings.to_bytes())
    model = bucket.root / str(keys.Model(settings.name, 0))
    model.parent.mkdir(parents=True, exist_ok=True)
    model.write_bytes(header)
    os.truncate(model, layout.size_of(header))  # extends the file with zeros to the size that the header describes
    updates = {client: str(keys.Answer(settings.name, client, 0)) for client in settings.roster}
    for key in updates.values():
        (bucket.root / key).parent.mkdir(parents=True)
        (bucket.root / key).hardlink_to(model)
    # Each new hard link changes the file's version, so the versions are read only now.
    members = [_describe_update(bucket, client, key) for client, key in updates.items()]
    cohort = Cohort(
        federation=settings.name,
        round=0,
        members=tuple(members),
        void=False,
        rejected={},
        withdrawn=(),
        absent=(),
        frozen_by="a benchmark",
    )
    bucket.create(str(keys.Cohort(settings.name, 0)), cohort.to_bytes())


def _describe_update(bucket: FileStore, client: str, key: str) -> StoredUpdate:
    """Return an update's entry in the cohort. Its digest is a placeholder, which is never checked (see `Bucket`)."""
    info = bucket.stat(key)
    return StoredUpdate(
        client=client, key=key, version=info.version, size=info.size, sha256=sha256(b""), num_examples=100, norm=0.0
    )


def work(root: Path, workers: int) -> dict[str, float]:
    """Aggregate round 0, and return the time taken and this process's peak memory before and after."""
    bucket = Bucket(root)
    settings = FederationSettings.from_bytes(bucket.read("memory/public/federation.json"), "federation.json")
    cohort = Cohort.from_bytes(bucket.read(str(keys.Cohort("memory", 0))), "cohort.json")
    mib_after_imports = peak_mib()
    start = time.perf_counter()
    commit(bucket, settings, cohort, workers)
    return {"seconds": round(time.perf_counter() - start, 2), "imported_mib": mib_after_imports, "peak_mib": peak_mib()}


def peak_mib() -> float:
    """Return the peak resident memory of this process. `getrusage` would include the peak of its parent process."""
    status = Path("/proc/self/status").read_text(encoding="ascii")
    (kibibytes,) = re.findall(r"VmHWM:\s*(\d+)", status)
    return round(int(kibibytes) / 1024, 1)


def computed_mib(strategy: str, clients: int, workers: int) -> float:
    """Return the memory that the manual promises for aggregating float32 updates, without the imports.

    The figures are copied from "Aggregation memory" in docs/specification/architecture.md, so that this benchmark
    tests them.
    """
    match strategy:
        case "fedavg":
            return 11 * workers
        case "fedadam":
            return 28 * workers + 1
        case "multi-krum":
            distances_mib = _BYTES_PER_DISTANCE * clients**2 / MIB
            return (23 + 24 / clients) * workers + distances_mib
        case _:  # the median and the trimmed mean
            return (10 + 40 / clients) * workers


@click.command()
@click.option("--clients", default=100, show_default=True)
@click.option("--megabytes", default=100, show_default=True, help="The size of each float32 weight file.")
@click.option("--tensors", "num_tensors", default=20, show_default=True)
@click.option("--strategy", type=click.Choice(list(STRATEGIES)), default="fedavg", show_default=True)
@click.option("--workers", default=1, show_default=True)
@click.option("--folder", type=click.Path(path_type=Path), help="Where to put the bucket. Default: a temporary folder.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
@click.option("--worker", "root", type=click.Path(path_type=Path), hidden=True)
def main(
    clients: int,
    megabytes: int,
    num_tensors: int,
    strategy: str,
    workers: int,
    folder: Path | None,
    out: Path | None,
    root: Path | None,
) -> None:
    """Measure the peak memory of one aggregation, and print it with the predicted memory."""
    if root is not None:  # this is the subprocess that the code below starts
        print(json.dumps(work(root, workers)))
        return
    content = {
        "name": "memory",
        "rounds": 1,
        "round": {"quorum": clients, "deadline": "1d"},
        "train": {"learning_rate": 1.0},
        "strategy": STRATEGIES[strategy],
        "privacy": {"mechanism": "none"},
        "client": [{"id": f"client-{number:04d}", "examples": 100} for number in range(clients)],
    }
    with TemporaryDirectory(dir=folder) as scratch:
        bucket = FileStore(Path(scratch) / "bucket")
        prepare(bucket, validate(FederationSettings, content, "benchmark"), megabytes, num_tensors)
        command = [
            sys.executable,
            "-m",
            "benchmarks.aggregation.memory",
            "--worker",
            str(bucket.root),
            "--workers",
            str(workers),
        ]
        process = subprocess.run(command, capture_output=True, text=True, check=True)
    options = {
        "clients": clients,
        "megabytes": megabytes,
        "tensors": num_tensors,
        "strategy": strategy,
        "workers": workers,
    }
    machine = {"python": platform.python_version(), "cores": os.cpu_count(), "store": "file://"}
    figures = options | machine | json.loads(process.stdout)
    strategy_mib = computed_mib(strategy, clients, workers)
    header_mib = num_tensors * _MIB_PER_TENSOR
    figures["computed_mib"] = round(figures["imported_mib"] + strategy_mib + _HANDLER_MIB + header_mib, 1)
    publish(figures, out)


if __name__ == "__main__":
    main()
