"""Batches of a task's examples; where they lie in memory as tensors, a batch is taken at once and not row by row."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, Dataset, Subset, TensorDataset


def batches(dataset: Dataset[Any], **options: Any) -> Iterable[Sequence[Tensor]]:
    """Return what `DataLoader(dataset, **options)` gives, the very same batches, sooner."""
    tensors = in_memory(dataset)
    if tensors is None:
        return DataLoader(dataset, **options)
    return _taken(tensors, **options)


def _taken(
    tensors: Sequence[Tensor],
    batch_size: int = 1,
    batch_sampler: Iterable[list[int]] | None = None,
    generator: torch.Generator | None = None,
) -> Iterator[list[Tensor]]:
    # `DataLoader` draws a number for processes of its own: without it the next batches would be others.
    torch.empty((), dtype=torch.int64).random_(generator=generator)
    for rows in batch_sampler or BatchSampler(range(len(tensors[0])), batch_size, drop_last=False):
        chosen = torch.tensor(rows)
        yield [tensor[chosen] for tensor in tensors]


def in_memory(dataset: Dataset[Any]) -> tuple[Tensor, ...] | None:
    """Return the tensors of a dataset that has them in memory, examples in front; None for any other."""
    if type(dataset) is Subset:
        tensors = in_memory(dataset.dataset)
        if tensors is None:
            return None
        chosen = dataset.indices
        if isinstance(chosen, range) and chosen.step == 1 and chosen.start >= 0:
            return tuple(tensor[chosen.start : chosen.stop] for tensor in tensors)
        return tuple(tensor[list(chosen)] for tensor in tensors)
    if type(dataset) is ConcatDataset:
        parts = [in_memory(part) for part in dataset.datasets]
        known = [part for part in parts if part is not None]
        if len(known) == len(parts):
            return tuple(map(torch.cat, zip(*known, strict=True)))
        return None
    own = type(dataset).__getitem__ is not TensorDataset.__getitem__  # somebody's augmentation, perhaps
    if own:
        return None
    return cast(TensorDataset, dataset).tensors
