"""One round of many clients, from their last upload to the global model: `python -m benchmarks.round --clients 100`.

The parent's function runs locally against a Cloud Storage emulator, triggered by events. This process uploads synthetic
updates. Prints JSON: seconds, the function's peak memory, and the bucket's requests and bytes. All processes share this
machine's cores, so the times do not predict the times in a cloud.
"""

import json
import os
import platform
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Condition
from typing import Any
from urllib.request import urlopen
from zipfile import ZipFile

import click
import numpy as np

from benchmarks.printing import publish
from emulation import PubSub, Router, gcp_function, gcs
from fedbucket.aggregator import rounds
from fedbucket.deployment.cloud.packaging import package
from fedbucket.local.emulators.results import read_log
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol import keys
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.stores import Store, open_store
from fedbucket.protocol.weights import layout

NAME = "round"
BUCKET = "parent"
WIDTH = 1000  # the model is one matrix with this many columns


class CreationTimes:
    """The time at which each object of the emulator was created."""

    def __init__(self) -> None:
        self.when: dict[str, float] = {}
        self._changed = Condition()

    def record(self, key: str) -> None:
        with self._changed:
            self.when.setdefault(key, time.perf_counter())
            self._changed.notify_all()

    def wait(self, prefix: str, count: int) -> None:
        """Wait until `count` objects have this prefix."""

        def count_objects() -> int:
            return sum(key.startswith(prefix) for key in self.when)

        with self._changed:
            self._changed.wait_for(lambda: count_objects() >= count)


@click.command()
@click.option("--clients", default=100, show_default=True)
@click.option("--parameters", default=6_600_000, show_default=True, help="The model's number of float32 weights.")
@click.option("--instances", default=2, show_default=True, help="Processes of the parent's function.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(clients: int, parameters: int, instances: int, out: Path | None) -> None:
    """Measure one round."""
    with TemporaryDirectory() as folder, ExitStack() as running:
        created = CreationTimes()
        router = running.enter_context(Router())

        def on_created(resource: Mapping[str, Any]) -> None:
            router.gcs_object(resource)
            created.record(resource["name"])

        environment = dict(running.enter_context(gcs(on_created)))
        os.environ.update(environment)
        make_bucket(f"gs://{BUCKET}")
        environment["FEDBUCKET_PARENT"] = f'bucket = "gs://{BUCKET}"\n'
        source = unpack_parent_package(Path(folder))
        logs = Path(folder) / "logs"
        logs.mkdir()
        host = running.enter_context(
            gcp_function(source, "on_object", environment, logs / "parent.log", instances=instances)
        )
        router.subscribe(PubSub(BUCKET, host))
        traffic_before, seconds = _run_round(open_store(f"gs://{BUCKET}"), clients, parameters, created, environment)
        traffic_after = _read_traffic(environment)
        assert host.pid is not None, "the function is still running"
        result = {
            "conditions": conditions(clients, parameters, instances),
            "last_upload_to_model_seconds": round(seconds, 3),
            "steps": _steps(logs, clients),
            "peak_mib_of_a_function_process": round(max(memory(host.pid, "VmHWM")), 1),
            "parent_requests": traffic_after["requests"] - traffic_before["requests"],
            "whole_round": traffic_after,
        }
    publish(result, out)


def _run_round(
    store: Store, clients: int, parameters: int, created: CreationTimes, environment: Mapping[str, str]
) -> tuple[dict[str, int], float]:
    """Upload all updates. Return the traffic before the last upload, and the seconds from that upload to model 1."""
    random = np.random.default_rng(0)
    weights = {"weight": random.normal(size=(parameters // WIDTH, WIDTH)).astype(np.float32)}
    rounds.start(store, settings(clients), layout.dump(weights, {"federation": NAME, "round": "0"}))
    for number in range(clients):
        if number == clients - 1:  # only the last upload is timed, so wait until the others are recorded
            created.wait(keys.receipts(NAME, 0), clients - 1)
            traffic_before = _read_traffic(environment)
        client = client_id(number)
        weights["weight"] += np.float32(0.001)
        key = str(keys.Answer(NAME, client, 0))
        store.create(key, layout.dump(weights, {"federation": NAME, "round": "0", "client": client}))
    model = str(keys.Model(NAME, 1))
    created.wait(model, count=1)
    last_update = str(keys.Answer(NAME, client_id(clients - 1), 0))
    return traffic_before, created.when[model] - created.when[last_update]


def settings(clients: int) -> FederationSettings:
    """Return the settings of a federation in which each client declares a different number of examples."""
    content = {
        "name": NAME,
        "rounds": 10,
        "round": {"quorum": clients, "deadline": 3600},
        "train": {"learning_rate": 0.1},
        "privacy": {"mechanism": "none"},
        "client": [{"id": client_id(number), "examples": 100 + number} for number in range(clients)],
    }
    return validate(FederationSettings, content, "benchmark")


def client_id(number: int) -> str:
    """Return a client's name."""
    return f"client-{number:04d}"


def unpack_parent_package(folder: Path) -> Path:
    """Return a folder with the parent's package for Google Cloud, unpacked below `folder`."""
    (zip_,) = package("gcp", folder, tasks=[])
    with ZipFile(zip_) as content:
        content.extractall(folder / "parent")
    return folder / "parent"


def _read_traffic(environment: Mapping[str, str]) -> dict[str, int]:
    """Return the emulator's counts of the requests and bytes that it has served so far."""
    with urlopen(environment["STORAGE_EMULATOR_HOST"] + "/emulator/served") as answer:
        traffic: dict[str, int] = json.load(answer)
    return traffic


def _steps(logs: Path, clients: int) -> dict[str, Any]:
    """Read from the function's log how long it took to validate the last update, and to aggregate."""
    finished_steps = [line for line in read_log(logs) if line.get("outcome") == "done"]
    last_client = client_id(clients - 1)
    record_steps = [line for line in finished_steps if line["step"] == "record"]
    last_update_seconds = [line["seconds"] for line in record_steps if line["client"] == last_client]
    return {
        "record_of_the_last_update": last_update_seconds[0] if last_update_seconds else None,
        "aggregate": max((line["seconds"] for line in finished_steps if line["step"] == "aggregate"), default=None),
    }


def memory(group: int, field: str) -> list[float]:
    """Return the resident MiB of each process in a process group. `field` is "VmHWM" (peak) or "VmRSS" (current)."""
    sizes = []
    for status in Path("/proc").glob("[0-9]*/status"):
        try:
            if os.getpgid(int(status.parent.name)) == group:
                lines = status.read_text().splitlines()  # such as "VmRSS: 1234 kB"
                fields = dict(line.split(":", 1) for line in lines)
                kibibytes, _unit = fields[field].split()
                sizes.append(int(kibibytes) / 1024)
        except OSError, KeyError:
            continue  # the process has exited
    return sizes


def conditions(clients: int, parameters: int, instances: int) -> dict[str, Any]:
    """Return the benchmark's sizes and the machine."""
    actual_parameters = parameters // WIDTH * WIDTH  # the model's matrix has only whole rows
    return {
        "clients": clients,
        "parameters": actual_parameters,
        "mb_each": round(actual_parameters * 4 / 1e6, 1),
        "instances": instances,
        "cores": os.cpu_count(),
        "machine": platform.processor() or platform.machine(),
        "python": platform.python_version(),
        "storage": "an emulator of GCS in memory, on the same cores",
        "updates": "synthetic, and different for each client",
    }


if __name__ == "__main__":
    main()
