"""The `ModelKind` through which the rest of the code uses PyTorch tasks and the logistic, linear and mlp table models.

torch is imported only on demand, because the coordinator must be able to run without it.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar
from uuid import uuid4

from fedbucket.learners.kind import TaskCode
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.networks.pytorch.on_tables.table_model import DenseTableModel, load_dense
from fedbucket.networks.tasks.code import approved_digest
from fedbucket.networks.tasks.kind import TaskKind
from fedbucket.protocol import shell
from fedbucket.protocol.errors import SettingsError, TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.settings import Table

if TYPE_CHECKING:
    from torch.nn import Module

    from fedbucket.networks.pytorch.user_task.task import Task


class NeuralKind(TaskKind):
    """The kind of a PyTorch task, which defines `model()` and `data()`."""

    site_class = "networks.pytorch.site:NeuralSite"
    needs_torch = True
    can_personalize = True
    stored_models: ClassVar[Mapping[str, type[TableModel]]] = {"dense": DenseTableModel}
    preloads = ("fedbucket.networks.pytorch.site",)

    _loaded_task: "Task | None" = None
    _evaluation_module: "Module | None" = None

    def load_task(self) -> "Task":
        if self.task is None:
            raise TaskError(f"{self.settings.name} needs a task: name its file, or `table`")
        if self._loaded_task is None:
            # A task that is given as Python functions may read variables that have changed since an earlier run, and no
            # digest would show that. A random version keeps the task from resuming that run's checkpoint.
            version = uuid4().hex
            self._loaded_task = _open_task(self.task, self.settings.table, version, approved_digest(self.settings))
        return self._loaded_task

    def open_module(self) -> "Module":
        """Return a module for evaluation.

        The module is reused between calls, unless its frozen weights are so large that training needs the memory.
        """
        from fedbucket.networks.pytorch.user_task.task import has_large_base

        if self._evaluation_module is not None:
            return self._evaluation_module
        module = self.load_task().model(seed=0)
        if not has_large_base(module):
            self._evaluation_module = module
        return module

    def initial_model(self, init: Path | None = None) -> bytes:
        if self.task is None:
            return super().initial_model(init)
        try:
            from fedbucket.networks.pytorch.model_weights.first_model import first_model_of
        except ModuleNotFoundError as error:
            missing = f"{error.name} is missing: {shell.pip_install('client')}, or start from weights with --init"
            raise SettingsError(str(self.task), [missing]) from error
        return first_model_of(self.load_task(), self.settings, init)

    @classmethod
    def load(cls, file: TableModelFile, source: str) -> TableModel:
        return load_dense(file, source)

    @classmethod
    def load_with_task(cls, weights: bytes, task: TaskCode, table: Table | None) -> Any:
        """Return the task's module with the weights of a file, in evaluation mode."""
        from fedbucket.networks.pytorch.model_weights.weights import load_into
        from fedbucket.networks.pytorch.user_task.generators import keep_generators
        from fedbucket.networks.pytorch.user_task.script_modes import suspend_script_modes

        if not isinstance(task, Path):
            task = {"data": lambda *_: None, **task}  # loading needs only the function "model"
        with keep_generators():
            module = _open_task(task, table, version="").model(seed=0)  # only training checkpoints need a version
        with suspend_script_modes():
            load_into(module, weights)
        return module.eval()

    @classmethod
    def load_for_rows(cls, file: TableModelFile, weights: bytes, task: Path) -> TableModel:
        from fedbucket.networks.pytorch.on_tables.own_table_model import load_own_model

        return load_own_model(file, weights, task)

    def get_threads(self) -> int:
        import torch

        return torch.get_num_threads()

    def set_threads(self, threads: int) -> None:
        import torch

        torch.set_num_threads(threads)


def _open_task(task: TaskCode, table: Table | None, version: str, approved_sha256: str | None = None) -> "Task":
    """Load a task from a file, checked against `approved_sha256`, or from functions, identified by `version`."""
    from fedbucket.networks.pytorch.user_task.module_copies import UnsharedBuilder
    from fedbucket.networks.pytorch.user_task.task import load_task, task_of

    if isinstance(task, Path):
        return load_task(task, table, approved_sha256)
    if callable(task.get("model")):
        task = {**task, "model": UnsharedBuilder(task["model"])}
    return task_of(task, version=version)
