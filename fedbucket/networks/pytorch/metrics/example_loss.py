"""Apply a script's loss to a batch as private training applies it: to each example by itself.

A loss can be right for one example and wrong for a batch. It may sum instead of averaging, or broadcast outputs of
shape (n, 1) against targets of shape (n,). Measures and baselines use batches, and would silently be wrong.
"""

import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from operator import itemgetter
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import vmap
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.classes import IGNORED
from fedbucket.networks.pytorch.data.hugging_face import call_on_output
from fedbucket.networks.pytorch.data.layouts import list_layouts
from fedbucket.networks.pytorch.data.structures import RowGroup, count_rows, list_leaves, map_tensors
from fedbucket.networks.pytorch.metrics.batch_loss import BatchMean
from fedbucket.networks.pytorch.user_task.task import Task, take_first

_INSPECTED_EXAMPLES = 16  # one example may be odd, or may be a patient with only one image


def with_loss_per_example(task: Task, dataset: Dataset[Any]) -> Task:
    """Return the task with a loss that is the mean of its examples' losses, if an example is one row of a batch.

    With local epochs, `BatchMean` keeps the rows together instead.
    """
    layouts = [row for _, row in list_layouts(task, take_first(dataset, _INSPECTED_EXAMPLES))]
    has_row_groups = any(isinstance(inputs, RowGroup) for inputs, _ in layouts)
    if not task.has_own_loss or has_row_groups:
        return task
    functions = ModuleType(task.module.__name__)
    average = BatchMean() if task.has_batch_loss else _average_rows
    vars(functions).update(vars(task.module), loss=partial(call_on_output, task.module.loss, apply=average))
    return replace(task, module=functions)


def _average_rows(loss: Callable[[Any, Any], Tensor], output: Any, targets: Any) -> Tensor:
    if _is_known_mean(loss, output, targets):  # a shortcut, which halves the time of a small model
        return loss(output, targets)
    rows = count_rows(targets)
    leaves = list_leaves((output, targets))
    if not all(isinstance(leaf, Tensor) and leaf.shape[:1] == (rows,) for leaf in leaves):
        return loss(output, targets)
    batches_of_one = map_tensors(lambda tensor: tensor.unsqueeze(1), (output, targets))
    with warnings.catch_warnings(action="ignore"):  # PyTorch warns of broadcasting, which one row makes harmless
        try:
            losses: Tensor = vmap(loss, randomness="different")(*batches_of_one)
        except RuntimeError, ValueError:  # the loss may branch on a value
            losses = torch.stack([loss(*map_tensors(itemgetter(row), batches_of_one)) for row in range(rows)])
    is_ignored = _has_only_ignored_labels(targets, rows)
    return losses.reshape(rows)[~is_ignored.to(losses.device)].mean()


def _is_known_mean(loss: Any, output: Any, targets: Any) -> bool:
    if not isinstance(output, Tensor) or not isinstance(targets, Tensor) or getattr(loss, "reduction", "") != "mean":
        return False
    if type(loss) in (nn.CrossEntropyLoss, nn.NLLLoss):
        return targets.ndim == 1
    return type(loss) in (nn.BCEWithLogitsLoss, nn.BCELoss, nn.MSELoss, nn.L1Loss) and output.shape == targets.shape


def _has_only_ignored_labels(targets: Any, rows: int) -> Tensor:
    if isinstance(targets, Tensor) and targets.dtype == torch.int64:
        return (targets.reshape(rows, -1) == IGNORED).all(dim=1)
    return torch.zeros(rows, dtype=torch.bool)
