"""The tasks that ship with fedbucket."""

from collections.abc import Mapping
from pathlib import Path

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import FederationSettings

_PACKAGE = Path(__file__).parents[1]
BUILT_IN: Mapping[str, Path] = {"table": _PACKAGE / "networks/pytorch/on_tables/table_task.py"}
"""The file of each built-in task, by the name that an agreement gives it."""


def task_file(folder: Path, task: str) -> Path:
    """Return a task's Python file. `task` is a key of `BUILT_IN`, or else a path relative to `folder`."""
    return BUILT_IN.get(task) or (folder / task).resolve()


def task_mismatch(settings: FederationSettings, task: str) -> TaskError:
    """Return the error for a custom task in a federation whose table model is built in."""
    assert settings.table is not None, "only a table has a built-in model"
    model = settings.table.model
    return TaskError(
        f'{settings.name} has table.model = "{model}", which is built in and cannot use {task}: set task = "table". '
        "For a task of your own, propose a PyTorch model with `fedbucket new --model`"
    )
