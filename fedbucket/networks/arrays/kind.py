"""NumPy tasks, such as those of scikit-learn and Flower, as a kind of model."""

from pathlib import Path
from typing import Any

from fedbucket.learners.kind import TaskCode
from fedbucket.networks.arrays.task import ArrayTask, array_task_of, dump_initial_model, load_array_task
from fedbucket.networks.tasks.code import approved_digest
from fedbucket.networks.tasks.initial_weights import given_weights
from fedbucket.networks.tasks.kind import TaskKind
from fedbucket.protocol.settings import Table


class ArrayKind(TaskKind):
    """A task that takes and returns named arrays."""

    site_class = "networks.arrays.site:ArraySite"

    _loaded_task: ArrayTask | None = None

    def load_task(self) -> ArrayTask:
        assert self.task is not None, "this kind is chosen only for a study that has a NumPy task"
        if self._loaded_task is None:
            self._loaded_task = _open_task(self.task, self.settings.table, approved_digest(self.settings))
        return self._loaded_task

    def initial_model(self, init: Path | None = None) -> bytes:
        weights = given_weights(init) if init else None
        return dump_initial_model(self.load_task(), self.settings, weights)

    @classmethod
    def load_with_task(cls, weights: bytes, task: TaskCode, table: Table | None) -> Any:
        return _open_task(task, table).load_model(weights)


def _open_task(task: TaskCode, table: Table | None, approved_sha256: str | None = None) -> ArrayTask:
    if isinstance(task, Path):
        return load_array_task(task, table, approved_sha256)
    return array_task_of(task)
