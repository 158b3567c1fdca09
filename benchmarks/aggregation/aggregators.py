"""Time one aggregator once: `python -m benchmarks.aggregation.aggregators NAME …` prints one line of JSON.

`aggregate.py` starts this script in the aggregator's own virtual environment (`benchmarks.environments`). Each
aggregator starts from the bytes that it would receive over the network, and ends with the bytes that it would send:

- fedbucket: weight files in a store.
- Flower: the protobuf messages that its messaging API, `Grid`, pulls and pushes.
- NVFlare: the payloads that its network endpoints ("cells") exchange.

The received bytes are prepared beforehand, and count towards neither the time nor the memory.
"""

import argparse
import json
import resource
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.aggregation.aggregation_task import Prepared, Task, examples
from benchmarks.aggregation.flower_aggregation import flower_aggregate, flower_arrayrecords
from benchmarks.aggregation.nvflare_aggregation import nvflare_in_time

_MEMORY_POLL_SECONDS = 0.005


class Sink:
    """Stands in for a store's writer. The buffer is preallocated, because a real writer also knows the file's size."""

    def __init__(self, size: int) -> None:
        self.data = np.empty(size, np.uint8)
        self._written = 0

    def write(self, data: bytes | memoryview) -> None:
        self.data[self._written : self._written + len(data)] = np.frombuffer(data, np.uint8)
        self._written += len(data)


def fedbucket(task: Task) -> Prepared:
    """Prepare fedbucket's aggregation, which copies the updates from an in-memory store and writes a model file."""
    from fedbucket.aggregator.strategies.mean import mean_of
    from fedbucket.aggregator.strategies.multi_krum import select_nearest
    from fedbucket.aggregator.strategies.robust import median_of, trimmed_mean_of
    from fedbucket.aggregator.strategies.stripes import model_header, write_data
    from fedbucket.protocol.stores.memory import MemoryStore
    from fedbucket.protocol.weights import layout
    from fedbucket.protocol.weights.file import open_weights
    from fedbucket.protocol.weights.layout import TensorCache

    class CopyingStore(MemoryStore):
        def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
            # NumPy releases the GIL while it copies, as a read from a socket does.
            data = self.read(key, version, limit=sys.maxsize)
            np.frombuffer(buffer, np.uint8)[:] = np.frombuffer(data, np.uint8, count=len(buffer), offset=offset)

    store = CopyingStore(lambda: 0.0)  # the clock is irrelevant here
    store.create("model", layout.dump(task.parts(0), {}))  # number 0 is the global model, and clients count from 1
    for client, (arrays, _) in enumerate(task.received, start=1):
        store.create(str(client), layout.dump(arrays, {"client": str(client)}))
    counts = [examples(client) for client in range(1, task.clients + 1)]

    def aggregate() -> NDArray[np.uint8]:
        model = open_weights(store, "model")
        cache = TensorCache()
        client_numbers = range(1, task.clients + 1)
        files = [open_weights(store, str(client), tensor_cache=cache) for client in client_numbers]
        clients = task.clients
        byzantine = task.byzantine
        match task.rule:
            case "mean":
                rule = mean_of(list(zip(files, counts, strict=True)))
            case "median":
                rule = median_of(files)
            case "trimmed-mean":
                rule = trimmed_mean_of(files, byzantine)
            case _:  # multi-Krum
                # Computing the norms is not timed: in production, they are known from validating each update.
                # √parameters is an upper bound, because all weights lie within ±0.5, and so differ by at most 1.
                norms = [float(task.parameters) ** 0.5] * clients
                selected = select_nearest(model, files, norms, byzantine, clients - byzantine, task.threads)
                rule = mean_of([(files[index], 1) for index in selected])
        sink = Sink(model.layout.size)
        sink.write(model_header(model, {}))
        write_data(model, rule, sink.write, task.threads)
        return sink.data

    def decode(file: NDArray[np.uint8]) -> NDArray[np.float32]:
        tensors = layout.load(file.tobytes())
        return np.concatenate(list(tensors.values()))

    return aggregate, decode


# Each entry returns the function to time, and a function that decodes its output into the model's weights.
AGGREGATORS: dict[str, Callable[[Task], Prepared]] = {
    "fedbucket": fedbucket,
    "Flower aggregate": flower_aggregate,
    "Flower aggregate_arrayrecords": flower_arrayrecords,
    "NVFlare in-time accumulation": partial(nvflare_in_time, downloads=True),
    "NVFlare in-time accumulation, one message": partial(nvflare_in_time, downloads=False),
}


class PeakMemory:
    """Polls this process's resident memory every few milliseconds during a `with` block."""

    def __init__(self) -> None:
        self.before = _resident_mib()
        self.highest = self.before
        self._done = threading.Event()
        self._watcher = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> "PeakMemory":
        self._watcher.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._watcher.join()

    def _watch(self) -> None:
        while not self._done.wait(_MEMORY_POLL_SECONDS):
            self.highest = max(self.highest, _resident_mib())

    @property
    def mib(self) -> float:
        """The peak resident memory minus the memory at the start, in MiB."""
        return max(self.highest, _resident_mib()) - self.before


def _resident_mib() -> float:
    _, resident_pages, *_ = Path("/proc/self/statm").read_text().split()
    return int(resident_pages) * resource.getpagesize() / 2**20


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("name", choices=AGGREGATORS)
    parser.add_argument("--clients", type=int, required=True)
    parser.add_argument("--parameters", type=int, required=True)
    parser.add_argument("--tensors", type=int, required=True)
    parser.add_argument("--rule", required=True)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--result", type=Path, help="Also write the global model to this .npy file.")
    options = parser.parse_args()
    task = Task(options.clients, options.parameters, options.tensors, options.rule, options.threads)
    aggregate, decode = AGGREGATORS[options.name](task)
    with PeakMemory() as peak:
        wall_start = time.perf_counter()
        cpu_start = time.process_time()
        output = aggregate()
        wall = time.perf_counter() - wall_start
        cpu = time.process_time() - cpu_start
    if options.result is not None:
        np.save(options.result, decode(output))
    json.dump({"seconds": wall, "cpu_seconds": cpu, "peak_mib": peak.mib}, sys.stdout)


if __name__ == "__main__":
    main()
