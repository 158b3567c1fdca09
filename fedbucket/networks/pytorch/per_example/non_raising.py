"""Keep torch from raising an error for one example's value, such as a label beyond the classes.

A malicious coordinator can also choose weights that overflow for only one row, or a buffer that sends one row's index
out of range. An error would stop the client's update, and the missing update would reveal that row. So the call is
repaired (`valid_values`), and the fault is recorded. A NaN in the call's result would not do as a record: integers
cannot hold one, and a later layer, such as `Standardize`, may replace it.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.compiler import is_dynamo_compiling
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedbucket.networks.pytorch.per_example.valid_values import REPAIRS, name_arguments
from fedbucket.networks.pytorch.torch_internals import skip_distribution_checks

log = logging.getLogger(__name__)

INVALID_VALUES = "a label beyond the classes, an index beyond its embedding, or BCELoss on numbers outside 0 to 1"


class ValueGuard(TorchFunctionMode):
    """Repairs the calls that have invalid values.

    Attributes:
        has_invalid: whether any call had one, per example under `vmap`; None if no call was checked.
    """

    def __init__(self) -> None:
        super().__init__()
        self.has_invalid: Tensor | None = None

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        """Handle one call of a torch function."""
        if function not in REPAIRS:
            return function(*args, **(kwargs or {}))
        call = name_arguments(function, args, kwargs or {})
        repair = REPAIRS[function](call)
        if repair is None:
            return function(*args, **(kwargs or {}))
        is_invalid = repair.is_invalid.any()
        self.has_invalid = is_invalid if self.has_invalid is None else self.has_invalid | is_invalid

        repaired = {**call, **repair.replacements}
        positional = [repaired.pop(name) for name in list(call)[: len(args)]]
        result = function(*positional, **repaired)
        if function is functional.embedding:
            return result.masked_fill(repair.is_invalid[..., None], torch.nan)
        if function is functional.one_hot:
            return result.masked_fill(repair.is_invalid[..., None], 0)
        return result

    def mark(self, result: Tensor) -> Tensor:
        """Return one example's final result, or NaN in its place if the example had an invalid value."""
        if self.has_invalid is None:
            return result
        return torch.where(self.has_invalid, torch.nan, result)


class _BatchGuard(ValueGuard):
    """Leaves valid calls as they are, because gradient checkpointing repeats them outside this mode."""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if function in REPAIRS and (is_dynamo_compiling() or _has_invalid_value(function, args, kwargs)):
            return super().__torch_function__(function, types, args, kwargs)
        return function(*args, **(kwargs or {}))


class ValueCheck(ValueGuard):
    """Raises ValueError before torch gets an invalid value, for callers that run single examples and catch errors.

    torch's own reaction cannot always be caught: `ctc_loss` corrupts memory, and a GPU becomes unusable.
    Compiled code cannot branch on a value. Its calls are repaired, and the error is raised when the context ends.
    """

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        """Handle one call of a torch function."""
        if is_dynamo_compiling():
            return super().__torch_function__(function, types, args, kwargs)
        if function in REPAIRS and _has_invalid_value(function, args, kwargs):
            raise ValueError(f"{function.__name__} got a value out of range: look for {INVALID_VALUES}")
        return function(*args, **(kwargs or {}))

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]
        if self.has_invalid:
            raise ValueError(f"compiled code got a value out of range: look for {INVALID_VALUES}")


def _has_invalid_value(function: Callable[..., Any], args: tuple[Any, ...], kwargs: Any) -> bool:
    with torch.no_grad():
        repair = REPAIRS[function](name_arguments(function, args, kwargs or {}))
    try:
        return repair is not None and bool(repair.is_invalid.any())
    except RuntimeError:  # the task uses `vmap` itself, under which no value can be read
        return False


@contextmanager
def guard_values() -> Iterator[ValueGuard]:
    """Within this context, losses, embeddings, `one_hot` and distributions do not raise for invalid values."""
    guard = ValueGuard()
    with skip_distribution_checks(), guard:
        yield guard


@contextmanager
def nan_instead_of_errors() -> Iterator[None]:
    """Guard ordinary training in batches, and warn of invalid values afterwards.

    A loss gets no gradient from a row with such a value. An index beyond its embedding gives NaN.
    """
    guard = _BatchGuard()
    with skip_distribution_checks(), guard:
        yield
    if guard.has_invalid:
        log.warning("Examples with invalid values count as 0. Look for %s", INVALID_VALUES)
