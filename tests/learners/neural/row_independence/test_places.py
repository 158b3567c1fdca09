"""The search, for twenty seconds on every run and for ten minutes among the slow tests."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.neural.position_models import BODIES


@pytest.mark.lengthy
@pytest.mark.parametrize("minutes", [1 / 3, pytest.param(10, marks=pytest.mark.slow)])
def test_no_row_bears_on_what_is_computed_in_another_slot(tmp_path: Path, minutes: float):
    command = [sys.executable, "-m", "tests.places", "--minutes", str(minutes), "--json", str(tmp_path / "found.json")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads((tmp_path / "found.json").read_text())
    assert found["worst_movement"] <= 1.001
    assert found["worst_count"] <= 1
    assert found["control_movement"] > 5
    assert found["by_layer"].keys() <= BODIES.keys()
