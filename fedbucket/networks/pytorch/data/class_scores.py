"""Tell class scores from other outputs, such as a mean and a variance, by how the loss treats made-up targets.

A loss that converts its labels itself accepts floats too. Accuracy and a private score need them as integers.
"""

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from fedbucket.networks.pytorch.task import Task
from fedbucket.protocol.errors import TaskError

_TRIED_CLASSES = 3
# These scores are valid as logits and as probabilities.
_LOW_SCORE = 0.25
_HIGH_SCORE = 0.75
_FRACTIONS = (0.125, 0.25, 0.375)  # evenly spaced around `_LOW_SCORE`, where a regression's loss bends
_TOLERANCE = 1e-4


def takes_class_labels(task: Task, output: Any) -> bool:
    """Return whether the output has several scores per row, and the loss reads a target as the number of one."""
    scores = output.get("logits") if isinstance(output, Mapping) else output
    if not isinstance(scores, Tensor) or scores.ndim != 2 or scores.shape[1] < 2:
        return False
    has_computed_loss = isinstance(output, Mapping) and "loss" in output  # from labels among the inputs
    if not task.has_own_loss or has_computed_loss:
        return True

    def measure(favoured: int, target: float) -> float:
        trial_scores = torch.full_like(scores, _LOW_SCORE)
        trial_scores[:, favoured] = _HIGH_SCORE
        trial_output = trial_scores if scores is output else type(output)(**{**output, "logits": trial_scores})
        try:
            return task.loss(trial_output, torch.full((len(scores),), target, device=scores.device)).item()
        except TaskError:  # a loss may refuse a label
            return math.nan

    labels = range(min(scores.shape[1], _TRIED_CLASSES))
    has_preference = False
    for label in labels:
        own_loss = measure(label, float(label))
        other_losses = [measure(other, float(label)) for other in labels]
        if any(loss < own_loss - _TOLERANCE for loss in other_losses):
            return False
        has_preference |= any(loss > own_loss + _TOLERANCE for loss in other_losses)
        # Between two labels, a classifier's loss is constant, or mixes the losses of both in proportion.
        first, middle, last = (measure(label, fraction) for fraction in _FRACTIONS)
        if abs(first - 2 * middle + last) > _TOLERANCE:
            return False
    return has_preference
