"""CPU time per downloaded gigabyte, compared with the cloud SDKs: `python -m benchmarks.download`.

fedbucket's stores and the SDKs take turns to read one object in ranges from a local server (`benchmarks.range_server`).
http.client reads straight into the buffer, and gives a lower bound on the CPU time. A second measurement runs FedAvg
through `gs://`, with that object as the model and as every update. Its baseline makes the same reads without averaging.
"""

import base64
import http.client
import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click
import numpy as np

from benchmarks.printing import publish
from fedbucket.aggregator.strategies.mean import mean_of
from fedbucket.aggregator.strategies.stripes import discard, write_data
from fedbucket.protocol.stores import ObjectInfo, Store, open_store
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import open_weights

GB = 1e9
PART = 2**23  # bytes per request, as in the SDKs' multipart transfers
FLOATS_PER_MB = 250_000
PATHS = {"gs": "bucket", "az": "emulator/container", "s3": "bucket"}
Read = Callable[[int, memoryview], object]  # given (offset, buffer), downloads len(buffer) bytes from that offset


@dataclass
class RecordingStore:
    """A store that records the key, offset, length and version of every read."""

    store: Store
    reads: list[tuple[str, int, int, str | None]] = field(default_factory=list)

    @property
    def url(self) -> str:
        return self.store.url

    def stat(self, key: str) -> ObjectInfo:
        return self.store.stat(key)

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        self.reads.append((key, offset, len(buffer), version))
        self.store.read_into(key, offset, buffer, version)


@contextmanager
def serving(file: Path) -> Iterator[str]:
    """Start the range server, point this process's SDKs at it, and yield its address."""
    command = [sys.executable, "-m", "benchmarks.clouds.range_server", str(file)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        url = server.stdout.readline().strip()
        key = base64.b64encode(bytes(32)).decode()
        os.environ |= {
            "STORAGE_EMULATOR_HOST": url,
            "AZURE_STORAGE_CONNECTION_STRING": f"AccountName=emulator;AccountKey={key};BlobEndpoint={url}/emulator",
            "AWS_ENDPOINT_URL": url,
            "AWS_DEFAULT_REGION": "us-east-1",
            **dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "none"),
        }
        try:
            yield urlsplit(url).netloc
        finally:
            server.kill()


def readers(address: str) -> dict[str, Read]:
    """Return a function that reads one byte range, for each of fedbucket's stores, each SDK, and http.client.

    Each SDK is called through its documented API, on the client object that fedbucket's store has created.
    """
    stores = {scheme: open_store(f"{scheme}://{path}") for scheme, path in PATHS.items()}
    # `vars` gives access to each store's private SDK client.
    gcs = vars(stores["gs"])
    azure = vars(stores["az"])
    s3 = vars(stores["s3"])
    connection = http.client.HTTPConnection(address)

    def read_with_http_client(offset: int, buffer: memoryview) -> None:
        connection.request("GET", "/object", headers={"Range": _range_header(offset, buffer)})
        answer = connection.getresponse()
        while len(buffer):
            bytes_read = answer.readinto(buffer)
            buffer = buffer[bytes_read:]
        answer.read()

    def google_sdk(offset: int, buffer: memoryview) -> Any:
        return gcs["_bucket"].blob("object").download_as_bytes(start=offset, end=offset + len(buffer) - 1)

    def azure_sdk(offset: int, buffer: memoryview) -> Any:
        return azure["_container"].get_blob_client("object").download_blob(offset, len(buffer)).readall()

    def amazon_sdk(offset: int, buffer: memoryview) -> Any:
        response = s3["_client"].get_object(Bucket="bucket", Key="object", Range=_range_header(offset, buffer))
        return response["Body"].read()

    def make_store_reader(store: Store) -> Read:
        # The range server always reports the version "1".
        return lambda offset, buffer: store.read_into("object", offset, buffer, version="1")

    sdks = {"google-cloud-storage": google_sdk, "azure-storage-blob": azure_sdk, "boto3": amazon_sdk}
    return {
        **{f"{scheme}://": make_store_reader(store) for scheme, store in stores.items()},
        **sdks,
        "http.client": read_with_http_client,
    }


def _range_header(offset: int, buffer: memoryview) -> str:
    return f"bytes={offset}-{offset + len(buffer) - 1}"


def time_in_turns(actions: Mapping[str, Callable[[], object]], repeats: int) -> dict[str, tuple[float, float]]:
    """Run the actions in turn, and return each one's median wall and CPU seconds. A first warm-up is not counted."""
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in actions}
    for _ in range(repeats + 1):
        for name, action in actions.items():
            wall = time.perf_counter()
            cpu = time.process_time()
            action()
            times[name].append((time.perf_counter() - wall, time.process_time() - cpu))
    return {name: _medians(samples[1:]) for name, samples in times.items()}


def _medians(samples: Sequence[tuple[float, float]]) -> tuple[float, float]:
    return statistics.median(wall for wall, _ in samples), statistics.median(cpu for _, cpu in samples)


def measure_downloads(address: str, size: int, repeats: int) -> list[dict[str, object]]:
    """Return each reader's CPU time and throughput when it reads the whole object, one range after the other."""
    buffer = memoryview(bytearray(PART))

    def read_whole_object(read: Read) -> None:
        for offset in range(0, size, PART):
            read(offset, buffer[: min(PART, size - offset)])

    downloads = {name: partial(read_whole_object, read) for name, read in readers(address).items()}
    times = time_in_turns(downloads, repeats)
    return [
        {"name": name, "cpu_seconds_per_gb": round(cpu * GB / size, 3), "gb_per_second": round(size / GB / wall, 3)}
        for name, (wall, cpu) in times.items()
    ]


def measure_averaging(members: int, workers: int, repeats: int) -> list[dict[str, object]]:
    """Time FedAvg over `members` updates ("fetch and fold"), and the same reads without arithmetic ("fetch")."""
    store = open_store("gs://bucket")
    recorder: Any = RecordingStore(store)
    file = open_weights(recorder, "object")
    recorder.reads.clear()

    def mean() -> None:
        weighted_files = [(file, weight) for weight in range(1, members + 1)]
        write_data(file, mean_of(weighted_files), discard, workers)

    mean()  # record the reads, which `fetch` then repeats
    reads = list(recorder.reads)
    longest_read = max(length for _, _, length, _ in reads)
    buffers = [memoryview(bytearray(longest_read)) for _ in range(workers)]

    def fetch_share(worker: int) -> None:
        for key, offset, length, version in reads[worker::workers]:
            store.read_into(key, offset, buffers[worker][:length], version)

    def fetch() -> None:
        with ThreadPoolExecutor(workers) as pool:
            list(pool.map(fetch_share, range(workers)))

    size = sum(length for _, _, length, _ in reads)
    times = time_in_turns({"fetch": fetch, "fetch and fold": mean}, repeats)
    fetch_seconds, _ = times["fetch"]
    return [
        {
            "name": name,
            "workers": workers,
            "seconds": round(wall, 3),
            "gb_per_second": round(size / GB / wall, 3),
            "cpu_seconds_per_gb": round(cpu * GB / size, 3),
            "ratio_to_fetch": round(wall / fetch_seconds, 3),
        }
        for name, (wall, cpu) in times.items()
    ]


@click.command()
@click.option("--megabytes", default=100, show_default=True, help="Size of the object.")
@click.option("--members", default=4, show_default=True, help="The number of updates to average.")
@click.option("--repeats", default=7, show_default=True, help="The number of runs per median.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(megabytes: int, members: int, repeats: int, out: Path | None) -> None:
    """Measure plain downloads, and then FedAvg on downloaded updates with one worker and with two."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "object"
        values = np.random.default_rng(0).standard_normal(megabytes * FLOATS_PER_MB, dtype=np.float32)
        file.write_bytes(layout.encode_header({"weight": ("F32", values.shape)}, {}) + values.tobytes())
        with serving(file) as address:
            rows = {
                "downloads": measure_downloads(address, file.stat().st_size, repeats),
                "mean": measure_averaging(members, workers=1, repeats=repeats)
                + measure_averaging(members, workers=2, repeats=repeats),
            }
    conditions = {
        "bytes": megabytes * 1_000_000,
        "bytes_a_request": PART,
        "members": members,
        "repeats": repeats,
        "machine": platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "load_average": round(os.getloadavg()[0], 1),
        "python": platform.python_version(),
        "transport": "HTTP on loopback, without TLS",
    }
    publish({"conditions": conditions, **rows}, out)


if __name__ == "__main__":
    main()
