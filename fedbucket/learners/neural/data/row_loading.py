"""A task's data set as single examples: loaded on demand, or stacked."""

from typing import Any

from torch.utils.data import Dataset

from fedbucket.learners.neural.data.collation import load_batches, load_row
from fedbucket.learners.neural.data.structures import to_device
from fedbucket.learners.neural.per_example.lazy_rows import LazyRows
from fedbucket.learners.neural.per_example.path_choice import is_padded_length, is_round_length
from fedbucket.learners.neural.per_example.slots import (
    DEFAULT_MICRO_BATCH,
)
from fedbucket.learners.neural.task import Task
from fedbucket.protocol.errors import TaskError

_COLLATED_BLOCK = 16  # the smallest vectorised block, so that a rare shape wastes little


def lazy_rows(task: Task, dataset: Dataset[Any], device: str, micro_batch: int | None) -> LazyRows:
    """Return a data set as rows that are loaded one by one. Those of a collate() often differ, and share passes."""
    may_differ = task.has_own_collate and micro_batch is None
    if may_differ:
        block = _COLLATED_BLOCK
    else:
        block = micro_batch or DEFAULT_MICRO_BATCH
    size: int = len(dataset)  # type: ignore[arg-type]
    is_common = None
    if micro_batch is None:
        is_common = is_padded_length if task.has_own_collate else is_round_length

    def load(index: int) -> Any:
        row = load_row(task, dataset, index)
        return to_device((row.inputs, row.targets), device)

    return LazyRows(size, load, block, shares_passes=may_differ, is_common=is_common)


def stack_examples(task: Task, dataset: Dataset[Any]) -> tuple[Any, Any]:
    """Return all inputs and all targets of `dataset`, examples in front; raises TaskError if their shapes differ."""
    with task.blamed("data()"):
        batch, *others = next(iter(load_batches(task, dataset, batch_size=len(dataset))))  # type: ignore[arg-type]
    if others:
        raise TaskError(f"{task.path}: data() gives rows of different shapes; expected one shape")
    return batch.inputs, batch.targets
