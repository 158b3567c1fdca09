"""Read a model's outputs as predictions of classes or of yes-or-no outcomes, if its loss treats them as such."""

from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.client.privacy.input_statistics import Values
from fedbucket.networks.pytorch.data.classes import align_classes, predicts_next_token
from fedbucket.networks.pytorch.data.collation import Batch
from fedbucket.networks.pytorch.data.structures import call_model, to_device
from fedbucket.networks.pytorch.metrics.risks import find_scores
from fedbucket.networks.pytorch.per_example.example_memory import MemoryMeter, count_bytes, count_usable_bytes
from fedbucket.networks.pytorch.per_example.layer_inputs import to_values
from fedbucket.networks.pytorch.per_example.non_raising import ValueCheck
from fedbucket.networks.pytorch.preparation.sampling import thin_positions
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

Form = Literal["indices", "one-hot", "outcomes", "other"]

_MAX_OUTPUTS = 1000  # more are a vocabulary or an image


class Predictions(NamedTuple):
    """Scores and labels of some rows.

    Attributes:
        scores: shape (rows, classes), or (rows, outcomes) with higher scores for the outcome 1.
        labels: classes of the shape (rows,), or outcomes of the shape (rows, outcomes).
        examples: the number of independent examples behind the rows.
    """

    scores: Values
    labels: Values
    examples: int

    @classmethod
    def of(cls, scores: Values, labels: Values, examples: int) -> "Predictions":
        """Return the predictions, with two classes as one outcome. Their accuracy would depend on a site's rate."""
        if labels.ndim == 1 and scores.shape[1] == 2:
            return cls(np.diff(scores), labels[:, None], examples)
        return cls(scores, labels, examples)

    @property
    def has_classes(self) -> bool:
        """Whether there are three or more classes."""
        return self.labels.ndim == 1


class PredictionReader:
    """Runs a module on batches.

    Attributes:
        form: how the targets relate to the outputs; None before the first batch.
    """

    def __init__(self, task: Task, module: Module, device: str) -> None:
        self._task = task
        self._module = module.to(device).eval()
        self._device = device
        self._usable_bytes = count_usable_bytes(torch.device(device))
        self.form: Form | None = None

    @torch.no_grad()
    def __call__(self, batch: Batch) -> Predictions | None:
        """Return a batch's predictions; None for any other kind of model."""
        # The meter raises MemoryError for a batch that cannot fit, before the system would end the process.
        meter = MemoryMeter(self._module, self._usable_bytes, count_bytes(batch.inputs))
        with meter.measure(), ValueCheck():  # an invalid index would leave a GPU unusable for training
            output = call_model(self._module, to_device(batch.inputs, self._device))
            targets = to_device(batch.targets, self._device)
            if self.form is None:
                is_language_model = predicts_next_token(self._module, batch.inputs)
                self.form = "other" if is_language_model else _find_form(self._task, output, targets)
        if self.form == "other":
            return None
        scores, labels = (thin_positions(part, batch.rows) for part in _to_rows(self.form, output, targets))
        return Predictions.of(to_values(scores), to_values(labels), batch.rows)


def _to_rows(form: Form, output: Any, targets: Tensor) -> tuple[Tensor, Tensor]:
    scores = find_scores(output)
    if form == "one-hot":
        return scores, targets.argmax(dim=1)
    if form == "outcomes":
        width = targets.shape[1] if targets.ndim == 2 else 1
        return scores.reshape(-1, width), targets.reshape(-1, width)
    aligned = align_classes(output, _drop_label_axis(targets))
    assert aligned is not None, "all batches have one form"
    scores, labels = aligned
    return scores.movedim(1, -1).flatten(end_dim=-2), labels.flatten()


def _drop_label_axis(targets: Tensor) -> Tensor:
    return targets[:, 0] if targets.shape[1:] == (1,) else targets


def _find_form(task: Task, output: Any, targets: Any) -> Form:
    """Try the loss on made-up values, because an embedding or a distance can have a classifier's shape."""
    scores = find_scores(output)
    if not isinstance(scores, Tensor) or not isinstance(targets, Tensor) or targets.ndim == 0:
        return "other"
    ones = torch.ones_like(targets)
    if scores.numel() == targets.numel():
        if targets.ndim == 2 and targets.shape[1] > _MAX_OUTPUTS:
            return "other"
        if _rewards(task, output, ones, lambda trial: trial):
            return "outcomes"
        if scores.ndim != 2:
            return "other"
        first_class = (ones.cumsum(dim=-1) == 1).to(targets)
        return "one-hot" if _rewards(task, output, first_class, lambda trial: trial[:, 0]) else "other"
    aligned = align_classes(output, _drop_label_axis(targets))
    if aligned is None or aligned[0].shape[1] > _MAX_OUTPUTS:
        return "other"
    axis = 1 if aligned[0] is scores else -1
    rewards_each = [
        _rewards(task, output, 0 * ones, lambda trial: trial.select(axis, 0)),
        _rewards(task, output, ones, lambda trial: trial.select(axis, 1)),
    ]
    is_mask = targets.ndim > 2  # its loss may ignore the background
    return "indices" if all(rewards_each) or (is_mask and rewards_each[1]) else "other"


def _rewards(task: Task, output: Any, targets: Tensor, select: Callable[[Tensor], Tensor]) -> bool:
    """Return whether raising the selected scores lowers the loss of these targets."""
    try:
        return LossProbe(task.loss, output, targets).rewards(targets, select)
    except TaskError:
        return False


def join_predictions(batches: Sequence[Predictions | None]) -> Predictions | None:
    """Join the batches; None if there are no predictions, or if the targets are amounts."""
    known = [batch for batch in batches if batch is not None]
    if len({batch.scores.shape[1] for batch in known}) != 1:
        return None
    scores = np.concatenate([batch.scores for batch in known])
    labels = np.concatenate([batch.labels for batch in known])
    is_amount = (labels > 0) & (labels != 1)
    if labels.ndim == 2 and is_amount.sum() > (labels == 1).sum():
        return None
    return Predictions(scores, labels, sum(batch.examples for batch in known))
