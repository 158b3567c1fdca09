"""Read a fixed random sample of a site's examples. Examples that fail are left out."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Subset, TensorDataset

from fedbucket.client.privacy.input_statistics import Values
from fedbucket.networks.pytorch.data.collation import Batch, load_batches
from fedbucket.networks.pytorch.data.object_graph import replace_tensors
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.per_example.layer_inputs import to_values
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.code import INVALID_CODE

Result = TypeVar("Result")

_MAX_BATCH = 2048
_NARROW_COLUMNS = 50
_BATCH_ELEMENTS = 2**16
_ELEMENTS_PER_CODE = 64  # a token takes far more memory inside a model than a pixel does
_POSITIONS_PER_EXAMPLE = 32  # the pixels or tokens that stand for one example
_MAX_COLUMNS = 2000  # a wider input is a signal or an image, and counts as one column


def is_narrow_table(task: Task, dataset: Any) -> bool:
    """Return whether the examples are short rows of numbers in memory, of which a large sample costs little."""
    while type(dataset) is Subset:
        dataset = dataset.dataset
    if type(dataset) is not TensorDataset or task.has_own_collate:
        return False
    inputs = dataset.tensors[0]
    return inputs.is_floating_point() and inputs.shape[1:].numel() <= _NARROW_COLUMNS


def map_sample(
    task: Task,
    dataset: Any,
    size: int,
    read: Callable[[Batch], Result],
    max_batch: int | None = None,
    is_over: Callable[[], bool] = lambda: False,
) -> Iterator[Result]:
    """Yield read(batch) for copies of up to `size` examples, until `is_over`. The first batch has one example."""
    waiting = [_draw_indices(len(dataset), size).tolist()]
    batch_size = 1
    while waiting and not is_over():
        indices = waiting.pop()
        if len(indices) > batch_size:
            waiting.append(indices[batch_size:])
            indices = indices[:batch_size]
        try:
            parts = _load_copies(task, dataset, indices)
            results = [read(part) for part in parts]
        except Exception, SystemExit:  # noqa: BLE001 - whatever the user's code raises
            if len(indices) > 1:
                waiting += [indices[::2], indices[1::2]]
            continue
        batch_size = min(_choose_batch_size(parts[0]), max_batch or _MAX_BATCH)
        yield from results


def _draw_indices(count: int, size: int) -> Tensor:
    """Draw at random, because files are often sorted or periodic. The sample is the same in every round."""
    return torch.randperm(count, generator=torch.Generator().manual_seed(0))[:size]


def _load_copies(task: Task, dataset: Any, indices: list[int]) -> list[Batch]:
    if type(dataset) is TensorDataset and not task.has_own_collate:
        inputs, targets = dataset[torch.tensor(indices)]
        return [Batch(inputs, targets, len(indices))]
    (parts,) = load_batches(task, Subset(dataset, indices), batch_size=len(indices))
    return [part._replace(inputs=replace_tensors(torch.clone, part.inputs)) for part in parts]


def _choose_batch_size(batch: Batch) -> int:
    elements = 0
    for tensor in list_tensors(batch.inputs):
        elements += tensor.numel() * (1 if tensor.is_floating_point() else _ELEMENTS_PER_CODE)
    if not elements:  # an object of unknown size
        return 1
    return max(1, _BATCH_ELEMENTS * batch.rows // elements)


def thin_positions(values: Tensor, examples: int) -> Tensor:
    """Return a few rows per example of `values`, whose shape is (positions, …). Equal lengths give the same rows."""
    limit = _POSITIONS_PER_EXAMPLE * examples
    return values if len(values) <= limit else values[_draw_indices(len(values), limit)]


def tabulate(part: Any, examples: int) -> list[Values]:
    """Return each tensor of a batch's inputs or targets in the shape (values, columns). An image is one column."""
    tables = []
    for tensor in list_tensors(part):
        is_table = tensor.ndim == 2 and tensor.shape[1] <= _MAX_COLUMNS
        values = to_values(thin_positions(tensor if is_table else tensor.reshape(-1, 1), examples))
        tables.append(np.where(values == INVALID_CODE, np.nan, values))
    return tables


def join_tables(batches: Sequence[list[Values]]) -> list[Values]:
    """Join the batches' results of `tabulate`. A tensor whose width varies, such as a sequence, becomes one column."""
    by_position = defaultdict(list)
    for tables in batches:
        for position, table in enumerate(tables):
            by_position[position].append(table)
    joined = []
    for tables in by_position.values():
        has_one_width = len({table.shape[1] for table in tables}) == 1
        joined.append(np.concatenate([table if has_one_width else table.reshape(-1, 1) for table in tables]))
    return joined
