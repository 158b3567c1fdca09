"""The size of a micro-batch. Too large a size is refused, for the system would end the process without a word."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache

import torch
from torch import Tensor, nn

from fedbucket.client.memory import memory_bytes
from fedbucket.learners.neural.per_example.gradients import of_linear
from fedbucket.learners.neural.per_example.layer_hooks import Layer
from fedbucket.learners.neural.per_example.slots import DEFAULT_MICRO_BATCH
from fedbucket.protocol.errors import UnsupportedModel

_memory_bytes = cache(memory_bytes)
_ADVICE = "set a smaller micro_batch in client.toml (16, or 1 for one at a time), or add memory; nothing was charged"
_MOST = 1024  # slots that are computed together, unless the client asks for more
_HELD = 2**20  # elements of these rows and of their layers' outputs: more would leave the cache
_GRADIENTS = 2**25  # elements of their gradients, should these have to be formed as a whole
_MODEST = (2**18, 2**21)  # elements held of one row, and weights, up to which twice the usual slots are taken


def usual_micro_batch(model: nn.Module, layers: Mapping[str, Layer], row: int) -> int:
    """Return how many slots to compute together: by shapes alone, or a row could move the others.

    They are 64, or 128 of a modest model, or up to 1024 of a small one of linear layers: for fewer, Python takes long.
    Only tapped layers show what they make of a row. A frozen encoder may make far more.

    Args:
        layers: those that are tapped, by weight.
        row: the number of elements of an example.
    """
    named = (*model.named_parameters(), *model.named_buffers())
    if not layers or any(each.ndim > 1 and name not in layers for name, each in named):
        return DEFAULT_MICRO_BATCH
    weights = sum(each.numel() for each in model.parameters() if each.requires_grad)
    held = row + sum(layer.shape.numel() for layer in layers.values())
    scores = sum(layer.shape[:-1].numel() ** 2 for layer in layers.values())  # attention may pair all vectors
    size = DEFAULT_MICRO_BATCH * (2 if held + scores <= _MODEST[0] and weights <= _MODEST[1] else 1)
    if all(layer.gradient is of_linear for layer in layers.values()):
        return max(size, min(_MOST, _HELD // held, _GRADIENTS // weights))
    return size


@contextmanager
def room_for(slots: int, parameters: Mapping[str, Tensor], layers: Mapping[str, Layer]) -> Iterator[None]:
    """Raise UnsupportedModel if the gradients of so many slots exceed all memory, or if torch runs out of it.

    Args:
        parameters: what is trained, by name.
        layers: those that are tapped, by weight. They hold the gradient of their output in place of the weight's.
    """
    on_cpu = {name: each for name, each in parameters.items() if each.is_cpu}  # a GPU raises an error itself
    least = slots * sum(layers.get(name, each).shape.numel() * each.itemsize for name, each in on_cpu.items())
    if least > _memory_bytes():
        raise UnsupportedModel(
            f"micro_batch: the gradients of {slots} examples take {least / 1e9:.1f} GB, and this machine has "
            f"{_memory_bytes() / 1e9:.1f} GB of memory: {_ADVICE}"
        )
    try:
        yield
    except RuntimeError as error:
        if not isinstance(error, torch.OutOfMemoryError) and "DefaultCPUAllocator" not in str(error):
            raise
        raise UnsupportedModel(f"micro_batch: {slots} examples do not fit into memory: {_ADVICE} ({error})") from error
