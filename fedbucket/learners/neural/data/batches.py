"""Load batches of examples. Tensors in memory are indexed once per batch, instead of row by row."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, Dataset, Subset, TensorDataset


def batches(dataset: Dataset[Any], **options: Any) -> Iterable[Sequence[Tensor]]:
    """Return the same batches as `DataLoader(dataset, **options)`, but faster for tensors in memory.

    `options` may hold only the arguments that `_index_batches` accepts.
    """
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
    """Return the tensors of a data set, each of shape (n, …); None unless its rows are in memory and of one layout."""
    if type(dataset) is Subset:
        tensors = in_memory(dataset.dataset)
        if tensors is None:
            return None
        indices = dataset.indices
        if isinstance(indices, range) and indices.step == 1 and indices.start >= 0:  # a slice avoids a copy
            return tuple(tensor[indices.start : indices.stop] for tensor in tensors)
        return tuple(tensor[list(indices)] for tensor in tensors)
    if type(dataset) is ConcatDataset:
        return _concatenate([in_memory(part) for part in dataset.datasets])
    if not holds_only_tensors(dataset):
        return None
    return cast(TensorDataset, dataset).tensors


def holds_only_tensors(dataset: Dataset[Any]) -> bool:
    """Return whether all rows come from one `TensorDataset`. Only types decide this, and never the rows' shapes."""
    if type(dataset) is Subset:
        return holds_only_tensors(dataset.dataset)
    return type(dataset).__getitem__ is TensorDataset.__getitem__  # a subclass may augment its rows


def _concatenate(parts: Sequence[tuple[Tensor, ...] | None]) -> tuple[Tensor, ...] | None:
    """Join the tensors of several data sets; None if that is impossible, or would convert one of them."""
    loaded_parts = [part for part in parts if part is not None]
    if len(loaded_parts) < len(parts):
        return None
    filled_parts = [part for part in loaded_parts if len(part[0])] or loaded_parts[:1]
    layouts = {tuple((rows.shape[1:], rows.dtype, rows.layout, rows.device) for rows in part) for part in filled_parts}
    if len(layouts) > 1:
        return None
    return tuple(map(torch.cat, zip(*filled_parts, strict=True)))
