"""Whole federations of real models: here, in Flower's and pfl-research's simulations, and in a plain PyTorch loop.

    python -m benchmarks.real_models --quick --json OUT
    python -m benchmarks.real_models --task resnet-11m --system fedbucket --system limit
    python -m benchmarks.real_models --task clients-1000 --system fedbucket-simulate --json OUT

Every system runs in a process of its own, in turn; medians are reported. "limit" is the faster of the plain loop in one
process and in two, each with one thread, as fedbucket's workers have. All evaluate each global model on the same test
rows; nobody trains a baseline. Flower and pfl-research live in environments of their own under --cache, which borrow
this one's torch; one that cannot be installed is left out, with a word. `fedbucket-simulate` is `fedbucket run
--simulate`.
`lora` needs transformers and peft here (`fedbucket new --template lora-text` says how).
"""

import ctypes
import json
import os
import platform
import resource
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any

import click
import numpy as np
import torch

from benchmarks.environments import flower_simulation_python, pfl_python
from benchmarks.printing import publish
from benchmarks.real_tasks import TRAININGS, Training, accuracy_of, begin, installed, trained

ROOT = Path(__file__).parents[2]
_SUBREAPER = 36  # PR_SET_CHILD_SUBREAPER of <sys/prctl.h>
QUICK = ("mlp-1m", "lora")
SYSTEMS = ("fedbucket", "fedbucket-simulate", "limit", "flower", "pfl")
_PEERS = {"flower": flower_simulation_python, "pfl": pfl_python}
_TASK = """
import sys
sys.path.insert(0, {root!r})
import numpy as np, torch
from torch.utils.data import TensorDataset
from benchmarks.real_tasks import TRAININGS

def model():
    return TRAININGS[{name!r}].model()

def data(source, split):
    return None if split == "validation" else TensorDataset(*torch.load(source))
"""


def fedbucket(name: str, folder: Path, options: Sequence[str] = ()) -> dict[str, Any]:
    """Run the federation by `fedbucket run`, with these options, and return what it says of itself."""
    training = TRAININGS[name]
    write_federation(name, training, folder / name)
    command = [str(Path(sys.executable).with_name("fedbucket")), "run", str(folder / name / "federation.toml")]
    _, taken = _follow([*command, *options, "--no-baselines", "--out", str(folder / "run")])
    summary = json.loads((folder / "run/summary.json").read_text())
    lines = [json.loads(line) for line in (folder / "run/rounds.jsonl").read_text().splitlines()]
    ends = [max(span[3] for span in line["spans"] if span[0] == "aggregate") for line in lines]
    update = next((folder / "run/buckets/parent" / name / "updates").rglob("*.safetensors"), None)
    return taken | {  # of the command alone: this process has imported torch to write the data
        "round_s": statistics.median(np.diff(ends)),
        "accuracy": summary["federated_accuracy"],
        "left_mb": sum(file.stat().st_size for file in (folder / "run").rglob("*") if file.is_file()) / 1e6,
        "update_mb": update.stat().st_size / 1e6 if update else None,
    }


def write_federation(name: str, training: Training, folder: Path) -> None:
    """Write the settings, the task and the data of a training into a new folder."""
    (folder / "clients").mkdir(parents=True)
    (folder / "task.py").write_text(_TASK.format(root=str(ROOT), name=name))
    batch = f"batch_size = {training.batch}\n" if training.batch else ""
    settings = f'name = "{name}"\nrounds = {training.rounds}\n[round]\nquorum = {training.clients}\ndeadline = "1h"\n'
    settings += f'[train]\nlearning_rate = {training.learning_rate}\n{batch}[privacy]\nmechanism = "none"\n'
    for client in range(training.clients + 1):
        torch.save(training.data(client), folder / f"{client}.pt")
    for client in range(training.clients):
        settings += f'[[client]]\nid = "client-{client}"\nexamples = {training.rows}\n'
        agreement = f'[[agreement]]\nfederation = "{name}"\ntask = "../task.py"\nmechanisms = ["none"]\n'
        (folder / f"clients/client-{client}.toml").write_text(
            f'id = "client-{client}"\ndata = "../{client}.pt"\n{agreement}'
        )
    (folder / "federation.toml").write_text(settings)
    (folder / "local.toml").write_text(f'test = "{training.clients}.pt"\n')


def plain(name: str, processes: int) -> dict[str, Any]:
    """Run the same trainings in a loop, on `processes` processes."""
    training = TRAININGS[name]
    weights = begin(name)
    ends = [time.perf_counter()]
    accuracy = 0.0
    with ProcessPoolExecutor(processes, get_context("spawn"), torch.set_num_threads, (1,)) as pool:
        take = pool.map if processes > 1 else map
        for _ in range(training.rounds):
            clients = range(training.clients)
            found = list(take(trained, [name] * len(clients), clients, [weights] * len(clients)))
            weights = {key: torch.from_numpy(np.mean([each[key].numpy() for each in found], axis=0)) for key in weights}
            accuracy = accuracy_of(name, weights)
            ends.append(time.perf_counter())
    return {"round_s": statistics.median(np.diff(ends[1:])), "accuracy": accuracy}


class Watch(threading.Thread):
    """Follows the memory of a process and of all that it started.

    Attributes:
        memory_mib: the greatest sum of their proportional shares (PSS).
    """

    def __init__(self, process: int) -> None:
        super().__init__(daemon=True)
        self._process = process
        self.memory_mib = 0.0

    def run(self) -> None:
        """Look twice a second until the process has ended."""
        while Path(f"/proc/{self._process}").exists():
            self.memory_mib = max(self.memory_mib, sum(map(_shared, _family(self._process))))
            time.sleep(0.5)


def _family(process: int) -> list[int]:
    try:
        children = Path(f"/proc/{process}/task/{process}/children").read_text().split()
    except OSError:
        return []
    return [process, *(each for child in children for each in _family(int(child)))]


def _shared(process: int) -> float:
    try:
        lines = Path(f"/proc/{process}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0.0
    return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


def _follow(command: Sequence[str], watched: bool = True) -> tuple[str, dict[str, float]]:
    """Run a command, and return what it says and what it takes: its seconds, processor seconds, memory and disk."""
    with TemporaryFile() as out:  # and no pipe, which Flower's actors keep open after its end
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        began = time.perf_counter()
        process = subprocess.Popen(command, stdout=out, stderr=subprocess.STDOUT, cwd=ROOT)
        watch = Watch(process.pid)
        if watched:
            watch.start()
        process.wait()
        total = time.perf_counter() - began
        with suppress(ChildProcessError):  # what it has started may end after it
            while True:
                os.wait()
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        out.seek(0)
        said = out.read().decode()
    if process.returncode:
        raise click.ClickException(f"{' '.join(command)}: {said[-2000:]}")
    cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    written = (after.ru_oublock - before.ru_oublock) * 512 / 1e6  # Linux counts blocks of 512 bytes
    return said, {"total_s": total, "cpu_s": cpu, "memory_mib": watch.memory_mib, "written_mb": written}


def _adopt() -> None:
    """Become the parent of all processes that outlive the one which started them, so that `os.wait` counts them."""
    if ctypes.CDLL(None).prctl(_SUBREAPER, 1, 0, 0, 0):
        raise OSError("prctl: expected Linux")


def measure(name: str, system: str, cache_folder: Path) -> dict[str, Any]:
    """Return the row of one run, in a process of its own."""
    if system in _PEERS:
        python = _PEERS[system](cache_folder)
    else:
        python = Path(sys.executable)
    if system in _PEERS:
        script = [f"benchmarks.training.{system}_simulation"]
    else:
        script = ["benchmarks.training.real_models", "--worker", system]
    watched = not system.startswith("fedbucket")  # `fedbucket` watches its command itself, and each look takes time
    said, taken = _follow([str(python), "-W", "ignore", "-m", *script, "--task", name], watched)
    found: dict[str, Any] = json.loads(next(line for line in said.splitlines() if '"round_s"' in line))
    return taken | found


def _is_there(system: str, cache_folder: Path) -> bool:
    """Return whether a peer is installed, after trying to install it; say so if it cannot be."""
    try:
        _PEERS[system](cache_folder)
    except subprocess.CalledProcessError as error:
        click.echo(f"{system}: left out: it could not be installed: {error}", err=True)
        return False
    return True


def row(name: str, system: str, runs: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the medians of all runs."""
    figures = {
        key: round(statistics.median(run[key] for run in runs), 3) for key in runs[0] if runs[0][key] is not None
    }
    return {"task": name, "system": system} | figures


@click.command()
@click.option("--task", "tasks", multiple=True, type=click.Choice(list(TRAININGS)), help="By default all.")
@click.option("--system", "systems", multiple=True, type=click.Choice(SYSTEMS), help="By default all.")
@click.option("--quick", is_flag=True, help=f"Only {' and '.join(QUICK)}.")
@click.option("--repeats", default=3, show_default=True)
@click.option(
    "--cache", "folder", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True
)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
@click.option("--worker", hidden=True)
def main(
    tasks: tuple[str, ...],
    systems: tuple[str, ...],
    quick: bool,
    repeats: int,
    folder: Path,
    out: Path | None,
    worker: str | None,
) -> None:
    """Compare them."""
    _adopt()
    if worker:
        with TemporaryDirectory() as place:
            options = ["--simulate"] if worker.endswith("simulate") else []
            if worker.isdecimal():
                found = plain(tasks[0], int(worker))
            else:
                found = fedbucket(tasks[0], Path(place), options)
            print(json.dumps(found))
        return
    there = [system for system in systems or SYSTEMS if system not in _PEERS or _is_there(system, folder)]
    rows: list[dict[str, Any]] = []
    for name in tasks or (QUICK if quick else tuple(TRAININGS)):
        if not installed(name):
            click.echo(f"{name}: left out: `fedbucket new --template lora-text` says what it needs", err=True)
            continue
        chosen = [system for system in there if name != "lora" or system not in _PEERS]
        kinds = [kind for system in chosen for kind in (("1", "2") if system == "limit" else (system,))]
        runs: dict[str, list[dict[str, Any]]] = {kind: [] for kind in kinds}
        for _ in range(repeats):
            for kind in kinds:
                runs[kind].append(measure(name, kind, folder))
        found = {kind: row(name, kind, runs[kind]) for kind in kinds}
        if "limit" in chosen:
            found["limit"] = min((found.pop(kind) for kind in "12"), key=lambda each: each["total_s"]) | {
                "system": "limit"
            }
        rows += found.values()
    conditions = {
        "cores": os.cpu_count(),
        "machine": platform.machine(),
        "repeats": repeats,
        "torch": torch.__version__,
    }
    publish({"rows": rows, "conditions": conditions}, out)


if __name__ == "__main__":
    main()
