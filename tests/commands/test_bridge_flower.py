"""`fedbucket bridge flower`: the task that it writes. tests/benchmarks/test_bridge.py runs one."""

import ast
import tomllib
from pathlib import Path

import pytest

from tests.runs.recorded_runs import said

PROJECT = """
[tool.flwr.app.config]
local-epochs = 2
lr = 0.01
name = "a \\"quoted\\" name"
fast = true
[tool.flwr.app.config.data]
path = "rows.csv"
"""


@pytest.fixture(autouse=True)
def _in_the_apps_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("pyproject.toml").write_text(PROJECT)


def test_the_task_names_the_app_and_hands_it_its_run_config() -> None:
    assert 'task = "../mine.py"' in said("bridge", "flower", "quickstart.client_app:app", "--out", "mine.py")
    task = Path("mine.py").read_text()
    assert 'MODULE, APP = "quickstart.client_app", "app"' in task
    (config,) = (line.value for line in ast.parse(task).body if ast.unparse(line).startswith("RUN_CONFIG = "))
    found = eval(ast.unparse(config), {"tomllib": tomllib})
    assert found == {
        "local-epochs": 2,
        "lr": 0.01,
        "name": 'a "quoted" name',
        "fast": True,
        "data.path": "rows.csv",  # as Flower hands it to the app
    }


def test_a_task_that_somebody_may_have_changed_stays() -> None:
    Path("task.py").write_text("mine")
    assert "name another file with --out" in said("bridge", "flower", "quickstart.client_app:app", status=1)
    assert Path("task.py").read_text() == "mine"


def test_whoever_is_in_another_folder_is_told_where_to_go() -> None:
    Path("pyproject.toml").unlink()
    assert "run the command in the folder of the Flower app" in said(
        "bridge", "flower", "quickstart.client_app:app", status=1
    )


@pytest.mark.parametrize("app", ["", "quickstart.client_app", 'a"; import os; "b:app', "quickstart/client_app.py:app"])
def test_what_names_no_app_is_refused(app: str) -> None:
    assert "expected MODULE:APP, such as quickstart.client_app:app" in said("bridge", "flower", app, status=1)
    assert not Path("task.py").exists()
