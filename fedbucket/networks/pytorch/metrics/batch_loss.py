"""Apply a script's loss to whole batches, as local epochs do. The loss may compare rows, so it is never split.

The same script may also train privately, where each example is a batch. Two mistakes are harmless there, and are
therefore corrected here: a sum in place of the mean, and outputs of shape (n, 1) against targets of shape (n,).
"""

import math
import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from fedbucket.networks.pytorch.data.structures import (
    count_rows,
    differ_by_an_axis,
    list_leaves,
    list_tensors,
    map_tensors,
    select_rows,
)

Loss = Callable[[Any, Any], Tensor]

_TOLERANCE = 1e-4  # relative
_TRIAL_ROWS = 4


class BatchMean:
    """Computes one loss as the mean over a batch. It examines the loss on the first batches that it gets."""

    def __init__(self) -> None:
        self._broadcasts: bool | None = None
        self._is_sum: bool | None = None

    def __call__(self, loss: Loss, output: Any, targets: Any) -> Tensor:
        if not _has_rows(output, targets):
            return loss(output, targets)
        if differ_by_an_axis(output, targets):
            if self._broadcasts is None:
                self._broadcasts = _broadcasts(loss, output, targets)
            if self._broadcasts:
                targets = targets.reshape(output.shape)

        value = loss(output, targets)
        if not isinstance(value, Tensor) or value.numel() != 1:  # the task reports that
            return value
        trained_outputs = [tensor for tensor in list_tensors(output) if tensor.requires_grad]
        if trained_outputs and has_no_terms(loss, value, output, targets):
            return 0 * trained_outputs[0].sum()
        if self._is_sum is None and 0 < abs(value.item()) < math.inf:
            self._is_sum = _is_sum(loss, value.item(), output, targets)
        return value / count_rows(targets) if self._is_sum else value


def compares_rows(loss: Loss, output: Any, targets: Any) -> bool:
    """Return whether the loss of a single row is 0 or undefined, whatever its output, as a contrastive loss is."""
    if not _has_rows(output, targets):
        return False
    trial_output = map_tensors(_make_trial_values, output)
    rows = torch.arange(count_rows(targets)).reshape(-1, 1)
    single_losses = (_try_loss(loss, select_rows(trial_output, row), select_rows(targets, row)) for row in rows)
    return not any(_TOLERANCE < abs(value) < math.inf for value in single_losses)


def _has_rows(output: Any, targets: Any) -> bool:
    rows = count_rows(targets)
    return all(isinstance(leaf, Tensor) and leaf.shape[:1] == (rows,) for leaf in list_leaves((output, targets)))


def _broadcasts(loss: Loss, output: Tensor, targets: Tensor) -> bool:
    """Return whether the loss ignores which target belongs to which output, unless both have one shape."""
    copies = torch.zeros(_TRIAL_ROWS, dtype=torch.int64)
    trial_output = _make_trial_values(output[copies])
    trial_targets = torch.zeros_like(targets[copies])
    trial_targets[0] = 1

    def measure_order_effect(values: Tensor) -> float:
        in_order = _try_loss(loss, trial_output, values)
        reversed_order = _try_loss(loss, trial_output, values.flip(0))
        return abs(in_order - reversed_order) / (abs(in_order) or 1.0)

    effect_as_given = measure_order_effect(trial_targets)
    effect_if_reshaped = measure_order_effect(trial_targets.reshape(trial_output.shape))
    return effect_as_given < _TOLERANCE < effect_if_reshaped


def _is_sum(loss: Loss, value: float, output: Any, targets: Any) -> bool:
    each_row_twice = torch.arange(count_rows(targets)).repeat(2)
    doubled = _try_loss(loss, select_rows(output, each_row_twice), select_rows(targets, each_row_twice))
    return math.isclose(doubled, 2 * value, rel_tol=_TOLERANCE)


def has_no_terms(loss: Loss, value: Tensor, output: Any, targets: Any) -> bool:
    """Return whether valid targets leave the loss nothing to average, as a batch without events does for Cox's."""
    if not value.isnan():
        return not value.requires_grad and value.item() == 0
    if not all(tensor.isfinite().all() for tensor in list_tensors((output, targets))):
        return False
    is_always_undefined = math.isnan(_try_loss(loss, map_tensors(_make_trial_values, output), targets))
    return is_always_undefined and compares_rows(loss, output, targets)


def _make_trial_values(like: Tensor) -> Tensor:
    """Return distinct values that are valid both as logits and as probabilities."""
    return torch.linspace(0.25, 0.75, like.numel()).reshape(like.shape).to(like)


def _try_loss(loss: Loss, output: Any, targets: Any) -> float:
    try:
        with torch.no_grad(), warnings.catch_warnings(action="ignore"):
            return float(loss(output, targets))
    except Exception:  # noqa: BLE001 - a loss need not accept made-up values
        return math.nan
