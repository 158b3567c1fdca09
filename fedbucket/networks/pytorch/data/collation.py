"""Collate a task's examples into batches, and compute the loss of a batch.

Examples may be nested in dicts, tuples and lists. If their shapes differ and the task has no collate(), a batch is
split into *parts*: one `Batch` for each shape.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import DataLoader, Dataset, default_collate

from fedbucket.networks.pytorch.data.batches import batches, holds_only_tensors, in_memory, nested_in_memory
from fedbucket.networks.pytorch.data.hugging_face import select_model_columns
from fedbucket.networks.pytorch.data.object_graph import replace_tensors
from fedbucket.networks.pytorch.data.structures import (
    call_model,
    count_rows,
    describe_layout,
    group_rows,
    join_rows,
    list_leaves,
    list_tensors,
    to_device,
)
from fedbucket.networks.pytorch.user_task.task import Task


class Batch(NamedTuple):
    """Rows that go through the model together."""

    inputs: Any
    targets: Any
    rows: int


def tensors_of_task(task: Task, dataset: Dataset[Any]) -> tuple[Tensor, ...] | None:
    """Return the inputs and targets of all examples if they are two tensors in memory that need no collation."""
    if task.has_own_collate:
        return None
    return in_memory(dataset)


def nested_tensors_of_task(task: Task, dataset: Dataset[Any]) -> tuple[Any, ...] | None:
    """Return the same, where the inputs and the targets may also be tuples or dicts of tensors."""
    if task.has_own_collate:
        return None
    return nested_in_memory(dataset)


def stacks_private_rows(task: Task, dataset: Dataset[Any]) -> bool:
    """Return whether example-level privacy stacks all rows at once, instead of loading each on demand.

    Only types decide this. The parts of a ConcatDataset are never stacked: one part of another shape or dtype would
    then change how the gradients of all other rows are computed.
    """
    return not task.has_own_collate and holds_only_tensors(dataset)


def load_batches(task: Task, dataset: Dataset[Any], **options: Any) -> Iterable[list[Batch]]:
    """Yield the batches of `DataLoader(dataset, **options)`, each as the parts that `collate_examples` returns."""
    if nested_tensors_of_task(task, dataset) is not None:
        return ([Batch(inputs, targets, count_rows(targets))] for inputs, targets in batches(dataset, **options))
    return DataLoader(dataset, collate_fn=partial(collate_examples, task), **options)


def collate_examples(task: Task, examples: Sequence[Any]) -> list[Batch]:
    """Return examples as one batch or, if their shapes differ and the task has no collate(), as one per shape.

    Nothing is padded, because only the task knows which padding its model ignores.
    """
    if task.has_own_collate:
        return [Batch(*task.collate(examples), len(examples))]
    groups: defaultdict[Hashable, list[Any]] = defaultdict(list)
    for example in examples:
        inputs, target = task.split_example(select_model_columns(example), "data()")
        pair = (_lists_as_tensors(inputs), _lists_as_tensors(target))
        groups[describe_layout(pair)].append(pair)
    parts = []
    for group in groups.values():
        stacked_inputs, stacked_targets = default_collate(group)
        parts.append(Batch(stacked_inputs, stacked_targets, rows=len(group)))
    return parts


def load_row(task: Task, dataset: Dataset[Any], index: int) -> Batch:
    """Return one example as a batch of its own, so that its padding depends on no other row.

    If collate() turns the example into several rows, they are wrapped in a `RowGroup`, with one loss and one gradient.
    """
    with task.blamed("data()"):
        example = dataset[index]
        if not task.has_own_collate and _is_pair_of_tensors(example):  # a shortcut for the usual case: 4 times as fast
            inputs, target = example
            return Batch(torch.stack([inputs]), torch.stack([target]), rows=1)
        (batch,) = collate_examples(task, [example])
        if task.has_own_collate:  # it may return a buffer that the next example overwrites, while this one waits
            inputs, target = replace_tensors(Tensor.clone, (batch.inputs, batch.targets))
            batch = Batch(inputs, target, batch.rows)
    if is_single_row(batch):
        return batch
    return Batch(group_rows(batch.inputs), group_rows(batch.targets), rows=1)


def is_single_row(batch: Batch) -> bool:
    """Return whether the first dimension of all tensors in a batch is 1."""
    return all(tensor.shape[:1] == (1,) for tensor in list_tensors(batch))


def compute_loss(task: Task, module: Module, parts: Sequence[Batch], device: str) -> Tensor:
    """Return the mean loss of a batch that is given in parts.

    A custom loss may compare rows, so it gets all parts in one call if their outputs and targets can be concatenated.
    """
    pairs = []
    for part in parts:
        output = call_model(module, to_device(part.inputs, device))
        pairs.append((output, to_device(part.targets, device)))
    if len(pairs) == 1:
        return task.loss(*pairs[0])

    layouts = {describe_layout(pair, skip=1) for pair in pairs}  # ignores the batch dimension
    if task.has_own_loss and len(layouts) == 1:
        return task.loss(*join_rows(pairs))
    losses = [task.loss(*pair) * part.rows for pair, part in zip(pairs, parts, strict=True)]
    row_count = sum(part.rows for part in parts)
    return torch.stack(losses).sum() / row_count


def _is_pair_of_tensors(example: Any) -> bool:
    is_pair = type(example) is tuple and len(example) == 2
    return is_pair and all(type(element) is Tensor for element in example)


def _lists_as_tensors(value: Any) -> Any:
    """Return a value with each list of numbers, such as a tokenizer's output, as one tensor."""
    if isinstance(value, Mapping):
        return {key: _lists_as_tensors(element) for key, element in value.items()}
    if isinstance(value, list):
        has_only_numbers = all(isinstance(leaf, int | float) for leaf in list_leaves(value))
        if has_only_numbers:
            return torch.tensor(value)
    if isinstance(value, tuple | list):
        elements = [_lists_as_tensors(element) for element in value]
        if hasattr(value, "_fields"):  # a named tuple
            return type(value)(*elements)
        return tuple(elements)
    return value
