"""A private task whose model() raises is refused with that cause."""

import pytest
from click.testing import CliRunner

from fedbucket.ui.cli import main

pytestmark = pytest.mark.lengthy


def test_check_names_the_error_and_not_the_memory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(main, ["new", "trial"]).exit_code == 0
    with (tmp_path / "trial/task.py").open("a") as task:
        task.write("\n\ndef model():\n    return misspelt\n")
    result = CliRunner().invoke(main, ["check", "trial/clients/hospital-a.toml"])
    assert result.exit_code == 1
    assert "model() raised NameError" in result.output
