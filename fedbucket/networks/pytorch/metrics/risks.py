"""Recognise a model of a yes-or-no outcome. Its output may be a logit, a probability or a logarithm."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor


class RiskScale(NamedTuple):
    """The conversions between risks, of shape (n,), and outputs, of shape (n, 1) or (n, 2)."""

    to_output: Callable[[Tensor], Tensor]
    to_risk: Callable[[Tensor], Tensor]


def _both_classes(risks: Tensor) -> Tensor:
    return torch.stack([1 - risks, risks], dim=1)


RISK_SCALES = {  # by the number of outputs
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
