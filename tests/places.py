"""Search for a row whose gradient depends on more than the row, its slot and the shapes.

Example-level privacy assumes that there is none. The search tries random models, shapes, thread counts and weights that
magnify rounding errors.

    python -m tests.places --minutes 10 --json places.json
    python -m tests.places --minutes 10 --device cuda
"""

import argparse
import json
import os
import secrets
import sys
import time
import warnings
from collections.abc import Iterable
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_WAIT_POLICY", "passive")  # more threads than cores would wait for each other in circles
from tests.support.neural.position_search import (
    CONTROL,
    Compared,
    search,
    timed,
)  # it imports torch, which reads the above

CLAIMED = 1.001  # in C: what one row may move a sum by, and room for what the comparison itself rounds


def main() -> int:
    """Print what was found; return 0 if the assumption held, and if the search would have seen that it did not."""
    parser = argparse.ArgumentParser(prog="python -m tests.places", description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--json", type=Path, help="where to write what was found")
    parser.add_argument("--device", default="cpu", help="cpu, cuda, cuda:1, …")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(2**32))
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "There is a performance drop")  # of LSTM, which is slow, and right
    print(f"seed {options.seed}, on {options.device}", flush=True)
    comparisons = search(options.seed, options.device)
    found = tallied(timed(60 * options.minutes, comparisons, time.monotonic))
    text = json.dumps(found, indent=2)
    print(text)
    if options.json:
        options.json.write_text(text + "\n")
    return int(not sound(found))


def tallied(comparisons: Iterable[Compared]) -> dict[str, Any]:
    """Return the worst of all comparisons, and by kind of layer."""
    of: dict[str, list[Compared]] = {}
    for compared in comparisons:
        of.setdefault(compared.layer, []).append(compared)
    everything = [compared for some in of.values() for compared in some]
    return _worst(everything) | {"by_layer": {layer: _worst(some) for layer, some in of.items()}}


def sound(found: dict[str, Any]) -> bool:
    """Return whether no row moved more than it may, and the control did."""
    kept = found["worst_movement"] <= CLAIMED and found["worst_count"] <= 1
    return bool(kept and found["control_movement"] > CONTROL)


def _worst(some: list[Compared]) -> dict[str, float]:
    return {
        "cases": len(some),
        "worst_movement": max((each.movement for each in some), default=0.0),
        "worst_count": max((each.count for each in some), default=0),
        "control_movement": max((each.control for each in some), default=0.0),
    }


if __name__ == "__main__":
    sys.exit(main())
