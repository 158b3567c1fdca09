"""The task file that `fedbucket bridge flower` writes. tests/benchmarks/test_bridge.py runs such a task."""

import ast
import tomllib
from pathlib import Path

import pytest

from fedbucket.learners.task_detection import is_array_task
from tests.support.reports.recorded_runs import command_output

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


def read_constant(source: str, name: str) -> object:
    """Evaluate one top-level assignment of a task, without running the task's imports."""
    (assignment,) = [line for line in ast.parse(source).body if ast.unparse(line).startswith(f"{name} = ")]
    return eval(ast.unparse(assignment.value), {"tomllib": tomllib})


def test_the_task_names_the_app_and_hands_it_its_run_config() -> None:
    # The printed line is for a site's settings file, which lies one folder further down.
    assert 'task = "../mine.py"' in command_output("bridge", "flower", "quickstart.client_app:app", "--out", "mine.py")
    task = Path("mine.py").read_text()
    assert 'MODULE = "quickstart.client_app"\nAPP = "app"' in task
    assert read_constant(task, "RUN_CONFIG") == {
        "local-epochs": 2,
        "lr": 0.01,
        "name": 'a "quoted" name',
        "fast": True,
        "data.path": "rows.csv",  # as Flower hands it to the app
    }


def test_existing_task_is_not_overwritten() -> None:
    Path("task.py").write_text("mine")
    assert "name another file with --out" in command_output("bridge", "flower", "quickstart.client_app:app", status=1)
    assert Path("task.py").read_text() == "mine"


def test_missing_pyproject_names_the_fix() -> None:
    Path("pyproject.toml").unlink()
    output = command_output("bridge", "flower", "quickstart.client_app:app", status=1)
    assert "run the command in the folder of the Flower app" in output


@pytest.mark.parametrize("app", ["", "quickstart.client_app", 'a"; import os; "b:app', "quickstart/client_app.py:app"])
def test_invalid_app_name_is_refused(app: str) -> None:
    assert "expected MODULE:APP, such as quickstart.client_app:app" in command_output("bridge", "flower", app, status=1)
    assert not Path("task.py").exists()


def bridge(client, server=""):
    """Bridge a Flower app with this client and server source code. Return the task's source and its TRAIN_CONFIG."""
    Path("pyproject.toml").write_text(PROJECT + '[tool.flwr.app.components]\nserverapp = "my_server:app"\n')
    Path("my_client.py").write_text(client)
    Path("my_server.py").write_text(server)
    command_output("bridge", "flower", "my_client:app")
    task = Path("task.py").read_text()
    return task, read_constant(task, "TRAIN_CONFIG")


@pytest.mark.parametrize(
    ("client", "is_numpy"),
    [
        ("app = ClientApp(client_fn=make)", True),
        ("app = flwr.client.ClientApp(make)", True),
        ("class app(fl.client.NumPyClient): ...", True),
        ("app = ClientApp(mods=[])\n@app.train()\ndef train(message, context): 'no NumPyClient'", False),
    ],
)
def test_a_numpy_client_becomes_a_numpy_task(client, is_numpy):
    task, _ = bridge(client)
    assert is_array_task(Path("task.py")) is is_numpy
    if is_numpy:
        assert "import torch" not in task
    else:
        assert "import torch" in task


@pytest.mark.parametrize(
    ("server", "expected"),
    [
        ("", {"learning_rate": 0.01}),  # from `lr` in pyproject.toml
        ("rate: float = context.run_config['local-epochs']\nstart(train_config=Record({'learning_rate': rate}))",
         {"learning_rate": 2}),
        ("def fit_config(n):\n  return {'learning_rate': 0.3, 'n': n}\nFedAvg(on_fit_config_fn=fit_config)",
         {"learning_rate": 0.3}),
        ("FedAvg(on_fit_config_fn=lambda n: {'learning_rate': 0.3 / n})", {}),  # not a constant, so the user is asked
    ],
)  # fmt: skip
def test_the_servers_config_is_inferred_or_asked_for(server, expected, caplog):
    _, config = bridge("rate = message.content['config']['learning_rate']", server)
    assert config == expected
    if expected:
        assert "the app reads learning_rate" not in caplog.text
    else:
        assert "the app reads learning_rate" in caplog.text


def test_the_hint_keeps_the_folder_of_the_task() -> None:
    Path("tasks").mkdir()
    assert 'task = "../tasks/a.py"' in command_output("bridge", "flower", "client:app", "--out", "tasks/a.py")
    absolute = Path("b.py").resolve().as_posix()
    assert f'task = "{absolute}"' in command_output("bridge", "flower", "client:app", "--out", absolute)
