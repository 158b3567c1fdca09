"""Load batches of examples. Tensors in memory are indexed once per batch, instead of row by row."""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, Dataset, Subset, TensorDataset

from fedbucket.networks.pytorch.data.structures import count_rows, describe_layout, list_tensors, map_tensors


class NestedTensorDataset(Dataset[Any]):
    """A pair (inputs, targets) with tuples or dicts of tensors, which have one example per row."""

    def __init__(self, pair: tuple[Any, Any]) -> None:
        self.pair = pair

    def __len__(self) -> int:
        return count_rows(self.pair)

    def __getitem__(self, index: int) -> Any:
        return map_tensors(itemgetter(index), self.pair)


def batches(dataset: Dataset[Any], **options: Any) -> Iterable[Sequence[Any]]:
    """Return the same batches as `DataLoader(dataset, **options)`, but faster for tensors in memory.

    `options` may hold only the arguments that `_index_batches` accepts.
    """
    tensors = nested_in_memory(dataset)
    if tensors is None:
        return DataLoader(dataset, **options)
    return _index_batches(tensors, **options)


def _index_batches(
    tensors: Sequence[Any],
    batch_size: int = 1,
    batch_sampler: Iterable[list[int]] | None = None,
    generator: torch.Generator | None = None,
) -> Iterator[list[Any]]:
    # `DataLoader` draws one seed for its workers. Draw it here too, so that `generator` ends up in the same state and
    # any shuffling gives the same batches.
    torch.empty((), dtype=torch.int64).random_(generator=generator)
    for rows in batch_sampler or BatchSampler(range(count_rows(tensors)), batch_size, drop_last=False):
        yield map_tensors(itemgetter(torch.tensor(rows)), list(tensors))


def in_memory(dataset: Dataset[Any]) -> tuple[Tensor, ...] | None:
    """Return the result of `nested_in_memory` if its parts are plain tensors; otherwise None."""
    parts = nested_in_memory(dataset)
    if parts is None or not all(isinstance(part, Tensor) for part in parts):
        return None
    return parts


def nested_in_memory(dataset: Dataset[Any]) -> tuple[Any, ...] | None:
    """Return a data set's parts, of tensors of shape (n, …); None unless its rows are in memory and of one layout."""
    if type(dataset) is Subset:
        parts = nested_in_memory(dataset.dataset)
        if parts is None:
            return None
        indices = dataset.indices
        is_slice = isinstance(indices, range) and indices.step == 1 and indices.start >= 0  # a slice avoids a copy
        rows = slice(indices.start, indices.stop) if isinstance(indices, range) and is_slice else list(indices)
        return tuple(map_tensors(itemgetter(rows), parts))
    if type(dataset) is ConcatDataset:
        return _concatenate([nested_in_memory(part) for part in dataset.datasets])
    if not holds_only_tensors(dataset):
        return None
    return dataset.pair if isinstance(dataset, NestedTensorDataset) else cast(TensorDataset, dataset).tensors


def holds_only_tensors(dataset: Dataset[Any]) -> bool:
    """Return whether all rows come from one set of tensors. Only types decide this, and never the rows' shapes."""
    if type(dataset) is Subset:
        return holds_only_tensors(dataset.dataset)
    if type(dataset) is NestedTensorDataset:
        return all(tensor.layout == torch.strided for tensor in list_tensors(dataset.pair))
    return type(dataset).__getitem__ is TensorDataset.__getitem__  # a subclass may augment its rows


def _concatenate(parts: Sequence[tuple[Any, ...] | None]) -> tuple[Any, ...] | None:
    """Join the tensors of several data sets; None if that is impossible, or would convert one of them."""
    loaded_parts = [part for part in parts if part is not None]
    if len(loaded_parts) < len(parts):
        return None
    filled_parts = [part for part in loaded_parts if count_rows(part)] or loaded_parts[:1]
    if len(set(map(_describe_storage, filled_parts))) > 1:
        return None
    return tuple(map_tensors(lambda *tensors: torch.cat(tensors), *filled_parts))


def _describe_storage(part: tuple[Any, ...]) -> Hashable:
    return describe_layout(part, skip=1), *((rows.layout, rows.device) for rows in list_tensors(part))
