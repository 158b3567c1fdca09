"""The time to add Gaussian noise to an update, and to round the result to a lattice. Prints JSON.

    python -m benchmarks.release --parameters 1000000

The noise is computed from the operating system's random bytes. The time to draw these bytes is also reported by itself.
"""

import json
import os
import platform
import statistics
import time
from collections.abc import Callable

import click
import numpy as np

from fedbucket.client.privacy.lattice import release
from fedbucket.client.privacy.noise import system_normals

_BLOCK = 2**14  # values per call of os.urandom, at 8 bytes each


def milliseconds(action: Callable[[], object], repeats: int) -> list[float]:
    """Return the wall time of each of `repeats` runs, after one warm-up run."""
    action()
    times = []
    for _ in range(repeats):
        start = time.perf_counter()
        action()
        times.append(1e3 * (time.perf_counter() - start))
    return times


@click.command()
@click.option("--parameters", default=1_000_000, show_default=True)
@click.option("--repeats", default=15, show_default=True)
def main(parameters: int, repeats: int) -> None:
    """Time the release of one update, which runs on one core."""
    difference = np.zeros(parameters)

    def draw_random_bytes() -> list[bytes]:
        block_bytes = 8 * _BLOCK
        return [os.urandom(block_bytes) for _ in range(0, parameters, _BLOCK)]

    actions: dict[str, Callable[[], object]] = {
        "release": lambda: release(difference, noise_sd=1.0, normals=system_normals),
        "of that, os.urandom": draw_random_bytes,
    }
    rows = []
    for name, action in actions.items():
        times = milliseconds(action, repeats)
        rows.append({"name": name, "median_ms": statistics.median(times), "best_ms": min(times)})
    conditions = {
        "parameters": parameters,
        "repeats": repeats,
        "machine": platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        "numpy": np.__version__,
    }
    print(json.dumps({"conditions": conditions, "rows": rows}, indent=2))


if __name__ == "__main__":
    main()
