"""`doctor` in an emulated deployment, with real functions, enforced permissions and planted faults."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_planted_faults_are_found_without_false_alarms(tmp_path: Path) -> None:
    out = tmp_path / "found.json"
    planted = ("a client may delete updates", "wrong audience", "lost private state")
    options = [f"--plant={name}" for name in planted]
    command = [sys.executable, "-m", "benchmarks.clouds.doctor", "--json", str(out), *options]
    environment = os.environ | {"NO_GCE_CHECK": "false"}  # the benchmark has an emulated metadata server
    process = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    report = json.loads(out.read_text())
    assert process.returncode == 0, report
    assert report["planted"] == 3
    assert report["found"] == 3, report
    assert report["alarms"] == []
