"""Fixtures that run commands on a new federation in the current folder."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from fedbucket.local.simulator import Simulator
from fedbucket.studies.create import new_federation
from fedbucket.ui.cli import main

Said = Callable[..., str]


@pytest.fixture
def clinic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A new federation of two rounds in the current folder, without baselines."""
    monkeypatch.chdir(tmp_path)
    new_federation(tmp_path / "clinic")
    change(tmp_path / "clinic/federation.toml", "rounds = 20", "rounds = 2")
    change(tmp_path / "clinic/local.toml", "split =", "baselines = false\nsplit =")
    return tmp_path / "clinic"


@pytest.fixture
def said(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Said:
    """Runs a command and returns all that it says, on one line."""
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.progress.log_beside_the_line", lambda: None)

    def run(*arguments: object, status: int = 1) -> str:
        caplog.clear()
        done = CliRunner().invoke(main, [str(argument) for argument in arguments])
        told = f"{caplog.text}\n{done.output}"
        assert done.exit_code == status, f"status {done.exit_code}\n{told}\n{done.exception!r}"
        return re.sub(r"\s+", " ", told)

    return run


def change(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text, text
    path.write_text(text.replace(old, new, 1))
