"""Turn the data that a script passes, such as a tuple of arrays, into a data set."""

import logging
from collections.abc import Mapping
from typing import Any

import torch
from torch.utils.data import TensorDataset

from fedbucket.networks.pytorch.data.batches import NestedTensorDataset
from fedbucket.networks.pytorch.data.codes import find_codes, list_output_widths
from fedbucket.networks.pytorch.data.structures import list_leaves, map_leaves
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.cells import (
    Numbers,
    count_fractions,
    describe_text,
    is_frame_or_series,
    read_numbers,
    to_codes,
    warn_of_fractions,
)
from fedbucket.protocol.errors import TaskError
from fedbucket.wording import capitalize_first, full_stop

log = logging.getLogger(__name__)


def to_dataset(dataset: Any, call: str, task: Task | None = None, *, may_be_empty: bool = False) -> Any:
    """Return a script's Dataset, or a Dataset of its tuple (inputs, targets); raises TaskError, which names `call`.

    The model and the loss of `task` decide which data frames and series hold codes.
    """
    if is_frame_or_series(dataset):
        raise TaskError(
            f"{call}: expected a tuple (inputs, targets), such as (frame[columns], frame[target]), got one "
            f"{type(dataset).__name__}. Nothing was charged or sent"
        )
    if isinstance(dataset, Mapping) and any(isinstance(key, str) for key in dataset):
        raise TaskError(
            f'{call}: expected a tuple (inputs, targets), such as ({{"numbers": numbers, "codes": codes}}, targets), '
            "got only a dict. Nothing was charged or sent"
        )
    if _is_flat_tuple(dataset):
        dataset = TensorDataset(*_to_tensors(dataset, call, task))
    elif _is_nested_pair(dataset):
        dataset = NestedTensorDataset(_to_tensors(tuple(dataset), call, task))
    if not hasattr(dataset, "__len__") or not hasattr(dataset, "__getitem__"):
        raise TaskError(
            f"{call}: expected a Dataset with a length, got {type(dataset).__name__}. fedbucket makes the "
            "batches: for a DataLoader, pass its `dataset`. Nothing was charged or sent"
        )
    if not len(dataset) and not may_be_empty:
        raise TaskError(f"{call}: the data set has no examples. Nothing was charged or sent")
    return dataset


def has_example_per_row(dataset: Any) -> bool:
    """Return whether a value is a tuple of arrays, frames or series, and not a collection of separate examples."""
    return _is_flat_tuple(dataset) or _is_nested_pair(dataset)


def _is_flat_tuple(dataset: Any) -> bool:
    return isinstance(dataset, tuple) and bool(dataset) and all(map(_has_axes, dataset))


def _is_nested_pair(dataset: Any) -> bool:
    """Return whether a value is (inputs, targets) with several arrays in a part, and not a tuple of two examples."""
    if not isinstance(dataset, tuple) or len(dataset) != 2:
        return False
    if any(isinstance(part, list) or not list_leaves(part) for part in dataset):
        return False
    if not all(map(_has_axes, list_leaves(dataset))):
        return False
    if any(map(_is_tabular, list_leaves(dataset))):  # their types and widths can depend on one cell
        return True
    first_types, second_types = map_leaves(lambda array: (len(array.shape), str(getattr(array, "dtype", ""))), dataset)
    if first_types != second_types:  # two examples would have the same nesting and types
        return True
    first_shapes, second_shapes = map_leaves(lambda array: array.shape, dataset)
    return first_shapes != second_shapes and _have_one_length(dataset)


def _have_one_length(parts: Any) -> bool:
    return len({len(array) for array in list_leaves(parts)}) == 1


def _require_one_length(parts: Any, call: str) -> None:
    if not _have_one_length(parts):
        raise TaskError(
            f"{call}: expected inputs and targets of one length, with one example per row. Pass separate examples as "
            "a list. Nothing was charged or sent"
        )


def _has_axes(value: Any) -> bool:
    return bool(getattr(value, "shape", ()))


def _is_tabular(value: Any) -> bool:
    return isinstance(value, Numbers) or is_frame_or_series(value)


def _to_tensors(arrays: tuple[Any, ...], call: str, task: Task | None) -> Any:
    """Convert the arrays, frames and series of a tuple. Only the latter two can get another dtype."""
    _require_one_length(arrays, call)
    arrays = read_remaining_frames(arrays, is_private=False)
    tensors = map_leaves(lambda part: _to_tensor(part, call), arrays)
    parts = list_leaves(arrays)
    converted = list_leaves(tensors)
    for position in _choose_integers(task, arrays, tensors):
        converted[position] = torch.from_numpy(to_codes(parts[position].values))
        for notice in warn_of_fractions(parts[position]):
            log.warning("%s", notice.line)
    return map_leaves(lambda _: converted.pop(0), tensors)


def read_remaining_frames(arrays: Any, *, is_private: bool) -> Any:
    """Replace each data frame and series in a nested value by its `Numbers`."""

    def read(part: Any) -> Any:
        return read_numbers(part, is_private=is_private) if is_frame_or_series(part) else part

    return map_leaves(read, arrays)


def _locate_numbers(arrays: tuple[Any, ...]) -> dict[int, Numbers]:
    return {position: part for position, part in enumerate(list_leaves(arrays)) if isinstance(part, Numbers)}


def _choose_integers(task: Task | None, arrays: tuple[Any, ...], tensors: Any) -> set[int]:
    """Return the positions of the frames and series that become int64."""
    numbers = _locate_numbers(arrays)
    integers: set[int] = set()
    if task is not None and numbers:
        labels = max(numbers) if _may_hold_labels(arrays[-1]) else None
        trial = find_codes(task, tensors, list(numbers), labels)
        integers |= trial.integers
        if trial.has_passed:
            return integers

    # No model has decided. Without privacy, a series then keeps its type, unless it is one of several inputs.
    input_count = 0 if _has_axes(arrays[0]) else len(list_leaves(arrays[0]))
    for position, part in numbers.items():
        if part.is_integer_series and not part.is_private and position >= input_count:
            integers.add(position)
    return integers


def _may_hold_labels(targets: Any) -> bool:
    if not isinstance(targets, Numbers) or len(targets.shape) != 1:
        return False
    return targets.is_private or not count_fractions(targets.values)


def measure_output_widths(task: Task, arrays: tuple[Any, ...], call: str) -> set[int]:
    """Return the widths of the model's outputs for synthetic rows like `arrays`; empty if it accepts none."""
    arrays = read_remaining_frames(arrays, is_private=True)
    tensors = map_leaves(lambda part: _to_tensor(part, call), arrays)
    return list_output_widths(find_codes(task, tensors, list(_locate_numbers(arrays))))


def _to_tensor(part: Any, call: str) -> torch.Tensor:
    """Convert an array, which keeps its dtype, or `Numbers`, which get PyTorch's default dtype."""
    try:
        if not isinstance(part, Numbers):
            return torch.as_tensor(part)
        text = None if part.is_private else describe_text([part])
        if text:
            raise ValueError(text)
        return torch.from_numpy(part.values).to(torch.get_default_dtype()).contiguous()
    except (TypeError, ValueError) as error:
        raise TaskError(
            f"{call}: expected inputs and targets of numbers. {full_stop(capitalize_first(str(error)))} Convert them. "
            "Nothing was charged or sent"
        ) from error
