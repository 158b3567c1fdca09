"""Search for a row whose gradient depends on more than the row, its slot and the shapes.

A slot is the position in a batch that a row keeps when another row is removed. Example-level privacy assumes that the
search finds nothing. It tries random models, shapes, thread counts and weights that magnify rounding errors. As a
positive control, it repeats each comparison without slots, where one row should exceed its bound.

It also tries wide layers in which the terms of a gradient cancel. Their control removes the allowance for that.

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

# Set before torch is imported: with more threads than cores, active waiting wastes the CPU.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")
from tests.support.neural.position_search import CANCELLING, MAX_MOVEMENT, RowEffect, collect_comparisons, search
from tests.support.neural.position_search import CONTROL as MIN_CONTROL_MOVEMENT

MAX_COUNT_CHANGE = 1  # the most that one row may change the number of correct predictions


def main() -> int:
    """Print the findings. Return 0 if the assumption held and the positive controls were detected."""
    parser = argparse.ArgumentParser(prog="python -m tests.places", description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--json", type=Path, help="where to write what was found")
    parser.add_argument("--device", default="cpu", help="cpu, cuda, cuda:1, …")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(2**32))
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "There is a performance drop")  # LSTM is slow but correct
    print(f"seed {options.seed}, on {options.device}", flush=True)
    comparisons = search(options.seed, options.device)
    summary = summarise(collect_comparisons(60 * options.minutes, comparisons, time.monotonic))
    text = json.dumps(summary, indent=2)
    print(text)
    if options.json:
        options.json.write_text(text + "\n")
    return 0 if has_passed(summary) else 1


def summarise(comparisons: Iterable[RowEffect]) -> dict[str, Any]:
    """Return the worst values of the comparisons, overall and by kind of layer."""
    by_layer: dict[str, list[RowEffect]] = {}
    for comparison in comparisons:
        by_layer.setdefault(comparison.layer, []).append(comparison)
    cancelling = by_layer.pop(CANCELLING)
    all_cases = [case for cases in by_layer.values() for case in cases]
    worst_by_layer = {layer: _worst(cases) for layer, cases in by_layer.items()}
    return _worst(all_cases) | {CANCELLING: _worst(cancelling), "by_layer": worst_by_layer}


def has_passed(summary: dict[str, Any]) -> bool:
    """Return whether every row stayed within the bound, while both positive controls exceeded it."""
    is_within_bound = summary["worst_movement"] <= MAX_MOVEMENT and summary["worst_count"] <= MAX_COUNT_CHANGE
    cancelling = summary[CANCELLING]
    needs_allowance = cancelling["worst_movement"] <= 1 and cancelling["control_movement"] > MAX_MOVEMENT
    return bool(is_within_bound and needs_allowance and summary["control_movement"] > MIN_CONTROL_MOVEMENT)


def _worst(cases: list[RowEffect]) -> dict[str, float]:
    return {
        "cases": len(cases),
        "worst_movement": max((case.movement for case in cases), default=0.0),
        "worst_count": max((case.count for case in cases), default=0),
        "control_movement": max((case.control for case in cases), default=0.0),
    }


if __name__ == "__main__":
    sys.exit(main())
