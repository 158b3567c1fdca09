"""The benchmark of everyday steps runs, and counts the processes that outlive a command."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.lengthy

ORPHAN = "import os, time\nif not os.fork():\n    while time.process_time() < 0.5: pass"


def run(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=True).stdout


def test_an_orphans_time_counts(tmp_path):
    program = (
        "import pathlib, sys; from benchmarks.everyday.clock import measure; "
        "print(measure(sys.executable, ['-c', sys.argv[1]], pathlib.Path(sys.argv[2])).seconds)"
    )
    assert float(run("-c", program, ORPHAN, tmp_path)) >= 0.5


@pytest.mark.slow
def test_each_kind_of_case_prints_its_steps():
    cases = ["--only=workbooks", "--only=frame", "--only=100-rounds", "--only=images", "--only=texts"]
    lines = run("-m", "benchmarks.everyday", "--scale=0.1", *cases).splitlines()
    steps = [line.split()[0] for line in lines if " × " in line]
    assert steps == ["new", "check", "run", "predict", "report", "verify", "predict_proba", *["simulate"] * 3]
