"""Refuse a loss that broadcasts a batch's outputs against its targets, as shapes (n, 1) and (n,) do.

Such a loss compares every output with every target, so the model learns only a constant. A ranking loss broadcasts
too, on purpose, but it depends on which target belongs to which output. The check uses made-up values alone.
"""

import math
import warnings
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.overrides import TorchFunctionMode
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.layouts import list_layouts
from fedbucket.networks.pytorch.data.structures import call_model, list_tensors, map_tensors, select_rows
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import UnsupportedModel

_ROWS = 5
_TOLERANCE = 1e-5  # relative; reordering a sum changes it by less

_BROADCASTS = (
    "loss() broadcasts a tensor of shape (n, 1) against one of shape (n,). It compares every output with every target, "
    "so the model would learn only a constant. Give both the same shape, as in output.flatten() - target.flatten()"
)


@restores_loss
def require_paired_loss(task: Task, module: Module, dataset: Dataset[Any], device: str) -> None:
    """Raise UnsupportedModel if the loss of a batch broadcasts. The module is left in evaluation mode."""
    if not task.has_own_loss:
        return
    with keep_generators(), torch.no_grad(), warnings.catch_warnings(action="ignore"):
        try:
            broadcasts = _broadcasts(task, *_make_trial_batch(task, module, dataset, device))
        except Exception:  # noqa: BLE001 - a task need not accept made-up values
            return
    if broadcasts:
        raise UnsupportedModel(f"{task.path}: {_BROADCASTS}")


def _make_trial_batch(task: Task, module: Module, dataset: Dataset[Any], device: str) -> tuple[Any, Any]:
    """Return an output and targets whose rows differ, wherever a tensor has one number per row."""
    _, row = next(list_layouts(task, dataset, device))
    inputs, targets = select_rows(row, torch.zeros(_ROWS, dtype=torch.int64))
    output = call_model(module.to(device).eval(), inputs)

    def vary_output(tensor: Tensor) -> Tensor:
        if not tensor.is_floating_point():
            return tensor
        values = torch.linspace(0.25, 0.75, _ROWS) if _is_column(tensor) else torch.full((tensor.numel(),), 0.5)
        return values.reshape(tensor.shape).to(tensor.device, torch.promote_types(tensor.dtype, torch.float32))

    def vary_target(tensor: Tensor) -> Tensor:
        return (torch.arange(_ROWS) < 2).reshape(tensor.shape).to(tensor) if _is_column(tensor) else tensor

    return map_tensors(vary_output, output), map_tensors(vary_target, targets)


def _is_column(tensor: Tensor) -> bool:
    return tensor.shape in ((_ROWS,), (_ROWS, 1))


def _broadcasts(task: Task, output: Any, targets: Any) -> bool:
    """Return whether reordering some outputs changes the losses of single rows, but not the loss of their batch."""
    columns = [tensor for tensor in list_tensors(output) if _is_column(tensor)]
    if not columns:
        return False
    with _ShapeWatch() as watch:
        batch_loss = float(task.loss(output, targets))
    if not watch.has_mixed_columns:
        return False

    # One output of several may broadcast, or all together, such as a mean and its variance.
    for chosen in (columns, *([column] for column in columns)):
        reordered = _reverse(output, chosen)
        if not math.isclose(batch_loss, task.loss(reordered, targets), rel_tol=_TOLERANCE):
            continue
        change = _sum_rows(task, reordered, targets) - _sum_rows(task, output, targets)
        if abs(change) > _TOLERANCE * _ROWS * abs(batch_loss):
            return True
    return False


def _reverse(output: Any, chosen: Sequence[Tensor]) -> Any:
    return map_tensors(lambda tensor: tensor.flip(0) if any(tensor is own for own in chosen) else tensor, output)


def _sum_rows(task: Task, output: Any, targets: Any) -> float:
    """Return the sum of the rows' own losses. Each is repeated, because a loss may squeeze a batch of one."""
    batches = (select_rows((output, targets), torch.tensor([row, row])) for row in range(_ROWS))
    return sum(float(task.loss(*batch)) for batch in batches)


class _ShapeWatch(TorchFunctionMode):
    """Records whether a torch function gets a tensor of shape (n, 1) together with one of shape (n,)."""

    has_mixed_columns = False

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        shapes = {tensor.shape for tensor in list_tensors((args, kwargs or {}))}
        if shapes.issuperset({(_ROWS,), (_ROWS, 1)}):
            self.has_mixed_columns = True
        return function(*args, **(kwargs or {}))
