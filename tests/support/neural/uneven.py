"""Make the last bits of a row's values depend on its position in the batch, on every processor.

Many kernels round a row according to its position, so fedbucket gives each row a slot: a position that it keeps when
another row is removed. Rounding by position has not been observed with Intel's AVX-512 kernels. On such a processor, a
test of slots would pass even without slots, unless that rounding is simulated.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import torch
from torch import Tensor

from fedbucket.client.privacy.secret_slots import Slots
from fedbucket.networks.pytorch.per_example import clipped_sum
from fedbucket.networks.pytorch.per_example.slots import fill_slots
from fedbucket.networks.pytorch.privacy import correct_count


@contextmanager
def uneven_rounding(wanted: bool = True) -> Iterator[None]:
    """Round up every second row of each batch by its last bit, unless `wanted` is false."""
    with pytest.MonkeyPatch.context() as patch:
        if wanted:
            patch.setattr(clipped_sum, "fill_slots", _fill_slots_unevenly)
            patch.setattr(correct_count, "fill_slots", _fill_slots_unevenly)
        yield


def _fill_slots_unevenly(examples: Tensor, slots: Slots) -> Tensor:
    batch = fill_slots(examples, slots)
    if batch.is_floating_point():
        batch[1::2] *= 1 + torch.finfo(batch.dtype).eps
    return batch
