"""Choose the size of a micro-batch, and refuse one so large that the operating system would kill the process.

A micro-batch is the group of slots (examples or padding) whose gradients `clipped_sum` computes at once. For a *tapped*
layer (see `layer_hooks`), it holds only the layer's inputs and output gradients, instead of full weight gradients.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache

import torch
from torch import Tensor, nn

from fedbucket.client.memory import memory_bytes
from fedbucket.client.privacy.secret_slots import LANES
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.devices import count_gpu_memory
from fedbucket.networks.pytorch.per_example.gradients import linear_gradient
from fedbucket.networks.pytorch.per_example.layer_hooks import Layer
from fedbucket.networks.pytorch.per_example.slots import DEFAULT_MICRO_BATCH
from fedbucket.protocol.errors import UnsupportedModel

_memory_bytes = cache(memory_bytes)
_ADVICE = (
    "set a smaller micro_batch (16, or 1 for one at a time) in client.toml, or as an argument of simulate(), or add "
    "memory; nothing was charged"
)
_MAX_OUTPUT = 2**19  # elements of one example's output; a micro-batch holds at least 64 of them, several times over
_MAX_SLOTS = 1024  # per micro-batch, unless the client asks for more
_MAX_ACTIVATIONS = 2**20  # elements of a micro-batch's inputs and layer outputs; more would not fit into the CPU cache
_MAX_GRADIENT_ELEMENTS = 2**25  # per micro-batch, in case its gradients must be formed in full
# Up to these sizes, a model gets twice the default micro-batch.
_MODEST_ACTIVATIONS = 2**18  # elements per example, including attention scores
_MODEST_WEIGHTS = 2**21  # trained weights
_MAX_GPU_SLOTS = 8192
_GPU_SHARE = 0.5  # of the total memory, for a micro-batch; the rest is for the weights, the sums and their chunks
_MAX_GPU_BYTES = 2**35  # keeps each float32 tensor within 2³¹ elements, the limit of some kernels
_GPU_COPIES = 2  # a pass also holds temporary tensors


def total_memory() -> int:
    """Return the bytes of this machine's memory, or its container's limit."""
    return _memory_bytes()


def is_large_output(output: object) -> bool:
    """Return whether one example's output is too large for a batch of such examples."""
    return sum(tensor.numel() for tensor in list_tensors(output)) > _MAX_OUTPUT


def usual_micro_batch(model: nn.Module, layers: Mapping[str, Layer], row: int) -> int:
    """Return how many slots to compute together. This depends only on shapes, so no row can affect the others.

    The default is 64. Larger micro-batches reduce Python's overhead, but are used only if every weight matrix belongs
    to a tapped layer. A model within the `_MODEST_*` limits then gets 128, and a small model with only linear layers
    gets up to 1024.

    Args:
        layers: the tapped layers, by the name of their weight. A layer's `shape` is that of one example's output.
        row: the number of elements of an example.
    """
    tensors = (*model.named_parameters(), *model.named_buffers())
    untapped = (tensor for name, tensor in tensors if name not in layers)
    has_untapped_matrix = any(tensor.ndim > 1 for tensor in untapped)
    if not layers or has_untapped_matrix:
        return DEFAULT_MICRO_BATCH  # the activations of an untapped layer, such as a frozen encoder, are unknown

    weight_count = sum(weight.numel() for weight in model.parameters() if weight.requires_grad)
    input_elements = row
    output_elements = sum(layer.shape.numel() for layer in layers.values())
    activations = input_elements + output_elements  # per example
    # A layer with T output vectors per example may feed an attention matrix of T² scores.
    vector_counts = [layer.shape[:-1].numel() for layer in layers.values()]
    attention_scores = sum(count**2 for count in vector_counts)
    size = DEFAULT_MICRO_BATCH
    if activations + attention_scores <= _MODEST_ACTIVATIONS and weight_count <= _MODEST_WEIGHTS:
        size *= 2
    has_only_linear_layers = all(layer.gradient is linear_gradient for layer in layers.values())
    if has_only_linear_layers:
        largest_size = min(_MAX_SLOTS, _MAX_ACTIVATIONS // activations, _MAX_GRADIENT_ELEMENTS // weight_count)
        return max(size, largest_size)
    return size


def gpu_micro_batch(gpu: torch.device, activation_bytes: int, gradient_bytes: int) -> int:
    """Return how many slots to compute together on a GPU: a power of two that follows from its total memory.

    Args:
        activation_bytes: what one example's forward pass keeps for the backward pass.
        gradient_bytes: the size of one example's gradients, as in `count_gradient_bytes`.
    """
    budget = min(_MAX_GPU_BYTES, int(_GPU_SHARE * count_gpu_memory(gpu)))
    fitting = budget // (_GPU_COPIES * (activation_bytes + gradient_bytes))
    return min(_MAX_GPU_SLOTS, 1 << (max(LANES, fitting).bit_length() - 1))


def count_gradient_bytes(parameters: Mapping[str, Tensor], layers: Mapping[str, Layer]) -> int:
    """Return the memory that one example's gradients take. The arguments are as in `guard_memory`."""
    needed_bytes = 0
    for name, parameter in parameters.items():
        shape = layers[name].shape if name in layers else parameter.shape
        needed_bytes += shape.numel() * parameter.itemsize
    return needed_bytes


@contextmanager
def guard_memory(slots: int, parameters: Mapping[str, Tensor], layers: Mapping[str, Layer]) -> Iterator[None]:
    """Raise UnsupportedModel if the gradients of `slots` examples exceed the machine's memory, or allocation fails.

    Args:
        parameters: the trained parameters, by name.
        layers: the tapped layers, by weight. They hold the gradient of their output instead of their weight's.
    """
    is_on_cpu = next(iter(parameters.values())).is_cpu  # a GPU raises an error itself
    needed_bytes = slots * count_gradient_bytes(parameters, layers)
    if is_on_cpu and needed_bytes > _memory_bytes():
        raise UnsupportedModel(
            f"micro_batch: the gradients of {slots} examples take {needed_bytes / 1e9:.1f} GB, and this machine has "
            f"{_memory_bytes() / 1e9:.1f} GB of memory: {_ADVICE}"
        )
    try:
        yield
    except RuntimeError as error:
        is_out_of_memory = isinstance(error, torch.OutOfMemoryError) or "DefaultCPUAllocator" in str(error)
        if not is_out_of_memory:
            raise
        raise UnsupportedModel(f"micro_batch: {slots} examples do not fit into memory: {_ADVICE} ({error})") from error
