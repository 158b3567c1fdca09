"""From a weight file and a task to the model: a torch module, a table model, or a NumPy task's own."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedbucket.exchange.errors import SettingsError
from fedbucket.exchange.settings import Table, read_federation, validate
from fedbucket.extras import require_extra
from fedbucket.learners.arrays.kind import is_array_task
from fedbucket.learners.arrays.task import array_task_of, load_array_task
from fedbucket.learners.built_in import task_file
from fedbucket.learners.model_file import read_model_file
from fedbucket.models.table_model import build_model

if TYPE_CHECKING:
    from torch.nn import Module

    from fedbucket.learners.neural.task import Task

_TRAINED_BY_TORCH = ("logistic", "linear", "mlp")  # their files have a schema once they are personalised

Source = str | Path | Mapping[str, Callable[..., Any]]
"""A task's Python file or functions; or the settings with the [table] that the built-in task needs."""


def model_of(weights: bytes, source: str, task: Source | Table) -> Any:
    """Return the table model in a file that has its own schema, and otherwise the task's model with its weights."""
    if (file := read_model_file(weights, source)) is not None and file.table.model not in _TRAINED_BY_TORCH:
        return build_model(file, source)
    if isinstance(task, Mapping) and is_array_task(task):
        return array_task_of(task).load_model(weights)
    if isinstance(task, str | Path) and is_array_task(Path(task)):
        return load_array_task(Path(task)).load_model(weights)
    require_extra("client")
    return module_of(weights, task)


def module_of(weights: bytes, task: Source | Table) -> "Module":
    """Return the task's module with the weights of a file, in evaluation mode; raises what `fedbucket.load` raises."""
    from fedbucket.learners.neural.weights import load_into  # here and not above: it imports torch

    module = _task_of(task).model(seed=0)
    load_into(module, weights)
    return module.eval()


def _task_of(source: Source | Table) -> "Task":
    from fedbucket.learners.neural.task import load_task, task_of  # here and not above: they import torch

    if isinstance(source, Mapping):
        return task_of(source, version="")
    if isinstance(source, Table):
        return load_task(task_file(Path(), "table"), source)
    path = Path(source)
    if path.suffix == ".json":
        content = json.loads(path.read_text(encoding="utf-8"))
        section = content.get("settings", content).get("table")  # summary.json has federation.json as its `settings`
        if section is None:
            raise SettingsError(str(path), ["settings.table: is missing: name the Python file of the run's own task"])
        return load_task(task_file(Path(), "table"), validate(Table, section, str(path)))
    if path.suffix == ".toml":
        return load_task(task_file(Path(), "table"), read_federation(path).table)
    return load_task(path)
