"""Fit a factor and a shift to a model's outputs at one site, and fold them into the layer that produces the outputs.

A classifier has one factor for all outputs. Its shifts have a normal prior, so a class that the site lacks does not
vanish. A regression's outputs may have different units, so each has its own factor, and its shift has no prior.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import Batch
from fedbucket.networks.pytorch.data.structures import call_model, to_device
from fedbucket.networks.pytorch.local_epochs.target_scale import OutputLayer, find_output_layer
from fedbucket.networks.pytorch.metrics.constant import minimise
from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.metrics.risks import find_scores, with_scores
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

_MAX_OUTPUTS = 2**20  # numbers that are kept in memory
_LOG_FACTOR_SD = 0.5  # of the priors
_SHIFT_SD = 1.0
_TOLERANCE = 0.02  # relative; it allows for half precision


class _Prediction(NamedTuple):
    """A batch's output, without a loss that the model computed itself, and its targets."""

    output: Any
    targets: Any
    rows: int


class _Correction(NamedTuple):
    """The map output × factor + shift. Both have the shape (the layer's outputs,)."""

    factors: Tensor
    shifts: Tensor

    def apply(self, layer: OutputLayer, scores: Tensor) -> Tensor:
        corrected = _by_output(layer, scores) * self.factors[:, None] + self.shifts[:, None]
        return corrected.reshape(scores.shape).to(scores.dtype)


def recalibrate(
    task: Task, module: nn.Module, dataset: Dataset[Any], device: str, is_overdue: Callable[[], bool]
) -> bool:
    """Recalibrate `module` in place, and return whether it has changed. The examples must be in random order."""
    layer = find_output_layer(task, module, dataset, device)
    if layer is None or not isinstance(layer.weight, nn.Parameter) or not layer.weight.requires_grad:
        return False
    predictions = []
    outputs = 0
    for batch, output in run_batches(task, module, dataset, device):
        scores = find_scores(output)
        prediction = _Prediction(with_scores(output, scores), to_device(batch.targets, device), batch.rows)
        if _gives_same_loss(task, prediction, output):
            predictions.append(prediction)
        outputs += scores.numel()
        if outputs > _MAX_OUTPUTS or is_overdue():
            break
    if not predictions:
        return False
    correction = _fit_correction(task, layer, predictions)
    if correction is None:
        return False
    with task.blamed("evaluation"):
        return _fold_into_layer(correction, layer, module, to_device(batch, device))


def _gives_same_loss(task: Task, prediction: _Prediction, output: Any) -> bool:
    """Return whether the loss is finite, and follows from the scores alone."""
    loss = task.loss(output, prediction.targets).item()
    try:
        recomputed = task.loss(prediction.output, prediction.targets).item()
    except TaskError:
        return False
    return math.isfinite(loss) and math.isclose(loss, recomputed, rel_tol=_TOLERANCE)


def _by_output(layer: OutputLayer, scores: Tensor) -> Tensor:
    """Return scores in the shape (rows, the layer's outputs, positions)."""
    width = len(layer.weight)
    if isinstance(layer, nn.Linear):
        return scores.reshape(-1, width, 1)
    return scores.reshape(len(scores), width, -1)


def _average_by_output(layer: OutputLayer, batches: list[Tensor]) -> Tensor:
    by_output = [_by_output(layer, batch).transpose(0, 1).flatten(1) for batch in batches]
    return torch.cat(by_output, dim=1).float().nanmean(dim=1).nan_to_num()


def _has_trained_bias(layer: OutputLayer) -> bool:
    return layer.bias is not None and layer.bias.requires_grad


def _fit_correction(task: Task, layer: OutputLayer, predictions: list[_Prediction]) -> _Correction | None:
    """Return the correction with the lowest penalised loss; None if the outputs are best as they are."""
    rows = sum(prediction.rows for prediction in predictions)
    scores = [find_scores(prediction.output) for prediction in predictions]
    means = _average_by_output(layer, scores)
    is_regression = all(
        LossProbe(task.loss, output, targets).find_amounts() is not None for output, targets, _ in predictions
    )
    shift_units = torch.ones_like(means)
    if is_regression:
        errors = [targets.reshape(own.shape) - own for own, (_, targets, _) in zip(scores, predictions, strict=True)]
        shift_units = _average_by_output(layer, [error.abs() for error in errors])
    sizes = [len(means) if is_regression else 1, len(means)]

    def to_correction(values: Tensor) -> _Correction:
        log_factors, shifts = torch.split(values, sizes)
        factors = log_factors.exp().expand_as(means)
        if not _has_trained_bias(layer):
            return _Correction(factors, torch.zeros_like(means))
        return _Correction(factors, means * (1 - factors) + shift_units * shifts)  # a factor keeps the mean

    def penalised_loss(values: Tensor) -> Tensor:
        loss = _sum_losses(task, layer, predictions, to_correction(values)) / rows
        if not loss.isfinite():
            return torch.tensor(math.inf)
        log_factors, shifts = torch.split(values, sizes)
        penalty = (log_factors / _LOG_FACTOR_SD).square().mean()
        if is_regression:  # its loss has a unit, whereas any other is taken for a log-likelihood
            return loss * (1 + penalty / rows)
        return loss + (penalty + (shifts / _SHIFT_SD).square().sum()) / (2 * rows)

    best = minimise(penalised_loss, means.new_zeros(sum(sizes)))
    return to_correction(best) if best is not None and best.any() else None


def _sum_losses(task: Task, layer: OutputLayer, predictions: list[_Prediction], correction: _Correction) -> Tensor:
    losses = []
    for output, targets, rows in predictions:
        corrected = with_scores(output, correction.apply(layer, find_scores(output)))
        try:
            losses.append(rows * task.loss(corrected, targets).float())
        except TaskError:  # the loss does not accept these outputs
            return torch.tensor(math.inf)
    return torch.stack(losses).sum()


@torch.no_grad()
def _fold_into_layer(correction: _Correction, layer: OutputLayer, module: nn.Module, batch: Batch) -> bool:
    """Change the layer's weights, unless that has another effect, as with tied weights or an in-place activation."""
    with keep_generators():  # a model may draw random numbers in evaluation mode too
        expected = correction.apply(layer, find_scores(call_model(module, batch.inputs)))
    original = {name: value.clone() for name, value in layer.state_dict().items()}
    layer.weight.movedim(0, -1).mul_(correction.factors)
    if layer.bias is not None and _has_trained_bias(layer):
        layer.bias.mul_(correction.factors).add_(correction.shifts)
    actual = find_scores(call_model(module, batch.inputs))
    if (actual - expected).abs().max() <= _TOLERANCE * expected.abs().max():
        return True
    layer.load_state_dict(original)
    return False
