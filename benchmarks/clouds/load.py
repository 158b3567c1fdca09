"""A flood of events at the parent: `python -m benchmarks.load --clients 100 --duplicates 10 --seconds 10`.

All clients upload first. Each upload's event is then delivered ten times, in random order, evenly over ten seconds. The
parent's function runs locally against a Cloud Storage emulator, and events queue while all its instances are busy.

Prints JSON: the numbers of acknowledged events and of aggregations, the function's memory, and the model's digest. That
digest must be the same as when each event is delivered once. All processes share this machine's cores, so the times do
not predict the times in a cloud.
"""

import os
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from threading import Condition
from typing import Any

import click
import numpy as np

from benchmarks.clouds.round import BUCKET, NAME, client_id, conditions, memory, settings, unpack_parent_package
from benchmarks.printing import publish
from emulation import DeliveryAttempt, Host, PubSub, Router, gcp_function, gcs
from fedbucket.aggregator import rounds
from fedbucket.local.emulators.results import read_log
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol import keys
from fedbucket.protocol.stores import Store, open_store
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout

_WARM_SHARE = 1 / 10  # after this share of the events, all imports are done, and memory should stay flat


class Flood:
    """Holds back the events of uploaded updates, sends them as a flood, and counts the acknowledgements."""

    def __init__(self) -> None:
        self.uploads: dict[str, Mapping[str, Any]] = {}
        self.acknowledged = 0
        self.failed_attempts = 0
        self._changed = Condition()

    def hold_if_update(self, resource: Mapping[str, Any]) -> bool:
        """Keep a new object's event for later if the object is an update, and return whether the event was kept."""
        if not isinstance(keys.parse(resource["name"]), keys.Answer):
            return False
        with self._changed:
            self.uploads[resource["name"]] = resource
            self._changed.notify_all()
        return True

    def count_attempt(self, attempt: DeliveryAttempt) -> None:
        with self._changed:
            if attempt.outcome != "done":
                self.failed_attempts += 1
            elif attempt.created.key in self.uploads:
                self.acknowledged += 1
            self._changed.notify_all()

    def wait_for_uploads(self, count: int) -> None:
        """Wait until `count` updates were seen."""
        with self._changed:
            self._changed.wait_for(lambda: len(self.uploads) >= count)

    def wait_for_acknowledged(self, count: int) -> None:
        """Wait until `count` events of updates were acknowledged."""
        with self._changed:
            self._changed.wait_for(lambda: self.acknowledged >= count)

    def run(self, router: Router, duplicates: int, seconds: float) -> int:
        """Send each held event `duplicates` times, evenly over `seconds`, and return the number of events."""
        events = [resource for _, resource in sorted(self.uploads.items())] * duplicates
        Random(0).shuffle(events)
        start = time.monotonic()
        for number, resource in enumerate(events):
            due = start + seconds * number / len(events)
            time.sleep(max(0.0, due - time.monotonic()))
            router.gcs_object(resource)
        return len(events)


@click.command()
@click.option("--clients", default=100, show_default=True)
@click.option("--duplicates", default=10, show_default=True, help="Deliveries of each upload's event.")
@click.option("--seconds", default=10.0, show_default=True, help="The time over which the events are spread.")
@click.option("--parameters", default=100_000, show_default=True, help="The model's number of float32 weights.")
@click.option("--instances", default=2, show_default=True, help="Processes of the parent's function.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(clients: int, duplicates: int, seconds: float, parameters: int, instances: int, out: Path | None) -> None:
    """Send the coordinator's function a flood of duplicate events, and print how it copes."""
    with TemporaryDirectory() as folder, ExitStack() as running:
        flood = Flood()
        router = running.enter_context(Router(on_attempt=flood.count_attempt))

        def on_created(resource: Mapping[str, Any]) -> None:
            if not flood.hold_if_update(resource):
                router.gcs_object(resource)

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
        store = open_store(f"gs://{BUCKET}")
        expected_digest = _upload(store, clients, parameters)
        flood.wait_for_uploads(clients)
        result = {
            "conditions": {**conditions(clients, parameters, instances), "duplicates": duplicates, "in_s": seconds},
            **_measure_flood(flood, router, host, duplicates, seconds),
            "dead_letters": len(router.dead_letters),
            **_outcome(store, logs, expected_digest),
        }
    publish(result, out)


def _measure_flood(flood: Flood, router: Router, host: Host, duplicates: int, seconds: float) -> dict[str, Any]:
    """Send the events, and return how fast they were acknowledged and the memory of the largest process."""

    def largest_mib(field: str) -> float:
        """Return the current ("VmRSS") or the peak ("VmHWM") memory of the function's largest process."""
        return max(memory(host.pid or 0, field))  # `pid` is None only before the start and after a kill

    def measure_warm_mib() -> float:
        flood.wait_for_acknowledged(int(_WARM_SHARE * len(flood.uploads) * duplicates))
        return largest_mib("VmRSS")

    def send() -> tuple[int, float]:
        count = flood.run(router, duplicates, seconds)
        return count, time.monotonic() - start

    start = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        warm_mib = measure_warm_mib()
        event_count, sending_seconds = sending.result()
    flood.wait_for_acknowledged(event_count)
    while not router.idle:  # wait for the events of the receipts and of the model
        time.sleep(0.1)
    return {
        "events": event_count,
        "sent_in_seconds": round(sending_seconds, 1),
        "acknowledged": flood.acknowledged,
        "all_acknowledged_after_seconds": round(time.monotonic() - start, 1),
        "failed_attempts": flood.failed_attempts,
        "mib_of_a_function_process": {
            "warm": round(warm_mib, 1),
            "at_the_end": round(largest_mib("VmRSS"), 1),
            "peak": round(largest_mib("VmHWM"), 1),
        },
    }


def _outcome(store: Store, logs: Path, expected_digest: str) -> dict[str, Any]:
    models = [info.key for info in store.list(f"{NAME}/public/models/")]
    (new_model,) = [key for key in models if key != str(keys.Model(NAME, 0))]
    messages = (line.get("message", "") for line in read_log(logs))
    return {
        "aggregations_begun": sum("aggregating" in message for message in messages),
        "models_made": len(models) - 1,
        "model": sha256(store.read(new_model)).hexdigest(),
        "model_of_a_parent_told_once": expected_digest,
    }


def _upload(store: Store, clients: int, parameters: int) -> str:
    """Upload all updates, and return the SHA-256 that the next model should have.

    That digest comes from a reference parent in memory, which handles each update exactly once.
    """
    federation = settings(clients)
    reference_store = MemoryStore(time.time)
    parent = rounds.Parent(reference_store, lambda _: reference_store, time_limit=0)
    weights = {"weight": np.random.default_rng(0).normal(size=parameters).astype(np.float32)}
    initial_model = layout.dump(weights, {"federation": NAME, "round": "0"})
    for bucket in (store, reference_store):
        rounds.start(bucket, federation, initial_model)
    for number in range(clients):
        weights["weight"] += np.float32(0.001)  # gives each client a different update
        client = client_id(number)
        key = keys.Answer(NAME, client, 0)
        update = layout.dump(weights, {"federation": NAME, "round": "0", "client": client})
        for bucket in (store, reference_store):
            bucket.create(str(key), update)
        rounds.record(parent, key)
    rounds.aggregate(parent, NAME, 0, event_id="once")
    return sha256(reference_store.read(str(keys.Model(NAME, 1)))).hexdigest()


if __name__ == "__main__":
    main()
