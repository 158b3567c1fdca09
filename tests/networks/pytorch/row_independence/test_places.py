"""Runs tests/places.py, a random search for rows that change other rows' gradients, for 20 seconds or 10 minutes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.neural.position_models import BODIES


@pytest.mark.lengthy
@pytest.mark.parametrize("minutes", [1 / 3, pytest.param(10, marks=pytest.mark.slow)])
def test_no_row_affects_another_slot(tmp_path: Path, minutes: float):
    command = [sys.executable, "-m", "tests.places", "--minutes", str(minutes), "--json", str(tmp_path / "found.json")]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    report = json.loads((tmp_path / "found.json").read_text())
    assert report["worst_movement"] <= 1.001  # one row's largest effect on a gradient sum, in clip norms
    assert report["worst_count"] <= 1  # one row's largest effect on the number of correct predictions
    assert report["control_movement"] > 5  # positive control: without fixed slots, the search must find a leak
    assert report["by_layer"].keys() <= BODIES.keys()
    assert report["cancelling_terms"]["worst_movement"] <= 1
    assert report["cancelling_terms"]["control_movement"] > 1.001  # without the allowance for them
