"""The speed of DP-SGD on small convolutional networks, in fedbucket and in both modes of Opacus.

    python -m benchmarks.cnn_speed --json OUT

The steps are those of `dp_sgd.py`, and the speed is in examples per CPU second. The three systems take turns in one
process with one thread, so that the machine's load affects them alike. `ratio` is the median of fedbucket's speed in
units of Opacus's in the same turn, for the faster mode of Opacus. Opacus is installed under --cache.
"""

import copy
import os
import platform
import subprocess
import sys
import time
from collections.abc import Callable
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

import click
import torch

from benchmarks.environments import opacus_python
from benchmarks.printing import publish
from benchmarks.privacy.dp_sgd import BATCH, EXAMPLES, prepare_fedbucket, prepare_opacus
from benchmarks.privacy.small_cnns import CLASSES, NETWORKS

_STEPS = 4  # per turn
_OPACUS_MODES = ("opacus", "opacus-ghost")


def compare(network: str, repeats: int) -> dict[str, Any]:
    """Return each system's median speed on a network, and fedbucket's `ratio`."""
    torch.manual_seed(0)
    build_model, shape = NETWORKS[network]
    model = build_model()
    x = torch.randn(EXAMPLES, *shape)
    y = torch.randint(CLASSES, (EXAMPLES,))
    systems = {"fedbucket": prepare_fedbucket(copy.deepcopy(model), x, y)}
    for mode in _OPACUS_MODES:
        systems[mode] = prepare_opacus(copy.deepcopy(model), x, y, ghost=mode.endswith("ghost"))
    for run_steps in systems.values():
        run_steps(1)  # a warm-up

    turns = [{system: _measure_speed(run_steps) for system, run_steps in systems.items()} for _ in range(repeats)]
    speeds = {system: round(median(turn[system] for turn in turns)) for system in systems}
    ratios = [median(turn["fedbucket"] / turn[mode] for turn in turns) for mode in _OPACUS_MODES]
    weights = sum(weight.numel() for weight in model.parameters())
    return {"network": network, "weights": weights, **speeds, "ratio": round(min(ratios), 2)}


def _measure_speed(run_steps: Callable[[int], float]) -> float:
    start = time.process_time()
    examples = run_steps(_STEPS)
    return examples / (time.process_time() - start)


@click.command()
@click.option("--cache", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True)
@click.option("--repeats", type=click.IntRange(min=1), default=5, show_default=True)
@click.option("--network", "networks", multiple=True, type=click.Choice(list(NETWORKS)), default=list(NETWORKS))
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(cache: Path, repeats: int, networks: tuple[str, ...], out: Path | None) -> None:
    """Compare fedbucket with both modes of Opacus."""
    if find_spec("opacus") is None:  # start again in the environment that has it
        command = [str(opacus_python(cache)), "-W", "ignore", "-m", "benchmarks.cnn_speed", *sys.argv[1:]]
        sys.exit(subprocess.run(command, env=os.environ | {"OMP_NUM_THREADS": "1"}, check=False).returncode)
    torch.set_num_threads(1)
    rows = [compare(network, repeats) for network in networks]
    conditions = {
        "machine": platform.processor() or platform.machine(),
        "threads": 1,
        "repeats": repeats,
        "expected_batch": BATCH,
        "torch": torch.__version__,
        "opacus": version("opacus"),
    }
    publish({"rows": rows, "conditions": conditions}, out)


if __name__ == "__main__":
    main()
