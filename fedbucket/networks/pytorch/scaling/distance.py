"""Recognise a regression's loss, which is a distance between outputs and targets, by trying it on made-up values."""

import math
import warnings
from functools import lru_cache

import torch

from fedbucket.networks.pytorch.generators import keep_generators
from fedbucket.networks.pytorch.loss_state import restores_loss
from fedbucket.networks.pytorch.scaling.layers import TargetScaling
from fedbucket.networks.pytorch.task import Task
from fedbucket.protocol.errors import TaskError

_TARGET = 8.0
_LARGER_UNIT = 16
_NEGLIGIBLE = 0.01  # a perfect output's loss, relative to a wrong one's; a root may add a small constant
_MAX_DEGREE = 2


def balance_targets(task: Task, model: torch.nn.Module, device: str) -> None:
    """Let a model with scaled targets train as if they were standardised."""
    for layer in model.modules():
        if isinstance(layer, TargetScaling):
            layer.degree = measure_degree(task, layer.features, device)


@lru_cache(maxsize=4)
@restores_loss
def measure_degree(task: Task, outputs: int, device: str = "cpu") -> int | None:
    """Return the power of the targets' unit by which the loss grows: 2 if it is squared, and 1 if it is absolute.

    Return None for any loss that is no distance, such as one with a log link or a ranking.
    """

    def compute_loss(output: float, target: float) -> float:
        pair = (torch.full((2, outputs), value, device=device) for value in (output, target))
        return task.loss(*pair).item()

    try:
        with keep_generators(), torch.no_grad(), warnings.catch_warnings(action="ignore"):
            perfect = compute_loss(_TARGET, _TARGET)
            too_low = compute_loss(_TARGET / 2, _TARGET)
            too_high = compute_loss(2 * _TARGET, _TARGET)
            in_larger_unit = compute_loss(2 * _TARGET * _LARGER_UNIT, _TARGET * _LARGER_UNIT)
    except TaskError:
        return None
    is_distance = 0 <= perfect < _NEGLIGIBLE * min(too_low, too_high) and 0 < in_larger_unit / too_high < math.inf
    if not is_distance:
        return None
    degree = round(math.log(in_larger_unit / too_high, _LARGER_UNIT))
    return min(max(degree, 0), _MAX_DEGREE)
