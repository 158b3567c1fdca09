"""Nested inputs, outputs and targets: tensors inside dicts, tuples and lists, with the rows along axis 0."""

import inspect
from collections.abc import Callable, Hashable, Mapping, Sequence
from copy import copy
from functools import lru_cache, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.networks.pytorch.user_task.script_modes import default_to_device_of

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


class RowGroup(NamedTuple):
    """Inputs or targets of examples that each yield several rows, such as the slices of a patient.

    Attributes:
        rows: the tensors that collate() made of each example, shape (examples, rows per example, …).
    """

    rows: Any


class RowList(list[Any]):
    """A list with one entry per row, such as the targets of an object detector.

    In an ordinary list within a batch, each entry is instead one field, with the values of all rows.
    """


def group_rows(batch: Any) -> RowGroup:
    """Wrap the rows of one example, shape (rows, …), as a `RowGroup` of shape (1, rows, …)."""
    return RowGroup(map_tensors(lambda tensor: tensor.unsqueeze(0), batch))


def ungroup_rows(batch: Any) -> Any:
    """Undo `group_rows`. Any other batch is returned unchanged."""
    if isinstance(batch, RowGroup):
        return map_tensors(lambda tensor: tensor[0], batch.rows)
    return batch


def as_batch(example: Any) -> Any:
    """Return one example's inputs or targets as a batch: all rows of a `RowGroup`, or otherwise a single row."""
    if isinstance(example, RowGroup):
        return example.rows
    return map_tensors(lambda tensor: tensor.unsqueeze(0), example)


def map_tensors(function: Callable[..., Any], first: Any, *others: Any) -> Any:
    """Return `first` with `function` applied to each tensor and to its counterparts in `others`.

    Whatever is not a tensor or a container stays as it is. A subclass of dict, such as a model output of Hugging Face,
    keeps its class. Other mappings become dicts.
    """
    if isinstance(first, Tensor):
        return function(first, *others)
    return _map_parts(partial(map_tensors, function), first, *others)


def map_leaves(function: Callable[[Any], Any], value: Any) -> Any:
    """Return a nested value with `function` applied to everything that is not a container."""
    if isinstance(value, Mapping | tuple | list):
        return _map_parts(partial(map_leaves, function), value)
    return function(value)


def mark_row_lists(rows: Sequence[int], first: Any, *others: Any) -> Any:
    """Return the batch `first` with each list that has one entry per row turned into a `RowList`.

    A list has one entry per row if, in every batch, its length equals that batch's size.

    Args:
        rows: the number of rows in `first` and in each of `others`.
        others: further batches with the same nesting, which are only used to compare the lengths of the lists.
    """
    if isinstance(first, list | tuple | Mapping):
        lengths = [len(batch) for batch in (first, *others)]
        if lengths == list(rows) and not isinstance(first, Mapping):
            return RowList(first)
        if len(set(lengths)) > 1:  # the batches' entries cannot be paired, as with one output per time step
            return first
    return _map_parts(partial(mark_row_lists, rows), first, *others)


def copy_row_marks(batch: Any, marked: Any) -> Any:
    """Return `batch` with a `RowList` wherever `marked`, a batch with the same nesting, has one."""
    if isinstance(marked, RowList):
        return RowList(batch)
    if isinstance(batch, list | tuple | Mapping) and len(batch) != len(marked):
        return batch
    return _map_parts(copy_row_marks, batch, marked)


def _map_parts(function: Callable[..., Any], first: Any, *others: Any) -> Any:
    """Apply `function` to each entry of a container and its counterparts in `others`. A leaf is returned as it is."""
    if isinstance(first, Mapping):
        mapped = {}
        for key, value in first.items():
            counterparts = [other[key] for other in others]
            mapped[key] = function(value, *counterparts)
        if not isinstance(first, dict) or type(first) is dict:
            return mapped
        # `first` is of a subclass of dict, and the result must have the same class.
        if all(isinstance(key, str) for key in mapped):
            return type(first)(**mapped)  # a model output of Hugging Face forbids update()
        container = copy(first)
        container.clear()
        container.update(mapped)
        return container
    if isinstance(first, tuple | list):
        parts = [function(*arguments) for arguments in zip(first, *others, strict=True)]
        if hasattr(first, "_fields"):  # a named tuple
            return type(first)(*parts)
        return type(first)(parts)
    return first


def list_leaves(value: Any) -> list[Any]:
    """Return everything in a nested value that is not a container, in order."""
    if isinstance(value, Tensor):
        return [value]
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, tuple | list):
        return [leaf for part in value for leaf in list_leaves(part)]
    return [value]


def list_tensors(value: Any) -> list[Tensor]:
    """Return the tensors of a nested value, in order."""
    return [leaf for leaf in list_leaves(value) if isinstance(leaf, Tensor)]


def is_list_of_dicts(example: Any) -> bool:
    """Return whether an example lists dicts with the same keys, such as the crops of a scan. That is never a pair."""
    if not isinstance(example, list) or not all(isinstance(entry, Mapping) for entry in example):
        return False
    return len({frozenset(entry) for entry in example}) == 1


def count_rows(batch: Any) -> int:
    """Return the length of a batch's first tensor or `RowList`; 0 if it has neither."""
    if isinstance(batch, Tensor):
        return len(batch) if batch.ndim else 0
    if isinstance(batch, RowList):
        return len(batch)
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, tuple | list):
        for part in batch:
            rows = count_rows(part)
            if rows:
                return rows
    return 0


def list_row_shapes(batch: Any) -> tuple[torch.Size, ...]:
    """Return the shape of a row in each tensor that `join_rows` would concatenate."""
    if isinstance(batch, Tensor):
        return (batch.shape[1:],)
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, RowList) or not isinstance(batch, tuple | list):
        return ()
    return tuple(shape for part in batch for shape in list_row_shapes(part))


def describe_layout(value: Any, skip: int = 0) -> Hashable:
    """Return a key that is equal for values with the same nesting, dtypes and shapes.

    Args:
        skip: the number of leading dimensions to ignore. With 1, batches of different sizes have the same key.
    """
    if isinstance(value, Tensor):
        return value.shape[skip:], value.dtype
    if isinstance(value, RowGroup):
        return RowGroup.__name__, describe_layout(value.rows, skip)
    if isinstance(value, Mapping):
        return tuple((key, describe_layout(part, skip)) for key, part in value.items())
    if isinstance(value, tuple | list):
        return tuple(describe_layout(part, skip) for part in value)
    if hasattr(value, "dtype"):  # such as a NumPy array
        return (tuple(value.shape[skip:]), value.dtype)
    return type(value).__name__


def to_device(batch: Any, device: str | torch.device) -> Any:
    """Return a batch on a device. An object that a task's collate() made is moved by its own to()."""
    if not isinstance(batch, Mapping | tuple | list):
        if hasattr(batch, "to"):
            return batch.to(device)
        return batch
    return _map_parts(lambda part: to_device(part, device), batch)


def join_rows(batches: Sequence[Any], fill: int = 0, rows: Sequence[int] | None = None) -> Any:
    """Concatenate batches. Shorter rows are padded at their ends: int32 and int64 with `fill`, other dtypes with 0.

    Args:
        fill: the padding for integer labels, such as the label that the loss ignores.
        rows: the batches' sizes. Scalars, such as a model's own loss, are averaged with these weights, or with equal
            weights if this is None.
    """

    def join(*parts: Any) -> Any:
        if isinstance(parts[0], RowList):
            return RowList(entry for part in parts for entry in part)
        if not isinstance(parts[0], Tensor):
            return _map_parts(join, *parts)
        if parts[0].ndim == 0:
            return _average_scalars(parts, batch_sizes=rows)
        row_shapes = [part.shape[1:] for part in parts]
        widest = [max(sizes) for sizes in zip(*row_shapes, strict=True)]
        value = fill if parts[0].dtype in (torch.int32, torch.int64) else 0
        return torch.cat([_pad(part, widest, value) for part in parts])

    return join(*batches)


def _average_scalars(scalars: tuple[Tensor, ...], batch_sizes: Sequence[int] | None) -> Tensor:
    if batch_sizes is None:
        return torch.stack(scalars).mean(dim=0)
    total_rows = sum(batch_sizes)
    weighted = [scalar * (size / total_rows) for scalar, size in zip(scalars, batch_sizes, strict=True)]
    return torch.stack(weighted).sum()


def select_rows(batch: Any, rows: Tensor) -> Any:
    """Return some rows of a batch, by a mask or by indices."""
    if isinstance(batch, RowList):
        indices = torch.arange(len(batch))[rows].tolist()
        return RowList(batch[index] for index in indices)
    if isinstance(batch, Tensor):
        return batch[rows] if batch.ndim else batch
    return _map_parts(lambda part: select_rows(part, rows), batch)


def call_arguments(module: Module, inputs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the (args, kwargs) with which to call a model.

    A dict is unpacked by keyword and a tuple by position, if forward() accepts that. Otherwise the inputs are passed as
    one argument.
    """
    if not isinstance(inputs, Mapping | tuple | list):
        return (inputs,), {}

    forward = getattr(module.forward, "__func__", module.forward)  # unbound, so that the cache keeps no model alive
    is_replaced = "forward" in vars(module)  # such a function may refer to the model, so it is not cached
    read_signature = _read_signature.__wrapped__ if is_replaced else _read_signature
    names, positional_count, takes_kwargs = read_signature(forward)
    if isinstance(inputs, Mapping):
        all_keys_are_parameters = inputs.keys() <= names
        takes_whole_dict = positional_count == 1 and names.isdisjoint(inputs)  # as in forward(batch, **kwargs)
        takes_any_keys = takes_kwargs and not takes_whole_dict
        if all_keys_are_parameters or takes_any_keys:
            return (), dict(inputs)
    elif 1 < len(inputs) <= positional_count:  # a sequence of one element is passed whole
        return tuple(inputs), {}
    return (inputs,), {}


def call_model(module: Module, inputs: Any) -> Any:
    """Return a model's output for a batch of inputs."""
    args, kwargs = call_arguments(module, inputs)
    with default_to_device_of(module.parameters()):
        return module(*args, **kwargs)


@lru_cache(maxsize=32)
def _read_signature(forward: Callable[..., Any]) -> tuple[set[str], float, bool]:
    """Return the names of forward()'s parameters, how many it takes by position, and whether it has **kwargs."""
    try:
        signature = inspect.signature(forward)
    except TypeError, ValueError:  # compiled code has no signature, so assume one positional parameter
        return set(), 1, False
    parameters = [parameter for parameter in signature.parameters.values() if parameter.name != "self"]
    kinds = [parameter.kind for parameter in parameters]
    if inspect.Parameter.VAR_POSITIONAL in kinds:
        positional_count = float("inf")
    else:
        positional_count = sum(kind in _POSITIONAL for kind in kinds)
    names = {parameter.name for parameter in parameters}
    takes_kwargs = inspect.Parameter.VAR_KEYWORD in kinds
    return names, positional_count, takes_kwargs


def _pad(tensor: Tensor, row_shape: Sequence[int], value: int) -> Tensor:
    """Extend each row to `row_shape`, by appending `value` along each of its axes."""
    if list(tensor.shape[1:]) == list(row_shape):
        return tensor
    padded = tensor.new_full((len(tensor), *row_shape), value)
    original_region = tuple(slice(0, size) for size in tensor.shape)
    padded[original_region] = tensor
    return padded


def differ_by_an_axis(output: Any, targets: Any) -> bool:
    """Return whether both are tensors whose shapes differ only by axes of length 1, as (n, 1) and (n,) do."""
    if not isinstance(output, Tensor) or not isinstance(targets, Tensor):
        return False
    return output.ndim != targets.ndim and output.squeeze().shape == targets.squeeze().shape
