"""Keep a script's autocast and default device out of fedbucket's own computations.

The study's settings decide the precision. fedbucket's own tensors, such as shuffled indices, belong on the CPU, but a
user's model and loss may rely on `torch.set_default_device`, so they still get a default device.
"""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings

_DEFAULT_AUTOCAST_DTYPES = {"cpu": torch.bfloat16, "cuda": torch.float16, "mps": torch.float16, "xpu": torch.float16}
_script_device: ContextVar[torch.device | None] = ContextVar("script_device", default=None)  # the suspended default


@contextmanager
def suspend_script_modes() -> Iterator[None]:
    """Run the block as if the script had entered no autocast and set no default device. It is also a decorator."""
    with ExitStack() as stack:
        _suspend_autocast(stack)
        default_device = find_default_device()
        if default_device.type != "cpu":
            stack.callback(_script_device.reset, _script_device.set(default_device))
            stack.enter_context(torch.device("cpu"))
        yield


def _suspend_autocast(stack: ExitStack) -> None:
    """Leave all autocast blocks, until `stack` closes.

    Disabling them is not enough. Torch keeps each weight's first cast until the outermost block ends, so within a
    study's or a model's own autocast, no step would affect the next.
    """
    depth = torch.autocast_increment_nesting() - 1
    torch.autocast_decrement_nesting()
    for _ in range(depth):
        torch.autocast_decrement_nesting()
        stack.callback(torch.autocast_increment_nesting)
    torch.clear_autocast_cache()
    for device_type, default_dtype in _DEFAULT_AUTOCAST_DTYPES.items():
        stack.callback(torch.set_autocast_enabled, device_type, torch.is_autocast_enabled(device_type))
        torch.set_autocast_enabled(device_type, enabled=False)
        if depth:  # a model's own autocast would inherit the block's dtype
            stack.callback(torch.set_autocast_dtype, device_type, torch.get_autocast_dtype(device_type))
            torch.set_autocast_dtype(device_type, default_dtype)


def find_default_device() -> torch.device:
    """Return the device of new tensors. In older versions, `torch.get_default_device` misses `with torch.device`."""
    return torch.empty(0).device


def resume_default_device() -> AbstractContextManager[Any]:
    """Return a context with the script's default device, for the code that builds its model or its batches."""
    return _script_device.get() or nullcontext()


def default_to_device_of(tensors: Iterable[Tensor]) -> AbstractContextManager[Any]:
    """Return a context that creates tensors beside `tensors`, if the script has set a default device."""
    if _script_device.get() is None:
        return nullcontext()
    return next((tensor.device for tensor in tensors), nullcontext())


def warn_of_autocast(call: str, settings: FederationSettings | None = None) -> list[Notice]:
    """Return a warning if the script's autocast asks for a precision that `call` does not use.

    Args:
        settings: those of the study, if the call trains by them and the user can edit them.
    """
    enabled = filter(torch.is_autocast_enabled, _DEFAULT_AUTOCAST_DTYPES)
    asked = {torch.get_autocast_dtype(device_type) for device_type in enabled}
    uses_bfloat16 = settings is not None and settings.train.precision == "bfloat16"
    if asked <= {torch.bfloat16 if uses_bfloat16 else torch.float32}:
        return []

    remedy = "Without privacy, you can enter autocast within the model's forward()."
    if settings is None:
        remedy += ' A real FedAvg study can also set precision = "bfloat16" under [train].'
    elif settings.protects_examples:
        remedy = "Privacy per example needs that. Mixed precision is for FedAvg, with epsilon=None and local_epochs."
    elif settings.train.has_script_epochs and not uses_bfloat16:
        remedy = 'For mixed precision, set precision = "bfloat16" under [train] before the study starts.'
    used = "bfloat16, as the study has agreed" if uses_bfloat16 else "the model's own precision"
    return [Notice("unused-settings", f"{call} ignores your torch.autocast, and computes in {used}.", remedy=remedy)]
