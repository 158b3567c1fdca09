"""Run the tests of this folder on a stand-in for a GPU. It cannot be uninstalled, so each file gets a process."""

import os
import subprocess
import sys

import pytest

from tests.support.checkout import ROOT


@pytest.mark.parametrize(
    ("file", "marks"),
    [
        ("kernels.py", "not slow"),
        pytest.param("public_calls.py", "not slow", marks=[pytest.mark.lengthy, pytest.mark.slow]),
        pytest.param("placement.py", "not slow", marks=pytest.mark.lengthy),
        pytest.param("public_calls.py", "slow", marks=[pytest.mark.lengthy, pytest.mark.slow]),
    ],
)
def test_on_a_stand_in(file, marks, tmp_path):
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "--basetemp", tmp_path, "-m", marks]
    command = [sys.executable, "-m", "pytest", *options, f"tests/devices/{file}"]
    environment = os.environ | {"FEDBUCKET_STAND_IN_GPU": "1"}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
