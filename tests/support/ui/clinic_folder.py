"""Fixtures that run commands on a new federation in the current folder."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from fedbucket.local.simulator import Simulator
from fedbucket.studies.create import new_federation
from fedbucket.ui.cli import main

RunCli = Callable[..., str]


@pytest.fixture
def clinic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A new federation of two rounds in the current folder, without baselines."""
    monkeypatch.chdir(tmp_path)
    new_federation(tmp_path / "clinic", epsilon=None, masked=False)
    change(tmp_path / "clinic/federation.toml", "rounds = 20", "rounds = 2")
    change(tmp_path / "clinic/local.toml", "split =", "baselines = false\nsplit =")
    return tmp_path / "clinic"


@pytest.fixture
def run_cli(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> RunCli:
    """A function that runs a command and returns its log and output on one line. By default, the command must fail."""
    # Run the sites without a pool of worker processes, and keep the commands from adding a global log handler.
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)

    def run(*arguments: object, status: int = 1) -> str:
        caplog.clear()
        result = CliRunner().invoke(main, [str(argument) for argument in arguments])
        output = f"{caplog.text}\n{result.output}"
        assert result.exit_code == status, f"status {result.exit_code}\n{output}\n{result.exception!r}"
        return re.sub(r"\s+", " ", output)

    return run


def change(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text, text
    path.write_text(text.replace(old, new, 1))
