"""Find examples that clipping makes harmless in a private study, but that would spoil training without it."""

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Subset

from fedbucket.networks.pytorch.data.structures import list_tensors, to_device
from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.metrics.risks import find_scores
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice

NOT_FINITE = (
    "expected a finite loss of the global model on the training rows: check whether the rows contain NaN, and whether "
    "training diverged"
)

_ROWS_PER_PART = 64
_MAX_FAULTY_SHARE = 0.1  # more suggest a mistake in the model or in the labels' coding


def require_valid_batch(task: Task, output: Any, targets: Any, loss: float) -> None:
    """Raise TaskError if a batch has a value on which its loss cannot be minimised."""
    scores = find_scores(output)
    if not math.isfinite(loss) and not all(tensor.isfinite().all() for tensor in list_tensors((scores, targets))):
        raise TaskError(f"{task.path}: {NOT_FINITE}")
    if not isinstance(scores, Tensor) or not isinstance(targets, Tensor) or scores.numel() != targets.numel():
        return
    # That loss accepts a target such as 99, but then has no lower bound.
    if ((targets < 0) | (targets > 1)).any() and LossProbe(task.loss, scores, targets).is_binary_cross_entropy():
        raise TaskError(f"{task.path}: expected targets from 0 to 1 for binary cross entropy: correct the others")


@restores_loss
def find_faulty_examples(
    task: Task, module: Module, dataset: Any, device: str, is_overdue: Callable[[], bool]
) -> list[int]:
    """Return the indices of the faulty examples; none if there are too many, or if the time runs out."""

    def is_faulty(rows: list[int]) -> bool:
        try:
            for batch, output in run_batches(task, module, Subset(dataset, rows), device):
                targets = to_device(batch.targets, device)
                require_valid_batch(task, output, targets, task.loss(output, targets).item())
        except TaskError:
            return True
        return False

    faulty = []
    for part in torch.split(torch.arange(len(dataset)), _ROWS_PER_PART):
        if is_faulty(part.tolist()):
            faulty += [row for row in part.tolist() if is_faulty([row, row])]  # a loss may need two rows
        if len(faulty) > _MAX_FAULTY_SHARE * len(dataset) or is_overdue():
            return []
    return faulty


def warn_of_faulty_examples(faulty: list[int], examples: int) -> Notice:
    """Return the warning that personalising has left out some examples."""
    return Notice(
        "data-doubt",
        f"Personalising left out {len(faulty):,} of {examples:,} examples, the first at index {faulty[0]}.",
        remedy="Look for NaN, an invalid label, or a code beyond its embedding.",
    )
