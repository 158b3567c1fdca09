"""The parent handles a flood of events correctly. Nothing is timed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
EVENTS = 1000  # by default, the benchmark has 100 clients, and delivers each upload's event 10 times
CACHE_CAPACITY = 16  # MiB of small objects, which a function keeps between calls
ALLOWED_GROWTH = CACHE_CAPACITY + 16  # MiB; the extra 16 are for garbage that has not been collected yet
PARAMETERS = 200_000  # the 100 updates then have 76 MiB, so keeping them all would fail the test


@pytest.mark.slow
def test_event_flood_makes_one_model_in_constant_memory(tmp_path: Path) -> None:
    out = tmp_path / "figures.json"
    options = ["--parameters", str(PARAMETERS), "--json", str(out)]
    subprocess.run([sys.executable, "-m", "benchmarks.clouds.load", *options], cwd=ROOT, check=True)
    figures = json.loads(out.read_text())
    assert figures["events"] == EVENTS
    assert figures["acknowledged"] == EVENTS
    assert figures["dead_letters"] == 0
    assert figures["aggregations_begun"] == 1
    assert figures["models_made"] == 1
    # The model equals that of a parent that receives no duplicate events.
    assert figures["model"] == figures["model_of_a_parent_told_once"]
    memory = figures["mib_of_a_function_process"]
    assert memory["peak"] < memory["warm"] + ALLOWED_GROWTH
