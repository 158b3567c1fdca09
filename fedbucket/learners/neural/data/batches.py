"""Load batches of examples. Tensors in memory are indexed once per batch, instead of row by row."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, Dataset, Subset, TensorDataset


def batches(dataset: Dataset[Any], **options: Any) -> Iterable[Sequence[Tensor]]:
    """Return the same batches as `DataLoader(dataset, **options)`, but faster for tensors in memory."""
    tensors = in_memory(dataset)
    if tensors is None:
        return DataLoader(dataset, **options)
    return _index_batches(tensors, **options)


def _index_batches(
    tensors: Sequence[Tensor],
    batch_size: int = 1,
    batch_sampler: Iterable[list[int]] | None = None,
    generator: torch.Generator | None = None,
) -> Iterator[list[Tensor]]:
    # `DataLoader` draws one seed for its workers. Draw it here too, so that `generator` ends up in the same state and
    # any shuffling gives the same batches.
    torch.empty((), dtype=torch.int64).random_(generator=generator)
    for rows in batch_sampler or BatchSampler(range(len(tensors[0])), batch_size, drop_last=False):
        indices = torch.tensor(rows)
        yield [tensor[indices] for tensor in tensors]


def in_memory(dataset: Dataset[Any]) -> tuple[Tensor, ...] | None:
    """Return the tensors of a data set that is held in memory, each of shape (n, …); None for any other data set."""
    if type(dataset) is Subset:
        tensors = in_memory(dataset.dataset)
        if tensors is None:
            return None
        indices = dataset.indices
        if isinstance(indices, range) and indices.step == 1 and indices.start >= 0:
            return tuple(tensor[indices.start : indices.stop] for tensor in tensors)
        return tuple(tensor[list(indices)] for tensor in tensors)
    if type(dataset) is ConcatDataset:
        parts = [in_memory(part) for part in dataset.datasets]
        loaded_parts = [part for part in parts if part is not None]
        if len(loaded_parts) == len(parts):
            return tuple(map(torch.cat, zip(*loaded_parts, strict=True)))
        return None
    if type(dataset).__getitem__ is not TensorDataset.__getitem__:  # a subclass may augment its rows
        return None
    return cast(TensorDataset, dataset).tensors
