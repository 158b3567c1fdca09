"""Recognise a model of a yes-or-no outcome, and find out from its loss how its outputs stand for risks.

An output may be a logit, a probability or a logarithm. On the right scale, the slopes of the losses of "no" and "yes"
have a ratio that is proportional to the odds (Shuford, Albert and Massengill, 1966). That holds for every loss that
estimates a probability, also with class weights.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedbucket.learners.results.scores import RATIO
from fedbucket.networks.pytorch.metrics.omissions import record_omission
from fedbucket.networks.pytorch.task import Task
from fedbucket.protocol.errors import TaskError

_TRIAL_RISKS = (0.1, 0.6)
_TOLERANCE = 0.02  # relative; it allows for half precision


class RiskScale(NamedTuple):
    """The conversions between risks, of shape (n,), and outputs, of shape (n, 1) or (n, 2)."""

    to_output: Callable[[Tensor], Tensor]
    to_risk: Callable[[Tensor], Tensor]


def _both_classes(risks: Tensor) -> Tensor:
    return torch.stack([1 - risks, risks], dim=1)


_SCALES = {  # by the number of outputs
    1: (
        RiskScale(torch.logit, lambda outputs: outputs[:, 0].sigmoid()),
        RiskScale(torch.clone, lambda outputs: outputs[:, 0]),
        RiskScale(torch.log, lambda outputs: outputs[:, 0].exp()),
    ),
    2: (
        RiskScale(lambda risks: _both_classes(risks).log(), lambda outputs: outputs.softmax(dim=1)[:, 1]),
        RiskScale(_both_classes, lambda outputs: outputs[:, 1]),
    ),
}


def find_scores(output: Any) -> Any:
    """Return a Hugging Face model's logits, and any other output as it is."""
    if isinstance(output, Mapping) and "logits" in output:
        return output["logits"]
    return output


def with_scores(output: Any, scores: Any) -> Any:
    """Return an output of the same form with other scores, and without a loss that the model computed itself."""
    if isinstance(output, Mapping) and "logits" in output:
        output_class: Any = type(output)
        return output_class(logits=scores)
    return scores


def select_risk_outputs(output: Any, targets: Any) -> Tensor | None:
    """Return a batch's outputs in the shape (n, 1) or (n, 2); None unless each row has one target, of 0 or 1."""
    scores = find_scores(output)
    if not isinstance(scores, Tensor) or not isinstance(targets, Tensor) or targets.ndim == 0:
        return None
    rows = len(targets)
    if targets.numel() != rows or not ((targets == 0) | (targets == 1)).all():
        return None
    has_two_classes = scores.shape == (rows, 2) and not targets.is_floating_point()
    if scores.numel() == rows or has_two_classes:
        return scores.reshape(rows, -1)
    return None


def rank_by_risk(outputs: Tensor) -> Tensor:
    """Return a number for each row of `select_risk_outputs` that grows with its risk, on any scale."""
    if outputs.shape[1] == 1:
        return outputs[:, 0]
    return outputs[:, 1] - outputs[:, 0]


def find_risk_scale(task: Task, output: Any, targets: Tensor) -> RiskScale | None:
    """Return the scale of a risk model's outputs; None if its loss estimates no probability, as a hinge loss."""
    outputs_per_target = find_scores(output).numel() // targets.numel()
    scales = _SCALES[outputs_per_target]
    failures: list[object] = []
    for scale in scales:
        try:
            low, high = (_compare_slopes(task, scale, output, targets, risk) for risk in _TRIAL_RISKS)
        except (TaskError, RuntimeError) as error:  # a loss may reject a value of another scale
            failures.append(error)
            continue
        if 0 < low < math.inf and math.isclose(low, high, rel_tol=_TOLERANCE):
            return scale
        if math.isnan(low):
            failures.append("The loss has no slope on a batch with one outcome, so the outputs' scale is unknown.")
    if len(failures) == len(scales):
        record_omission(f"{RATIO}, nor test the calibration", failures[0])
    return None


@torch.enable_grad()
def _compare_slopes(task: Task, scale: RiskScale, output: Any, targets: Tensor, risk: float) -> float:
    """Return the ratio of the two outcomes' slopes at this risk, divided by its odds."""
    scores = find_scores(output)
    slopes = []
    for outcome in (0, 1):
        risks = torch.full((targets.numel(),), risk, requires_grad=True)
        trial_scores = scale.to_output(risks).to(scores.dtype).reshape(scores.shape)
        loss = task.loss(with_scores(output, trial_scores), torch.full_like(targets, outcome))
        (gradient,) = torch.autograd.grad(loss, risks)
        slopes.append(gradient.sum())
    odds = risk / (1 - risk)
    return float(-slopes[0] / slopes[1] / odds)
