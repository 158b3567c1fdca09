"""Choose the device for a user's model, and find out what a device can compute."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from typing import Any

import torch
from torch.nn import Module

from fedbucket.client.device import check_device
from fedbucket.client.memory import memory_bytes
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice

# The compute capabilities of NVIDIA's data-centre GPUs with fast float64. On the others, it is 32 to 64 times slower.
_FAST_FLOAT64 = {(6, 0), (7, 0), (8, 0), (9, 0), (10, 0)}
_GPU_CHUNK_SHARE = 1 / 32  # of the total memory


def find_module_device(module: Module) -> str:
    """Return the device of a module's weights, spelled as in client.toml. Trained weights decide before frozen ones."""
    weights = sorted(module.parameters(), key=lambda weight: not weight.requires_grad)
    if not weights:
        return "cpu"
    device = weights[0].device
    return "mps" if device.type == "mps" else str(device)


def has_float64(device: str) -> bool:
    """Return whether a device has float64, in which private gradients are clipped and summed. Apple's GPUs do not."""
    if device == "mps":
        return False
    try:
        torch.empty(0, dtype=torch.float64, device=device)
    except TypeError:
        return False
    return True


@cache
def has_fast_float64(gpu: torch.device) -> bool:
    """Return whether a GPU multiplies matrices about as fast in float64 as in float32."""
    return gpu.type != "cuda" or torch.cuda.get_device_capability(gpu) in _FAST_FLOAT64


@cache
def count_gpu_memory(gpu: torch.device) -> int:
    """Return the bytes of a GPU's total memory. Its free memory could depend on the examples."""
    if gpu.type == "cuda":
        return int(torch.cuda.get_device_properties(gpu).total_memory)
    return memory_bytes()  # Apple's GPUs share the main memory


def count_chunk(device: torch.device, on_cpu: int, element_bytes: int = 8) -> int:
    """Return how many elements to work on at a time. A CPU needs them in its cache, and a GPU needs few kernels."""
    if device.type == "cpu":
        return on_cpu
    return int(_GPU_CHUNK_SHARE * count_gpu_memory(device)) // element_bytes


def choose_rehearsal_device(model_device: str, *, is_private: bool) -> tuple[str, list[Notice]]:
    """Return the model's device or, with a warning, the CPU if the sites could not train there."""
    try:
        check_device(model_device, "simulate()")
    except SettingsError:
        reason = 'A study can train only on "cpu", "cuda" and "mps".'
    else:
        if not is_private or has_float64(model_device):
            return model_device, []
        reason = "Privacy per example needs float64, which that device lacks."
    sentence = f'The model is on "{model_device}", but the rehearsal trains on the CPU.'
    return "cpu", [Notice("unused-settings", sentence, reason)]


def warn_of_other_device(model_device: str, device: str, *, is_private: bool) -> list[Notice]:
    """Return a warning if client.toml's `device` makes a model on a GPU train elsewhere."""
    if model_device == "cpu" or _is_same_device(model_device, device):
        return []
    remedy = f'To train there, write device = "{model_device}" at the top of client.toml.'
    if is_private and not has_float64(model_device):
        remedy = "Privacy per example needs float64, which the model's device lacks, so keep the model on the CPU."
    sentence = f'The model is on "{model_device}", but round.train() trains on "{device}", as client.toml sets.'
    return [Notice("unused-settings", sentence, remedy=remedy)]


def _is_same_device(first: str, second: str) -> bool:
    """Compare the devices of two tensors, because a name such as "cuda" stands for the current GPU."""
    return torch.empty(0, device=first).device == torch.empty(0, device=second).device


@contextmanager
def disable_tf32() -> Iterator[None]:
    """Make a GPU multiply in full float32, and restore the caller's flags afterwards.

    PyTorch has older flags and, from 2.9 on, newer ones. An older flag cannot be read if the newer ones contradict it.
    """
    backends: Any = torch.backends
    with ExitStack() as stack:
        operations = []
        if hasattr(backends, "fp32_precision"):
            operations = [backends.cudnn.conv, backends.cudnn.rnn, backends.cuda.matmul, backends.mkldnn.matmul]
        for operation in operations:
            stack.callback(_restore_precision, operation, operation.fp32_precision)

        with suppress(RuntimeError):
            if backends.cudnn.allow_tf32:
                backends.cudnn.allow_tf32 = False
                stack.callback(setattr, backends.cudnn, "allow_tf32", True)  # noqa: FBT003
        with suppress(RuntimeError):
            matmul_precision = torch.get_float32_matmul_precision()
            if matmul_precision != "highest":
                torch.set_float32_matmul_precision("highest")
                stack.callback(torch.set_float32_matmul_precision, matmul_precision)
        for operation in operations:
            if operation.fp32_precision == "tf32":
                operation.fp32_precision = "ieee"
        yield


def _restore_precision(operation: Any, precision: str) -> None:
    if operation.fp32_precision != precision:
        operation.fp32_precision = "none"  # it may have inherited its value from the backend's flag
    if operation.fp32_precision != precision:
        operation.fp32_precision = precision
