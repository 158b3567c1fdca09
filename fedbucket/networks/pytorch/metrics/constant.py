"""Find the best prediction that ignores the inputs, under any loss. A model must beat it to have learned anything.

As in r², a task's or a script's constant is fitted to the examples on which it is then measured. It therefore has
only a few values.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Size, Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.learners.results.scores import CONSTANT_LOSS, Answer
from fedbucket.networks.pytorch.data.classes import IGNORED
from fedbucket.networks.pytorch.data.collation import Batch
from fedbucket.networks.pytorch.data.structures import (
    count_rows,
    list_row_shapes,
    list_tensors,
    map_tensors,
    mark_row_lists,
    to_device,
)
from fedbucket.networks.pytorch.metrics.constant_values import average_values, choose_value_shapes, share_classes
from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.metrics.measures import Constant, align_labels, align_tokens
from fedbucket.networks.pytorch.metrics.omissions import record_omission
from fedbucket.networks.pytorch.metrics.risks import find_scores, with_scores
from fedbucket.networks.pytorch.metrics.scored_batches import load_scored_batches
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

_BATCH_SIZE = 1024
_MIN_SHARE = 1e-9  # keeps the logarithm finite for a class that never occurs
_SAME_VALUE = 1e-3  # the relative difference up to which a constant is called the mean
_MAX_STEPS = 300
_PATIENCE = 12  # steps without progress, after which the constant has converged
_MIN_PROGRESS = 1e-5  # relative to the loss
_FIRST_STEP = 0.05  # relative to a value's size
_GROWTH = 1.2
_SHRINKAGE = 0.5


@restores_loss
def fit_constant(
    task: Task, module: Module, dataset: Dataset[Any], device: str = "cpu", *, keeps_shares: bool = False
) -> Constant | None:
    """Return the constant with the lowest loss; None if there is none, as for a language model.

    With `keeps_shares`, a classifier's constant is each class's share under any loss, so it picks the majority class.
    """
    task = replace(task, device=device)
    batch, output = next(run_batches(task, module, dataset, device))
    output = to_device(output, "cpu")
    if align_tokens(module, batch, output) is not None:  # the tokens' shares in a few texts would fit only those texts
        return None
    output = _without_loss(task, output)
    with task.blamed("data()"):
        targets = [_read_targets(part) for parts in load_scored_batches(task, dataset, _BATCH_SIZE) for part in parts]
    outputs = [output] * len(targets)  # the form of each batch's output
    aligned = align_labels(output, batch.targets)
    if aligned is not None:
        mean_loss = partial(_compute_mean_loss, task, list_row_shapes(output), outputs, targets)
        has_one_label = aligned[0].ndim == 2 and len(list_tensors(output)) == 1
        should_minimise = task.has_own_loss and has_one_label and not keeps_shares
        return _fit_classes(aligned[0], targets, mean_loss if should_minimise else None)

    rows = count_rows(_read_targets(batch))
    if not all(tensor.is_floating_point() and tensor.shape[:1] == (rows,) for tensor in list_tensors(output)):
        return None
    if len({list_row_shapes(part) for part in targets}) > 1:
        outputs, targets = _list_forms(task, module, dataset, device)
    return _fit_values(task, outputs, targets)


def _without_loss(task: Task, output: Any) -> Any:
    if task.has_own_loss and isinstance(output, Mapping) and "loss" in output:
        return with_scores(output, find_scores(output))  # a constant has no loss that the model computed
    return output


def _list_forms(task: Task, module: Module, dataset: Dataset[Any], device: str) -> tuple[list[Any], list[Any]]:
    """Return each batch's output and targets. To save memory, all outputs but the first keep only their shapes."""
    outputs: list[Any] = []
    targets = []
    for batch, device_output in run_batches(task, module, dataset, device):
        output = _without_loss(task, to_device(device_output, "cpu"))
        if outputs:
            output = map_tensors(lambda tensor: tensor.new_zeros(()).expand_as(tensor), output)
        outputs.append(output)
        targets.append(_read_targets(batch))
    return outputs, targets


def _fit_values(task: Task, outputs: Sequence[Any], targets: Sequence[Any]) -> Constant | None:
    """Return the constant of a model that is no classifier, from the form of each batch's output, and its targets."""
    row_shapes = [list_row_shapes(output) for output in outputs]
    if len({tuple(map(len, shapes)) for shapes in row_shapes}) > 1:  # such as one tensor per time step
        return None
    shapes = choose_value_shapes(row_shapes, rows=sum(map(count_rows, targets)))
    starts = _list_starts(shapes, outputs, targets)
    if task.has_own_metrics and not task.has_own_loss:  # its train() may minimise any loss
        values: Tensor | None = _guess_scale(starts, list_tensors(outputs[0]), targets)
    else:
        mean_loss = partial(_compute_mean_loss, task, shapes, outputs, targets)
        values = _find_lowest(mean_loss, starts)
    if values is None:
        return None

    def predict(output: Any, _targets: Any) -> Any:
        form = outputs[0] if all(shapes == own for own in row_shapes) else _without_loss(task, output)
        return _repeat(values, shapes, form, count_rows(output))

    return predict


def is_language_model(task: Task, module: Module, dataset: Dataset[Any], device: str = "cpu") -> bool:
    """Return whether a model predicts tokens, and so has no constant baseline."""
    batch, output = next(run_batches(task, module, dataset, device))
    return align_tokens(module, batch, output) is not None


def _read_targets(batch: Batch) -> Any:
    """Return a batch's targets in a form whose rows can be counted, also if they are a list with an entry per row."""
    if count_rows(batch.targets) == batch.rows:
        return batch.targets
    return mark_row_lists([batch.rows], batch.targets)


def name_constant(output: Any, targets: Any) -> Answer:
    """Return what a constant's `output` is, given the targets to which it was fitted."""
    if align_labels(output, targets) is not None:
        return "majority class"
    *means, values = _list_starts(list_row_shapes(output), [output], [targets])
    if not any(torch.allclose(values, mean, rtol=_SAME_VALUE) for mean in means):
        return "constant"
    return "majority class" if _are_binary([targets]) else "mean"


def _guess_scale(starts: Sequence[Tensor], outputs: Sequence[Tensor], targets: Sequence[Any]) -> Tensor:
    """Return the mean target, as a logit if the outputs cannot be its probabilities; or else the mean output."""
    if len(starts) == 1:
        return starts[0]
    mean, logit, *_ = starts
    are_unbounded = any(((output < 0) | (output > 1)).any() for output in outputs)
    return logit if are_unbounded and _are_binary(targets) else mean


def _are_binary(targets: Sequence[Tensor]) -> bool:
    return all(((batch == 0) | (batch == 1)).all() for batch in targets)


def _fit_classes(
    scores: Tensor, targets: Sequence[Tensor], mean_loss: Callable[[Tensor], Tensor] | None
) -> Constant | None:
    """Return the constant that minimises `mean_loss`, or else each class's share. `scores` have classes on axis 1."""
    classes = scores.shape[1]
    labels = torch.cat([batch[batch != IGNORED].long() for batch in targets])
    if not len(labels) or labels.min() < 0 or labels.max() >= classes:
        return None
    shares, is_pooled = share_classes(labels, classes)
    are_probabilities = (scores >= 0).all() and torch.allclose(scores.sum(dim=1).float(), torch.ones(1), atol=1e-3)
    normalise = partial(torch.softmax if are_probabilities else torch.log_softmax, dim=0)
    logits = shares.clamp(min=_MIN_SHARE).log()
    if mean_loss is not None and not is_pooled:
        best_logits = _find_lowest(lambda trial: mean_loss(normalise(trial)), [logits])
        if best_logits is None:
            return None
        logits = best_logits
    values = normalise(logits)

    def predict(output: Any, batch_targets: Any) -> Any:
        constant = with_scores(output, torch.empty_like(find_scores(output)))
        aligned = align_labels(constant, batch_targets)
        assert aligned is not None, "all batches have the form of the first"
        aligned[0].movedim(1, -1).copy_(values)  # a view of the constant's scores
        return constant

    return predict


def _list_starts(shapes: Sequence[Size], outputs: Sequence[Any], targets: Sequence[Any]) -> list[Tensor]:
    """Return flat values to start from: the mean output and, if it has that size, the mean target on three scales."""
    mean_output = average_values([list_tensors(outputs[0])], shapes)
    shaped_targets = []
    for output, batch in zip(outputs, targets, strict=True):
        row_shapes = list_row_shapes(output)
        sizes = [shape.numel() for shape in row_shapes]
        if not isinstance(batch, Tensor) or batch[0].numel() != sum(sizes):
            return [mean_output]
        parts = torch.split(batch.reshape(len(batch), -1), sizes, dim=1)
        shaped_targets.append([part.reshape(len(batch), *shape) for part, shape in zip(parts, row_shapes, strict=True)])
    mean = average_values(shaped_targets, shapes)
    return [mean, mean.logit(eps=_MIN_SHARE), mean.clamp(min=_MIN_SHARE).log(), mean_output]


def _repeat(values: Tensor, shapes: Sequence[Size], output: Any, rows: int) -> Any:
    """Return the flat `values`, whose parts have these `shapes`, in the form of `output` with so many rows."""
    parts = zip(torch.split(values, [shape.numel() for shape in shapes]), shapes, strict=True)

    def fill(tensor: Tensor) -> Tensor:
        part, shape = next(parts)
        row_shape = [size if own == 1 else own for own, size in zip(shape, tensor.shape[1:], strict=True)]
        return part.to(tensor.dtype).reshape(shape).expand(rows, *row_shape).contiguous()

    return map_tensors(fill, output)


def _compute_mean_loss(
    task: Task, shapes: Sequence[Size], outputs: Sequence[Any], targets: Sequence[Any], values: Tensor
) -> Tensor:
    """Return the mean loss of a constant; raises TaskError if the loss does not accept it."""
    sums = []
    for output, batch in zip(outputs, targets, strict=True):
        rows = count_rows(batch)
        sums.append(task.loss(_repeat(values, shapes, output, rows), batch).sum().cpu() * rows)
    return torch.stack(sums).sum() / sum(map(count_rows, targets))


def _find_lowest(mean_loss: Callable[[Tensor], Tensor], starts: Sequence[Tensor]) -> Tensor | None:
    """Return the values with the lowest loss, from the best start. If there are none, record why, and return None."""
    reason: object = "No constant prediction was found that minimises the loss."

    def try_loss(values: Tensor) -> Tensor:
        nonlocal reason
        try:
            loss = mean_loss(values)
        except TaskError as error:  # a loss may accept only some values
            reason = error
            return torch.tensor(math.inf)
        return loss if loss.isfinite() else torch.tensor(math.inf)

    best_values = minimise(try_loss, min(starts, key=lambda start: try_loss(start).item()))
    if best_values is None:
        record_omission(CONSTANT_LOSS, reason)
    return best_values


@torch.enable_grad()
def minimise(mean_loss: Callable[[Tensor], Tensor], start: Tensor) -> Tensor | None:
    """Return the values with the lowest loss; None if the loss has no minimum.

    This is Rprop (Riedmiller and Braun, 1993), which needs no scale and no smooth loss. Unlike PyTorch's, it steps back
    from values that the loss does not accept.
    """
    best_values = start
    best_loss = math.inf
    values = start
    step_sizes = _FIRST_STEP * (start.abs() + _FIRST_STEP)
    signs = torch.zeros_like(start)
    stale_steps = 0
    for _ in range(_MAX_STEPS):
        trial = values.clone().requires_grad_()
        loss = mean_loss(trial)
        stale_steps += 1
        if loss.item() + _MIN_PROGRESS * abs(loss.item()) < best_loss:
            best_values = values
            best_loss = loss.item()
            stale_steps = 0
        if stale_steps >= _PATIENCE:
            return best_values if math.isfinite(best_loss) else None
        if loss.requires_grad:
            (gradient,) = torch.autograd.grad(loss, trial)
            new_signs = gradient.nan_to_num().sign()
            step_sizes = step_sizes * torch.where(new_signs * signs < 0, _SHRINKAGE, _GROWTH)
            signs = new_signs
        else:
            values = best_values
            step_sizes = step_sizes * _SHRINKAGE
        values = values - step_sizes * signs
    return None
