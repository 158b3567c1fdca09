"""Build PyTorch batches from the secret slots of `client.privacy.secret_slots`."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedbucket.client.privacy.secret_slots import HOLE as HOLE
from fedbucket.client.privacy.secret_slots import LANES
from fedbucket.client.privacy.secret_slots import Slots as Slots
from fedbucket.client.privacy.secret_slots import enough_slots as enough_slots
from fedbucket.client.privacy.secret_slots import random_slots as random_slots
from fedbucket.learners.neural.data.structures import map_tensors
from fedbucket.protocol.privacy.checks import count

DEFAULT_MICRO_BATCH = 64  # of most networks more would leave the cache, and fewer wait for Python
_ALIGNMENT = 64  # bytes: what torch promises of memory that it allocates


def micro_batches(slots: int, micro_batch: int, done: int = 0) -> Iterator[slice]:
    """Yield which slots are computed together, after the first `done`.

    They are `micro_batch` slots, rounded down to a multiple of 16; below 16, one at a time.
    """
    size = count("micro_batch", micro_batch) // LANES * LANES or 1
    return (slice(start, min(start + size, slots)) for start in range(done, slots, size))


def seated(examples: Any, slots: Slots) -> Any:
    """Return a batch with each row in its slot, and zeros in the holes: shape (slots, …). Examples may be nested.

    It is memory of torch's own, wherever the examples lie. A NumPy array may begin anywhere.
    """
    return map_tensors(lambda tensor: _seated(tensor, slots), examples)


def _seated(examples: Tensor, slots: Slots) -> Tensor:
    batch = examples.new_zeros((len(slots), *examples.shape[1:]))
    present = np.flatnonzero(slots != HOLE)
    batch[present] = examples[slots[present]]
    return aligned(batch)


def aligned(tensor: Tensor) -> Tensor:
    """Return the tensor, or a copy of it that begins where torch lets memory begin."""
    found = tensor if tensor.data_ptr() % _ALIGNMENT == 0 else tensor.clone()
    assert found.data_ptr() % _ALIGNMENT == 0, "torch aligns what it allocates"
    return found


def hold_threads() -> None:
    """Let torch keep the number of threads that it has; libraries may otherwise take fewer where they like."""
    torch.set_num_threads(torch.get_num_threads())
