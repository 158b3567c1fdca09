"""Every Python block of the README runs as it is printed, with fewer rounds."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.checkout import ROOT
from tests.support.patience import WAIT_TIMEOUT
from tests.support.servers.emulating import EmulateProcess

README = (ROOT / "README.md").read_text(encoding="utf-8")
# A further block makes this line fail, until it has a test.
REHEARSAL, CREATION, LOOP, TABLE = re.findall(r"^```py(?:thon)?\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)

pytestmark = pytest.mark.lengthy


def run_python(code, folder, prelude=":"):
    command = ["bash", "-ec", f'{prelude}; exec "$@" 2>&1', "-", sys.executable, "-c", code]
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
    assert process.returncode == 0, process.stdout
    return process.stdout


def without_figures(text):
    return re.sub(r"[\d.\s]+", " ", text).strip()


def test_the_model_is_rehearsed_and_then_trained_by_three_sites(tmp_path):
    assert len(REHEARSAL.splitlines()) <= 15
    output = run_python((REHEARSAL + CREATION).replace("epsilon=4", "epsilon=4, rounds=2"), tmp_path)
    shown = README.partition(REHEARSAL)[2].split("```")[2].removeprefix("text")
    for part in shown.split("…"):
        assert without_figures(part) in without_figures(output)

    def take_part(site):
        data_and_model, _, _ = REHEARSAL.partition("run = ")
        return run_python(data_and_model + LOOP.replace("north", site), tmp_path, ". runs/digits/environment.sh")

    command = [sys.executable, "-m", "fedbucket", "emulate", "digits/federation.toml"]
    with EmulateProcess(command, tmp_path, dict(os.environ)) as emulator, ThreadPoolExecutor(3) as pool:
        emulator.wait_until(lambda printed: "model 0 written" in printed)
        for printed in pool.map(take_part, ["north", "south", "west"]):
            assert "{'accuracy': 0." in printed


def test_the_table_study_gives_its_estimates(tmp_path):
    assert "mean texture" in run_python(TABLE, tmp_path)
