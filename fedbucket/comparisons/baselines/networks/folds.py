"""Divide a baseline's examples into those that it is fitted to, and those that choose its settings."""

from collections.abc import Sized
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import load_row, nested_tensors_of_task
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.user_task.task import Task

_PARTS = 5
_CROSS_VALIDATION_PARTS = 3
_MIN_EXAMPLES = 100  # with fewer examples, or fewer of the rarer of two outcomes, one part is too small to judge by
_MIN_EVENTS = 25
_MAX_VALIDATION = 4096
_MAX_LOADED = 2000  # more examples are not loaded one by one, only to stratify them
_MAX_CLASSES = 20
_MAX_COLUMNS = 8  # a larger target, such as a mask, is stratified by its mean


class Fold(NamedTuple):
    """The indices of the examples to fit and of those to validate on, each in random order."""

    fitted: Tensor
    validation: Tensor


def choose_folds(
    targets: Tensor, persons: NDArray[Any] | None = None, *, may_cross_validate: bool = True
) -> list[Fold]:
    """Return one fold that validates on a fifth of the examples or, if those are too few, three that cover all.

    The folds are stratified by `read_targets`. With `persons`, a number for each example, nobody is on both sides.
    """
    examples = len(targets)
    shuffled = torch.randperm(examples, generator=torch.Generator().manual_seed(0))
    columns = [column[shuffled].numpy() for column in targets.T]
    columns.sort(key=lambda column: len(np.unique(column)))  # an event's indicator comes before its time
    ranks = np.lexsort(columns[::-1]).argsort()
    if persons is not None:
        _, first_rows, person_of_row = np.unique(persons[shuffled.numpy()], return_index=True, return_inverse=True)
        ranks = ranks[first_rows].argsort().argsort()[person_of_row]
    if ranks.max() < _CROSS_VALIDATION_PARTS:  # so few examples must serve both purposes
        return [Fold(shuffled, shuffled)]

    _, counts = np.unique(columns[0], return_counts=True)
    has_few_events = len(counts) == 2 and counts.min() < _MIN_EVENTS
    if may_cross_validate and (examples < _MIN_EXAMPLES or has_few_events):
        masks = [ranks % _CROSS_VALIDATION_PARTS == part for part in range(_CROSS_VALIDATION_PARTS)]
    else:
        parts = max(_PARTS, examples // _MAX_VALIDATION)
        masks = [(ranks.max() - ranks) % parts == 1]  # counted from the top, where even two events are divided
    return [Fold(shuffled[~mask], shuffled[mask]) for mask in map(torch.from_numpy, masks)]


def read_targets(task: Task, dataset: Dataset[Any]) -> Tensor:
    """Return the numbers by which to stratify, with the shape (examples, columns)."""
    examples = len(cast(Sized, dataset))
    tensors = nested_tensors_of_task(task, dataset)
    if tensors is not None and isinstance(tensors[1], Tensor):
        return _summarise(tensors[1].reshape(examples, -1))
    if examples > _MAX_LOADED:
        return torch.zeros(examples, 1)
    rows = []
    for index in range(examples):
        targets = list_tensors(load_row(task, dataset, index).targets) or [torch.zeros(1)]
        rows.append(torch.cat([_summarise(target.reshape(1, -1))[0] for target in targets]))
    if len({len(row) for row in rows}) > 1:
        rows = [row.mean(dim=0, keepdim=True) for row in rows]
    return torch.stack(rows)


def are_classes(targets: Tensor) -> bool:
    """Return whether the result of `read_targets` looks like one class per example."""
    classes = torch.unique(targets)
    return targets.shape[1] == 1 and len(classes) > 1 and bool(torch.isin(classes, torch.arange(_MAX_CLASSES)).all())


def _summarise(targets: Tensor) -> Tensor:
    values = targets.detach().cpu().float()
    return values if 0 < values.shape[1] <= _MAX_COLUMNS else values.mean(dim=1, keepdim=True)
