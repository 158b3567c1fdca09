"""The tasks that `fedbucket bridge flower` writes: what they send to an app, and how they find its model.

Flower is not a dependency, so it is mocked here. tests/benchmarks/test_bridge.py uses the real package.
"""

import sys
from types import ModuleType
from unittest.mock import MagicMock

import pytest

from fedbucket.studies.create import fill


@pytest.fixture
def flower(monkeypatch):
    """A mock of Flower's modules, whose records are plain dicts."""
    flower = MagicMock(ConfigRecord=dict, RecordDict=dict, ClientApp=MagicMock)
    flower.NumPyClient = type("NumPyClient", (), {"get_parameters": None})
    for name in ("flwr", "flwr.app", "flwr.client", "flwr.common"):
        monkeypatch.setitem(sys.modules, name, flower)
    return flower


@pytest.fixture
def load_template(flower, monkeypatch):
    """A function that loads a template as the task of a mock app, whose module also holds `app_source`."""

    def load(template, app_source=""):
        app_module = ModuleType("my_client")
        app_module.app = MagicMock()
        exec(app_source, vars(app_module))
        monkeypatch.setitem(sys.modules, "my_client", app_module)
        task = ModuleType("task")
        exec(fill(template, module="my_client", app="app", config="", train_config="lr = 0.5"), vars(task))
        return task

    return load


def test_evaluate_sends_a_round_number(flower, load_template):
    load_template("flower_numpy_task.py").evaluate({}, "partition-id=0", "validation")
    config = flower.Message.call_args.kwargs["content"]["evaluateins.config"]
    assert config == {"lr": 0.5, "server-round": 1, "server_round": 1, "current_round": 1}


ONE_MODEL = """
from torch.nn import Linear, Module

class Net(Module):
    def __init__(self):
        super().__init__()
        self.layer = Linear(3, 2)
"""


def test_numpy_task_ignores_classes_imported_from_torch(load_template):
    weights = load_template("flower_numpy_task.py", ONE_MODEL).initial_weights()
    assert [array.shape for array in weights.values()] == [(2, 3), (2,)]


def test_torch_task_ignores_classes_imported_from_torch(load_template):
    task = load_template("flower_task.py", ONE_MODEL)
    assert isinstance(task.model(), task.code.Net)  # `task.code` is the app's module


def test_two_models_of_the_app_are_refused(load_template):
    task = load_template("flower_task.py", ONE_MODEL + "class Other(Module): ...")
    with pytest.raises(ValueError, match="2 PyTorch model classes"):
        task.model()


NODE_CONFIGS = [
    ('path="/my data"  partition-id=0', {"path": "/my data", "partition-id": 0}),
    (r"path='C:\my data\' name='a b'", {"path": "C:\\my data\\", "name": "a b"}),
    (r'name="a \" b=1" fast=true', {"name": 'a " b=1', "fast": True}),
]


@pytest.mark.parametrize(("source", "expected"), NODE_CONFIGS)
def test_numpy_task_keeps_spaces_in_quoted_values(flower, load_template, source, expected):
    load_template("flower_numpy_task.py").evaluate({}, source, "validation")
    assert flower.Context.call_args.kwargs["node_config"] == expected


@pytest.mark.parametrize(("source", "expected"), NODE_CONFIGS)
def test_torch_task_keeps_spaces_in_quoted_values(flower, load_template, source, expected):
    load_template("flower_task.py").train(MagicMock(), source, round_=0)
    assert flower.Context.call_args.kwargs["node_config"] == expected
