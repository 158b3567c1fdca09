"""Batch the examples on which a model is scored. Unlike the crops that it trains on, whole scans differ in shape."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from torch import Size, Tensor
from torch.utils.data import DataLoader, Dataset

from fedbucket.networks.pytorch.data.collation import Batch, collate_examples, load_batches
from fedbucket.networks.pytorch.data.structures import (
    count_rows,
    describe_layout,
    join_rows,
    list_leaves,
    list_tensors,
    to_device,
)
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError


def load_scored_batches(task: Task, dataset: Dataset[Any], batch_size: int) -> Iterable[list[Batch]]:
    """Return `load_batches`, but with one part per example where collate() cannot stack scans, or would pad them.

    The targets are on the CPU, where the measures are computed.
    """
    batches: Iterable[list[Batch]]
    if task.has_own_collate:
        batches = DataLoader(dataset, batch_size, collate_fn=partial(_collate_scored, task))
    else:
        batches = load_batches(task, dataset, batch_size=batch_size)
    return map(_move_targets_to_cpu, batches)


def _move_targets_to_cpu(parts: list[Batch]) -> list[Batch]:
    return [part._replace(targets=to_device(part.targets, "cpu")) for part in parts]


def _collate_scored(task: Task, examples: Sequence[Any]) -> list[Batch]:
    singles = []
    if len(set(map(_list_matrix_shapes, examples))) > 1:
        singles = _collate_singly(task, examples)
        if len(set(map(_list_image_shapes, singles))) > 1:
            return singles  # without a trial, because MONAI logs the values of scans that it cannot stack
    try:
        return collate_examples(task, examples)
    except TaskError:
        return singles or _collate_singly(task, examples)  # any other fault of collate() is raised again


def _collate_singly(task: Task, examples: Sequence[Any]) -> list[Batch]:
    return [part for example in examples for part in collate_examples(task, [example])]


def _list_matrix_shapes(example: Any) -> tuple[tuple[int, ...], ...]:
    """Return the shapes of an example's arrays with several axes, which unlike tokens may be images."""
    shapes = (tuple(getattr(leaf, "shape", ())) for leaf in list_leaves(example))
    return tuple(shape for shape in shapes if len(shape) > 1)


def _list_image_shapes(batch: Batch) -> tuple[Size, ...]:
    """Return the shape of a row in each of a batch's images and masks. A sequence of vectors is neither."""
    images = [tensor for tensor in list_tensors((batch.inputs, batch.targets)) if tensor.ndim > 3]
    masks = [tensor for tensor in list_tensors(batch.targets) if tensor.ndim == 3 and _holds_classes(tensor)]
    return tuple(tensor.shape[1:] for tensor in (*images, *masks))


def _holds_classes(targets: Tensor) -> bool:
    return bool((targets >= 0).all() and (targets == targets.long()).all())


def rejoin_parts(results: list[tuple[Batch, Any]]) -> list[tuple[Batch, Any]]:
    """Join the parts of a batch, and their outputs, if only their inputs differ in shape. A loss may compare rows.

    The joined batch has the inputs of its first part only.
    """
    pairs = [(output, part.targets) for part, output in results]
    if len(pairs) == 1 or not all(map(_has_rows, pairs)):
        return results
    if len({describe_layout(pair, skip=1) for pair in pairs}) > 1:
        return results
    output, targets = join_rows(pairs)
    parts = [part for part, _ in results]
    return [(Batch(parts[0].inputs, targets, rows=sum(part.rows for part in parts)), output)]


def _has_rows(pair: tuple[Any, Any]) -> bool:
    rows = count_rows(pair)
    return all(isinstance(leaf, Tensor) and leaf.shape[:1] == (rows,) for leaf in list_leaves(pair))
