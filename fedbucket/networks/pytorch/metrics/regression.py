"""Compute r² and the mean absolute error of a regression whose outputs are in its targets' units."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedbucket.networks.pytorch.metrics.risks import find_scores
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.records import Metrics

_MAX_SEPARATE_TARGETS = 8  # more columns are taken for one quantity, such as pixels, of which some hardly vary
_MAX_COLUMNS = 4096  # more are pooled, to save memory
_ROUNDING = 1e-6  # of r²
_CONSTANT = 1e-24  # a constant column's variance, relative to its squared mean, is smaller


class ErrorSums(NamedTuple):
    """A batch's sums, each with one value per column of the targets.

    Attributes:
        variation: the squared deviations from the batch's own mean.
        amounts: the number of targets that are neither 0 nor 1.
    """

    rows: Tensor
    targets: Tensor
    variation: Tensor
    squared_errors: Tensor
    absolute_errors: Tensor
    amounts: Tensor


def sum_errors(task: Task, output: Any, targets: Any) -> ErrorSums | None:
    """Return a batch's sums; None unless the loss compares amounts."""
    mask = LossProbe(task.loss, output, targets).find_amounts()
    if mask is None:
        return None
    columns = mask[0].numel() if mask[0].numel() <= _MAX_COLUMNS else 1
    is_compared = mask.cpu().reshape(-1, columns)
    values = targets.cpu().double().reshape(-1, columns)
    errors = find_scores(output).cpu().double().reshape(-1, columns) - values

    def total(terms: Tensor) -> Tensor:
        return terms.where(is_compared, 0).sum(dim=0)

    rows = is_compared.sum(dim=0)
    means = total(values) / rows.clamp(min=1)
    return ErrorSums(
        rows=rows,
        targets=total(values),
        variation=total((values - means).square()),
        squared_errors=total(errors.square()),
        absolute_errors=total(errors.abs()),
        amounts=total((values != 0) & (values != 1)),
    )


def measure_errors(batches: Sequence[ErrorSums]) -> Metrics:
    """Return "mae" and, if the targets vary, "r2". Targets that are all 0 or 1 are outcomes, and get neither."""
    widths = {len(batch.rows) for batch in batches}
    columns = widths.pop() if len(widths) == 1 else 1  # sequences of several lengths are pooled
    sums = ErrorSums(*(torch.cat(field).reshape(-1, columns) for field in zip(*batches, strict=True)))
    if not sums.amounts.any():
        return {}
    measures = {"mae": float(sums.absolute_errors.sum() / sums.rows.sum())}

    rows = sums.rows.sum(dim=0)
    means = sums.targets.sum(dim=0) / rows.clamp(min=1)
    batch_means = sums.targets / sums.rows.clamp(min=1)
    variation = (sums.variation + sums.rows * (batch_means - means).square()).sum(dim=0)
    squared_errors = sums.squared_errors.sum(dim=0)
    varies = variation > _CONSTANT * rows * means.square()
    if not varies.any():
        return measures
    if columns <= _MAX_SEPARATE_TARGETS:
        unexplained = (squared_errors / variation)[varies].mean()
    else:
        unexplained = squared_errors.sum() / variation.sum()
    r2 = 1 - float(unexplained)
    return {"r2": 0.0 if abs(r2) < _ROUNDING else r2, **measures}  # the mean's r² is 0 but for rounding
