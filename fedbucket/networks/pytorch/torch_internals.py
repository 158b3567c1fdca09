"""The only uses of torch's private names. Each has a fallback, because any release of torch may drop a name.

A fallback costs speed or a check, so the tests fail if the installed torch needs one.
"""

import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributions import Distribution

_PUBLIC_BATCH_NORMS = (
    nn.BatchNorm1d,
    nn.BatchNorm2d,
    nn.BatchNorm3d,
    nn.SyncBatchNorm,
    nn.LazyBatchNorm1d,
    nn.LazyBatchNorm2d,
    nn.LazyBatchNorm3d,
)
_PUBLIC_INSTANCE_NORMS = (
    nn.InstanceNorm1d,
    nn.InstanceNorm2d,
    nn.InstanceNorm3d,
    nn.LazyInstanceNorm1d,
    nn.LazyInstanceNorm2d,
    nn.LazyInstanceNorm3d,
)
_COMPILER_LOCK = threading.RLock()


def is_batch_norm(layer: nn.Module) -> bool:
    """Return whether a layer is a batch norm. The fallback recognises torch's own classes and their subclasses."""
    return isinstance(layer, getattr(nn.modules.batchnorm, "_BatchNorm", _PUBLIC_BATCH_NORMS))


def is_instance_norm(layer: nn.Module) -> bool:
    """Return whether a layer is an instance norm. The fallback recognises torch's own classes and their subclasses."""
    return isinstance(layer, getattr(nn.modules.instancenorm, "_InstanceNorm", _PUBLIC_INSTANCE_NORMS))


def count_writes(tensor: Tensor) -> int | None:
    """Return a counter that grows with each in-place change of the tensor; None if torch does not expose one."""
    return getattr(tensor, "_version", None)


def find_tensor_hooks(tensor: Tensor) -> list[dict[int, Any]]:
    """Return the dictionaries that hold the hooks on a tensor's gradient.

    The list is empty if there are no hooks, or if torch no longer exposes them. In the second case, detecting new hooks
    is left to the preflight checks.
    """
    backward_hooks = getattr(tensor, "_backward_hooks", None)
    post_accumulate_hooks = getattr(tensor, "_post_accumulate_grad_hooks", None)
    if backward_hooks or post_accumulate_hooks:
        return [backward_hooks or {}, post_accumulate_hooks or {}]
    return []


def has_hooks(layer: nn.Module) -> bool:
    """Return whether a layer has a hook of any kind; True if torch no longer shows that."""
    return _may_hold_hooks(vars(layer))


def has_global_hooks() -> bool:
    """Return whether a hook is registered for all layers; True if torch no longer shows that."""
    return _may_hold_hooks(vars(nn.modules.module))


def _may_hold_hooks(attributes: Mapping[str, Any]) -> bool:
    registries = [value for name, value in attributes.items() if name.endswith("_hooks") and isinstance(value, dict)]
    return not registries or any(registries)


def find_tensor_registries(layer: nn.Module) -> list[dict[str, Any]]:
    """Return the dictionaries that hold a layer's own parameters and buffers; as a fallback, all its dictionaries."""
    attributes = vars(layer)
    if "_parameters" in attributes and "_buffers" in attributes:
        return [attributes["_parameters"], attributes["_buffers"]]
    return [value for value in attributes.values() if isinstance(value, dict)]


def run_eagerly() -> AbstractContextManager[Any]:
    """Return a context in which a compiled model runs its Python code, and so also any hooks that were added later."""
    may_be_compiled = "torch._dynamo" in sys.modules  # `set_stance` would import it, which takes seconds
    return torch.compiler.set_stance("force_eager") if may_be_compiled else nullcontext()


def forget_compiled_code() -> None:
    """Make a compiled model notice that a hook was added or removed."""
    if "torch._dynamo" in sys.modules:  # `reset` would import it, which takes seconds
        torch.compiler.reset()


def pretend_to_compile() -> AbstractContextManager[None]:
    """Return a context in which `torch.compiler.is_compiling()` is true, so that models avoid branching on values.

    torch has no public switch. Its private one holds for this thread alone, and also reaches a model that imported the
    function by name. Before 2.16, it is one flag for all threads. The fallback replaces the public function, so a
    model that imported it by name takes the slower general path for per-example gradients.
    """
    compiler = vars(torch.compiler)
    if "_is_compiling_flag" in compiler:
        return _replace_in_compiler("_is_compiling_flag", replacement=True)
    if "_compile_session_context" in compiler:
        session: AbstractContextManager[None] = compiler["_compile_session_context"]()
        return session
    thread = threading.get_ident()
    return _replace_in_compiler("is_compiling", lambda: threading.get_ident() == thread)


@contextmanager
def _replace_in_compiler(name: str, replacement: object) -> Iterator[None]:
    with _COMPILER_LOCK:  # otherwise one thread could restore another's replacement, which would then stay
        original = getattr(torch.compiler, name)
        setattr(torch.compiler, name, replacement)
        try:
            yield
        finally:
            setattr(torch.compiler, name, original)


@contextmanager
def skip_distribution_checks() -> Iterator[None]:
    """Turn off the argument checks of `torch.distributions` within the block.

    If torch no longer exposes the current setting, its default (`__debug__`) is restored afterwards.
    """
    was_validating = getattr(Distribution, "_validate_args", __debug__)
    Distribution.set_default_validate_args(value=False)
    try:
        yield
    finally:
        Distribution.set_default_validate_args(was_validating)
