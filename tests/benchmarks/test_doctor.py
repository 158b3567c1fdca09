"""The doctor in a deployment: real functions, rights that are enforced, and faults that are planted."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.lengthy
def test_planted_faults_are_found_and_a_sound_deployment_is_called_sound(tmp_path: Path) -> None:
    out = tmp_path / "found.json"
    planted = ("a client may delete updates", "wrong audience", "lost private state")
    options = [word for name in planted for word in ("--plant", name)]
    command = [sys.executable, "-m", "benchmarks.clouds.doctor", "--json", str(out), *options]
    environment = os.environ | {"NO_GCE_CHECK": "false"}  # the benchmark has an emulated metadata server
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    found = json.loads(out.read_text())
    assert (done.returncode, found["planted"], found["found"], found["alarms"]) == (0, 3, 3, []), found
