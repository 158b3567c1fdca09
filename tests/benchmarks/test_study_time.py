"""A consortium's study completes on events alone, within the duration that `start` forecasts. Time is virtual."""

import json
import subprocess
import sys

import pytest

from benchmarks.clouds.virtual_time import VirtualTime
from tests.support.checkout import ROOT
from tests.support.patience import WAIT_TIMEOUT


def test_concurrent_waits_overlap():
    clock = VirtualTime()
    results = []
    clock.start(lambda: results.extend(clock.map(clock.sleep, [3, 1, 1, 2], workers=2)))
    clock.run_until(lambda: bool(results), limit=100)
    assert clock.now == 4


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("hosting", "seconds"), [("gcp", 8.7), ("azure", 10.5)])  # the first round has cold caches
def test_rounds_take_less_than_their_forecast(hosting, seconds):
    command = [sys.executable, "-m", "benchmarks.study_time", hosting, "--rounds", "5"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=True)
    figures = json.loads(process.stdout)
    assert 4 < figures["seconds_per_round"] < seconds  # four events of a second
    assert "20" in figures["forecast"].split()  # minutes for 100 rounds
