"""Variants of common torch functions that return NaN where torch would raise an error for a value.

A malicious coordinator can choose weights that overflow for only one row, or a buffer that sends one row's index out of
range. An error would stop the client's update, and the missing update would reveal that row. With NaN, training
continues, because clipping replaces a gradient or an update that is not finite with zeros.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedbucket.learners.neural.torch_internals import skip_distribution_checks


@contextmanager
def nan_instead_of_errors() -> Iterator[None]:
    """Within this context, binary cross entropy, embeddings and distributions do not raise for invalid values."""
    with skip_distribution_checks(), _NonRaisingMode():
        yield


class _NonRaisingMode(TorchFunctionMode):
    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        implementation = _REPLACEMENTS.get(function, function)
        return implementation(*args, **(kwargs or {}))


def _binary_cross_entropy(output: Tensor, target: Tensor, **options: Any) -> Tensor:
    """Return the loss. If a value is outside [0, 1], the loss and its gradient are NaN."""
    is_output_valid = (output >= 0) & (output <= 1)
    is_target_valid = (target >= 0) & (target <= 1)
    safe_output = torch.where(is_output_valid, output, 0.5)  # any valid value would do
    safe_target = torch.where(is_target_valid, target, 0.5)
    loss = functional.binary_cross_entropy(safe_output, safe_target, **options)
    nan_if_invalid = torch.where(is_output_valid & is_target_valid, 0.0, torch.nan)
    return loss + (output * nan_if_invalid).sum()  # multiplying by `output` makes the gradient NaN too


def _embedding(indices: Tensor, weight: Tensor, **options: Any) -> Tensor:
    safe_indices = indices.clamp(0, len(weight) - 1)
    vectors = functional.embedding(safe_indices, weight, **options)
    is_out_of_range = safe_indices != indices
    return vectors.masked_fill(is_out_of_range[..., None], torch.nan)


_REPLACEMENTS: dict[Callable[..., Any], Callable[..., Any]] = {
    functional.binary_cross_entropy: _binary_cross_entropy,
    functional.embedding: _embedding,
}
