"""Prepare a task's data set for per-example gradients: as rows that are loaded on demand, or as stacked tensors.

Rows that are loaded on demand are divided into *blocks* of a fixed size. The rows of a block that have the same shape
go through the model as one batch, which is padded to the block's size (see `per_example.lazy_rows`).
"""

from typing import Any

from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import load_batches, load_row
from fedbucket.networks.pytorch.per_example.general_path import Unloadable
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows
from fedbucket.networks.pytorch.per_example.path_choice import is_padded_length, is_typical_length
from fedbucket.networks.pytorch.per_example.slots import DEFAULT_MICRO_BATCH
from fedbucket.networks.pytorch.user_task.held_generators import list_task_functions
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

_COLLATED_BLOCK = 16  # the default block size with a custom collate(); small, so a rare shape needs little padding


def lazy_rows(task: Task, dataset: Dataset[Any], device: str, micro_batch: int | None) -> LazyRows:
    """Return a data set as rows that are loaded one by one.

    Unless the client has set `micro_batch`, two measures avoid batches that are mostly padding:

    - With a custom collate(), row shapes often differ. Rows of one shape may then share a batch even if they belong to
      different blocks.
    - A row with an unusual length, such as 137 tokens, may be computed on its own instead of in a batch.
    """
    shares_passes = task.has_own_collate and micro_batch is None
    if shares_passes:
        block_size = _COLLATED_BLOCK
    else:
        block_size = micro_batch or DEFAULT_MICRO_BATCH
    size: int = len(dataset)  # type: ignore[arg-type]
    is_common_length = None
    if micro_batch is None:
        # Typical lengths are round numbers, such as 128 or 300. A collate() may also pad to any multiple of 8.
        is_common_length = is_padded_length if task.has_own_collate else is_typical_length

    def read(index: int) -> Any:
        try:
            row = load_row(task, dataset, index)
        except TaskError as error:  # a failed round would reveal the example
            return Unloadable(str(error)), None
        return row.inputs, row.targets

    sources = (dataset, *list_task_functions(task.module))
    return LazyRows(size, read, block_size, shares_passes, is_common_length, sources, device, micro_batch is None)


def stack_examples(task: Task, dataset: Dataset[Any]) -> tuple[Any, Any]:
    """Return all inputs and all targets of `dataset`, stacked along axis 0; raises TaskError if row shapes differ."""
    with task.blamed("data()"):
        size: int = len(dataset)  # type: ignore[arg-type]
        batches_by_shape = next(iter(load_batches(task, dataset, batch_size=size)))
    if len(batches_by_shape) > 1:
        raise TaskError(f"{task.path}: data() gives rows of different shapes; expected one shape")
    (batch,) = batches_by_shape
    return batch.inputs, batch.targets
