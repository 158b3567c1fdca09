"""Turn the data that a script passes, such as a tuple of arrays, into a data set."""

from collections.abc import Mapping
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, TensorDataset

from fedbucket.learners.neural.data.structures import count_rows, list_leaves, map_leaves, map_tensors
from fedbucket.protocol.errors import TaskError


class NestedTensorDataset(Dataset[Any]):
    """A pair (inputs, targets) with tuples or dicts of tensors, which have one example per row."""

    def __init__(self, pair: tuple[Any, Any]) -> None:
        self.pair = pair

    def __len__(self) -> int:
        return count_rows(self.pair)

    def __getitem__(self, index: int) -> Any:
        return map_tensors(itemgetter(index), self.pair)


def to_dataset(dataset: Any, call: str, *, may_be_empty: bool = False) -> Any:
    """Return a script's Dataset, or a Dataset of its tuple (inputs, targets); raises TaskError, which names `call`."""
    if hasattr(dataset, "to_numpy"):  # a data frame or a series
        raise TaskError(
            f"{call}: expected a tuple (inputs, targets), such as (frame[columns], frame[target]), got one "
            f"{type(dataset).__name__}. Nothing was charged or sent"
        )
    if isinstance(dataset, Mapping) and any(isinstance(key, str) for key in dataset):
        raise TaskError(
            f'{call}: expected a tuple (inputs, targets), such as ({{"numbers": numbers, "codes": codes}}, targets), '
            "got only a dict. Nothing was charged or sent"
        )
    if isinstance(dataset, tuple) and dataset and all(map(_has_axes, dataset)):
        _require_one_length(dataset, call)
        dataset = TensorDataset(*(_to_tensor(part, call) for part in dataset))
    elif _is_nested_pair(dataset):
        _require_one_length(dataset, call)
        inputs, targets = dataset
        convert_input = _to_tensor if _has_axes(inputs) else _to_numbers_or_codes
        inputs = map_leaves(lambda part: convert_input(part, call), inputs)
        targets = map_leaves(lambda part: _to_tensor(part, call), targets)
        dataset = NestedTensorDataset((inputs, targets))
    if not hasattr(dataset, "__len__") or not hasattr(dataset, "__getitem__"):
        raise TaskError(
            f"{call}: expected a Dataset with a length, got {type(dataset).__name__}. fedbucket makes the "
            "batches: for a DataLoader, pass its `dataset`. Nothing was charged or sent"
        )
    if not len(dataset) and not may_be_empty:
        raise TaskError(f"{call}: the data set has no examples. Nothing was charged or sent")
    return dataset


def _is_nested_pair(dataset: Any) -> bool:
    """Return whether a value is (inputs, targets) with several arrays in a part, and not a tuple of two examples."""
    if not isinstance(dataset, tuple) or len(dataset) != 2:
        return False
    if any(isinstance(part, list) or not list_leaves(part) for part in dataset):
        return False
    if not all(map(_has_axes, list_leaves(dataset))):
        return False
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


def _to_numbers_or_codes(part: Any, call: str) -> torch.Tensor:
    """Convert one of several inputs. A data frame of only integers becomes int64, as an embedding needs."""
    if hasattr(part, "columns") and part.to_numpy().dtype.kind in "iu":
        return torch.from_numpy(part.to_numpy().astype(np.int64, order="C"))
    return _to_tensor(part, call)


def _has_axes(value: Any) -> bool:
    return bool(getattr(value, "shape", ()))


def _to_tensor(part: Any, call: str) -> torch.Tensor:
    """Convert an array, a data frame or a series to a tensor.

    An array keeps its dtype. A series of integers or Booleans becomes int64. Any other series, and every data frame,
    gets PyTorch's default floating-point dtype.
    """
    try:
        if not hasattr(part, "to_numpy"):
            return torch.as_tensor(part)
        values = part.to_numpy()
        if values.dtype == object and hasattr(part, "isna"):  # pandas' nullable types mark a gap with NA
            values = np.where(part.isna(), np.nan, values)
        if values.ndim == 1 and values.dtype.kind in "biu":  # Boolean, signed integer or unsigned integer
            return torch.from_numpy(values.astype(np.int64))
        return torch.from_numpy(values.astype(np.float64, order="C")).to(torch.get_default_dtype())
    except (TypeError, ValueError) as error:
        raise TaskError(
            f"{call}: expected inputs and targets of numbers ({error}). Nothing was charged or sent"
        ) from error
