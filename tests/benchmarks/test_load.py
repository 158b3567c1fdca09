"""The parent handles a flood of events correctly. Nothing is timed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ALLOWED_GROWTH = 16  # MiB, for garbage that has not been collected yet


@pytest.mark.slow
def test_event_flood_makes_one_model_in_constant_memory(tmp_path: Path) -> None:
    out = tmp_path / "figures.json"
    subprocess.run([sys.executable, "-m", "benchmarks.clouds.load", "--json", str(out)], cwd=ROOT, check=True)
    figures = json.loads(out.read_text())
    assert figures["events"] == 1000
    assert figures["acknowledged"] == 1000
    assert figures["dead_letters"] == 0
    assert figures["aggregations_begun"] == figures["models_made"] == 1
    assert figures["model"] == figures["model_of_a_parent_told_once"]
    memory = figures["mib_of_a_function_process"]
    assert memory["peak"] < memory["warm"] + ALLOWED_GROWTH
