"""Build PyTorch batches in which each row has its *slot*, a secret random position (`client.privacy.secret_slots`).

A row's rounding errors depend on its position, on memory alignment and on the number of threads. This module keeps all
three independent of the other rows. The privacy proof also assumes that no torch kernel lets one row's values affect
another row's result (see `kernel_probe`).
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedbucket.client.privacy.secret_slots import LANES, PADDING_SLOT, Slots
from fedbucket.networks.pytorch.data.structures import map_tensors
from fedbucket.protocol.privacy.checks import require_positive_integer

DEFAULT_MICRO_BATCH = 64  # for most networks, more slots would exceed the CPU cache, and fewer add Python overhead
_ALIGNMENT = 64  # bytes; torch guarantees this alignment for the memory that it allocates


def micro_batches(slots: int, micro_batch: int, slots_done: int = 0) -> Iterator[slice]:
    """Yield the slices of slots that are computed together, after the first `slots_done` slots.

    Vectorised kernels process `LANES` rows together, and could round a remainder differently. So `micro_batch` is
    rounded down to a multiple of `LANES`. If it is below `LANES`, each slice has a single slot.

    Args:
        slots: the total number of slots.
        micro_batch: the most slots in one slice.
    """
    requested = require_positive_integer("micro_batch", micro_batch)
    if requested < LANES:
        size = 1
    else:
        size = requested - requested % LANES
    starts = range(slots_done, slots, size)
    return (slice(start, min(start + size, slots)) for start in starts)


def fill_slots(examples: Any, slots: Slots) -> Any:
    """Return a batch of shape (slots, …), with each row in its slot and zeros in empty slots. Examples may be nested.

    The batch is in new, aligned memory, even if the examples come from a NumPy array at an arbitrary address.

    Args:
        slots: for each slot, the index of its row in `examples`, or `PADDING_SLOT` if the slot is empty.
    """
    return map_tensors(lambda tensor: _fill_tensor_slots(tensor, slots), examples)


def _fill_tensor_slots(examples: Tensor, slots: Slots) -> Tensor:
    batch = examples.new_zeros((len(slots), *examples.shape[1:]))
    occupied = np.flatnonzero(slots != PADDING_SLOT)
    row_indices = slots[occupied]
    batch[torch.from_numpy(occupied)] = examples[row_indices]
    return aligned(batch)


def aligned(tensor: Tensor) -> Tensor:
    """Return the tensor if its memory is aligned, and otherwise an aligned copy."""
    if tensor.data_ptr() % _ALIGNMENT != 0:
        tensor = tensor.clone()
    assert tensor.data_ptr() % _ALIGNMENT == 0, "torch aligns what it allocates"
    return tensor


def pin_threads() -> None:
    """Pin torch's current number of threads. Its libraries may otherwise choose fewer for some calls."""
    torch.set_num_threads(torch.get_num_threads())
