"""The time and memory of a function's cold start: `python -m benchmarks.cold_start`. Prints JSON.

Each deployment package is unpacked, and a new process imports its modules in the order in which a first event would:
the entry point, the handlers and the bucket's SDK. To train, a client then imports torch. A package that was built with
`--tables` imports the table learner, PyArrow and SciPy instead. The figures are cumulative, and exclude the bare
interpreter. This benchmark needs Linux.
"""

import json
import os
import platform
import statistics
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZipFile

import click

from fedbucket.deployment.cloud.packaging import package

ENTRY_MODULES = {"gcp": "main", "azure": "function_app"}
TASK = Path(__file__).parents[2] / "examples/digits/task.py"
STORE_MODULES = {"gcp": "fedbucket.protocol.stores.gcs", "azure": "fedbucket.protocol.stores.azure"}
_PACKAGE_VARIANTS = ("parent", "client", "client --tables")
MEASURE = """
import json, sys, time

def peak_mib():
    # Not ru_maxrss, which a new process inherits from its parent.
    with open("/proc/self/status") as status:
        (line,) = [line for line in status if line.startswith("VmHWM")]
    _name, kibibytes, _unit = line.split()
    return int(kibibytes) / 1024

rows = []
start = time.perf_counter()
interpreter_mib = peak_mib()
for module in sys.argv[1:]:
    __import__(module)
    seconds = time.perf_counter() - start
    rows.append({"seconds": seconds, "mib": peak_mib() - interpreter_mib, "torch": "torch" in sys.modules})
print(json.dumps(rows))
"""


@click.command()
@click.option("--repeats", default=7, show_default=True, help="The number of runs per median.")
def main(repeats: int) -> None:
    """Measure all entry points."""
    rows = []
    with TemporaryDirectory() as folder:
        for cloud in ENTRY_MODULES:
            for variant in _PACKAGE_VARIANTS:
                rows += _measure_package(cloud, variant, folder, repeats)
    conditions = {
        "repeats": repeats,
        "cores": os.cpu_count(),
        "machine": platform.processor() or platform.machine(),
        "python": platform.python_version(),
        "bytecode": "compiled before, as the clouds' builds leave it",
    }
    print(json.dumps({"conditions": conditions, "rows": rows}, indent=2))


def _measure_package(cloud: str, variant: str, folder: str, repeats: int) -> list[dict[str, Any]]:
    """Unpack the package of one of `_PACKAGE_VARIANTS`, and return the median time and memory after each import."""
    unpacked = Path(folder) / f"{cloud}-{variant}"
    is_for_tables = variant.endswith("--tables")
    tasks = [] if is_for_tables else [TASK]
    parent_zip, client_zip = package(cloud, Path(folder), tasks, tables=is_for_tables)
    zip_file = parent_zip if variant == "parent" else client_zip
    with ZipFile(zip_file) as archive:
        archive.extractall(unpacked)

    role = variant.removesuffix(" --tables")
    steps = {
        "entry point": ENTRY_MODULES[cloud],
        "first event": f"fedbucket.deployment.runtime.{role}_side",
        "its bucket's SDK": STORE_MODULES[cloud],
    }
    if is_for_tables:
        steps |= {
            "the learner": "fedbucket.table_models.additive.learner",
            "the reader": "fedbucket.tables.formats.arrow",
            "train": "scipy.special",
        }
    elif variant == "client":
        steps["train"] = "fedbucket.networks.pytorch.site_round"
    modules = list(steps.values())
    _measure_imports(unpacked, modules)  # a first run compiles the bytecode
    runs = [_measure_imports(unpacked, modules) for _ in range(repeats)]
    return [
        {
            "function": f"{cloud}_function/{variant}",
            "zip_bytes": zip_file.stat().st_size,
            "until": step,
            "seconds": round(statistics.median(run[number]["seconds"] for run in runs), 3),
            "mib": round(statistics.median(run[number]["mib"] for run in runs), 1),
            "torch": runs[0][number]["torch"],
        }
        for number, step in enumerate(steps)
    ]


def _measure_imports(unpacked: Path, modules: list[str]) -> list[dict[str, Any]]:
    """Return the cumulative seconds and MiB after each module's import, and whether torch is loaded by then."""
    environment = {**os.environ, "PYTHONPATH": str(unpacked)}
    process = subprocess.run(
        [sys.executable, "-c", MEASURE, *modules],
        cwd=unpacked,
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    rows: list[dict[str, Any]] = json.loads(process.stdout)
    return rows


if __name__ == "__main__":
    main()
