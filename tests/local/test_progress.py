"""What a person sees of a run on a terminal, and what a log file gets."""

import os
import re
import subprocess
import sys
from io import StringIO

import pytest

from fedbucket.local.progress import Progress
from tests.support.patience import PATIENCE
from tests.support.ui.terminal import terminal

CLIENTS = [f"client-{number:02d}" for number in range(1, 11)]


def shown(columns: int) -> str:
    """What is drawn at the 13th of 40 rounds, after all ten clients have answered."""
    with terminal(columns) as (out, looking):
        progress = Progress(out, 40)
        progress.evaluated(11, {"accuracy": 0.788})
        progress.answered(12, CLIENTS, CLIENTS)
        return os.read(looking, 10_000).decode()


@pytest.mark.parametrize("columns", [12, 20, 40, 60, 80, 200])
def test_the_live_line_never_wraps_so_that_the_next_draws_over_it(columns: int) -> None:
    for line in re.split(r"\r\x1b\[K", shown(columns)):
        assert len(line) < columns


def test_a_wide_terminal_shows_who_has_answered_and_a_narrow_one_how_many() -> None:
    assert "round 13/40  ●●●●●●●●●● 10/10 answered  accuracy 0.788" in shown(80)
    assert shown(40).endswith("round 13/40  10/10 answered")


def test_a_terminal_that_does_not_know_its_size_gets_the_whole_line() -> None:
    assert "●●●●●●●●●● 10/10 answered  accuracy 0.788" in shown(0)


@pytest.mark.parametrize("rounds", [1, 4, 40, 1000])
def test_off_a_terminal_progress_takes_a_few_lines_and_ends_with_the_last_round(rounds: int) -> None:
    out = StringIO()
    progress = Progress(out, rounds)
    for round_ in range(rounds):
        progress.answered(round_, CLIENTS, CLIENTS)
        progress.evaluated(round_, {"accuracy": 0.5})
    for done in range(20):
        progress.step("baselines", done, 20)
    *lines, stage = out.getvalue().splitlines()
    assert len(lines) == min(rounds, 5)
    assert re.fullmatch(rf"round {rounds}/{rounds}  accuracy 0\.500  \d+:\d\d left", lines[-1])
    assert stage.startswith("baselines")


WARNS = "import logging; from fedbucket.local.progress import *; log_beside_the_line(); logging.warning('a withdrawal')"


def test_a_warning_on_a_terminal_is_written_over_the_live_line_and_not_behind_it() -> None:
    with terminal(80) as (out, looking):
        subprocess.run([sys.executable, "-c", WARNS], stderr=out, check=True, timeout=PATIENCE)
        assert os.read(looking, 10_000).decode() == "\r\x1b[Ka withdrawal\r\n"


def test_a_warning_in_a_log_file_is_the_warning_alone() -> None:
    done = subprocess.run([sys.executable, "-c", WARNS], capture_output=True, check=True, timeout=PATIENCE)
    assert done.stderr == b"a withdrawal\n"


def test_metrics_are_shown_where_accuracy_is_none_of_them() -> None:
    out = StringIO()
    progress = Progress(out, 2)
    progress.evaluated(0, {"mse": 0.25, "mae": 0.5, "r2": 0.1})
    progress.evaluated(1, {"accuracy": 0.75, "auc": 0.5})
    assert out.getvalue() == "round 1/2  mse 0.250  mae 0.500\nround 2/2  accuracy 0.750\n"
