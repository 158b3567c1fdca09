"""The error by which cross-validation compares fine-tuned models. It is the task's loss, with two exceptions.

The global model has been trained on the validation rows, including their outliers, and fine-tuning forgets those first.
An unbounded loss would therefore reject steps that help on new rows. So cross entropy of three or more classes is
replaced by the Brier score, and squared errors are capped at the 99th percentile of those before fine-tuning.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, functional
from torch.utils.data import Dataset, Subset

from fedbucket.comparisons.baselines.networks.folds import Fold
from fedbucket.networks.pytorch.checks.faulty_examples import NOT_FINITE, require_valid_batch
from fedbucket.networks.pytorch.data.structures import to_device
from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.metrics.risks import find_scores
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import OutOfTime, TaskError

_CAPPED_QUANTILE = 0.99
_USUAL_ALLOWANCE = 0.005
_BRIER_ALLOWANCE = 0.07
_TOLERANCE = 1e-3  # relative

RowErrors = Callable[[Tensor, Tensor], Tensor]


class FoldValidation:
    """Measures a module's current weights on the folds' validation rows. Any measurement may raise OutOfTime.

    Attributes:
        initial_error: the error of the weights before fine-tuning.
        allowance: the relative excess over the lowest error within which longer training is preferred. A fold also
            has fewer rows than the folds' mean, and a classifier's accuracy rises for longer than its error falls.
    """

    def __init__(
        self,
        task: Task,
        module: Module,
        dataset: Dataset[Any],
        folds: Sequence[Fold],
        device: str,
        is_overdue: Callable[[], bool],
    ) -> None:
        self.folds = folds
        self._task = task
        self._module = module
        self._dataset = dataset
        self._device = device
        self._is_overdue = is_overdue

        losses = []
        by_kind: dict[RowErrors, list[Tensor]] = {}
        for output, targets, rows in (batch for fold in folds for batch in self._predict(fold)):
            loss = task.loss(output, targets).item()
            require_valid_batch(task, output, targets, loss)
            losses.append(torch.full((rows,), loss))
            if kind := _recognise_loss(find_scores(output), targets, loss):
                by_kind.setdefault(kind, []).append(kind(find_scores(output), targets))
        self._row_errors = next((kind for kind, batches in by_kind.items() if len(batches) == len(losses)), None)

        errors = torch.cat(by_kind[self._row_errors] if self._row_errors else losses)
        self._is_defined = errors.isfinite()  # Cox's loss may not be, in a batch without an event
        if not self._is_defined.any():
            raise TaskError(f"{task.path}: {NOT_FINITE}")
        self._cap = float(errors.quantile(_CAPPED_QUANTILE)) if self._row_errors is _square_errors else math.inf
        self.allowance = _BRIER_ALLOWANCE if self._row_errors is _score_brier else _USUAL_ALLOWANCE
        self.initial_error = self.average([errors])

    def measure(self, fold: Fold) -> Tensor:
        """Return the error of each of a fold's validation rows, or that of the row's batch."""
        errors = []
        for output, targets, rows in self._predict(fold):
            if self._row_errors is None:
                errors.append(torch.full((rows,), self._task.loss(output, targets).item()))
            else:
                errors.append(self._row_errors(find_scores(output), targets))
        return torch.cat(errors)

    def average(self, errors_by_fold: list[Tensor]) -> float:
        """Return the mean error of all folds; infinity if training has diverged."""
        errors = torch.cat(errors_by_fold).double()
        if not self._is_defined.all():
            errors = errors[self._is_defined]
        return float(errors.clamp(max=self._cap).mean()) if errors.isfinite().all() else math.inf

    def _predict(self, fold: Fold) -> Iterator[tuple[Any, Any, int]]:
        examples = Subset(self._dataset, fold.validation.tolist())
        for batch, output in run_batches(self._task, self._module, examples, self._device):
            if self._is_overdue():
                raise OutOfTime
            yield output, to_device(batch.targets, self._device), batch.rows


def _recognise_loss(scores: Any, targets: Any, loss: float) -> RowErrors | None:
    """Return the rows' errors to use if a batch's loss is plain cross entropy or the mean squared error."""
    if not isinstance(scores, Tensor) or not isinstance(targets, Tensor) or not scores.ndim:
        return None
    if scores.numel() == targets.numel():
        is_squared = math.isclose(loss, _square_errors(scores, targets).mean(), rel_tol=_TOLERANCE)
        return _square_errors if is_squared else None
    has_classes = scores.ndim == 2 and scores.shape[1] > 2 and targets.shape == scores.shape[:1]
    if not has_classes or targets.dtype != torch.int64 or targets.min() < 0 or targets.max() >= scores.shape[1]:
        return None
    is_cross_entropy = math.isclose(loss, functional.cross_entropy(scores, targets), rel_tol=_TOLERANCE)
    return _score_brier if is_cross_entropy else None


def _square_errors(scores: Tensor, targets: Tensor) -> Tensor:
    errors = scores.float() - targets.reshape(scores.shape).float()
    return errors.square().reshape(len(scores), -1).mean(dim=1).cpu()


def _score_brier(scores: Tensor, labels: Tensor) -> Tensor:
    errors = scores.float().softmax(dim=1) - functional.one_hot(labels, scores.shape[1])
    return errors.square().sum(dim=1).cpu()
