"""Preflight checks on synthetic rows and the task's own initial weights. No row and no parent can decide them.

They find tasks that would spend their budget on nothing. A check that cannot run on synthetic rows passes.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.learners.neural.data.collation import Batch
from fedbucket.learners.neural.data.structures import call_model, list_tensors, map_tensors, select_rows
from fedbucket.learners.neural.frozen_weights import watch_frozen
from fedbucket.learners.neural.task import Task
from fedbucket.protocol.errors import TaskError, UnsupportedModel

_ROWS = 8
_MOST_CLASSES = 64  # whose weights are compared
_NEGLIGIBLE = 1e-4  # of the gradient in a batch; what is left of a loss that cancels itself is rounding
_UNEVEN = 1.2  # ratio of the largest to the least weight that rows have in a batch

COMPARES_ROWS = (
    'the loss has no gradient for a single row, so unit "example" would train on noise alone. Losses that compare rows '
    "(Cox's partial likelihood, contrastive and ranking losses) cannot be clipped per example: use a loss that is a "
    'sum over rows, such as a discrete-time hazard, or privacy.unit = "client"'
)
_CLASS_WEIGHTS = (
    'the class weights of loss() cancel under unit "example", where every batch is one row, and clipping would flatten '
    "them anyway. Shift the outputs by public class frequencies instead (logit adjustment): "
    "cross_entropy(output + torch.tensor([0.95, 0.05]).log(), target)"
)


def check_training_step(task: Task, module: Module) -> Iterator[str]:
    """Raise TaskError if a Lightning training_step() would be ignored; yield a note if the task has its own loss."""
    if task.trains_itself or not callable(getattr(module, "training_step", None)):
        return
    ignored = f"{task.path}: model() has a training_step(), which fedbucket never calls"
    if not task.has_own_loss:
        raise TaskError(
            f"{ignored}: it would train forward() with cross entropy. Put the step's loss into loss(output, target), "
            "or add a train(model, source, round_) that runs your Trainer"
        )
    yield f"{ignored}: it trains forward() with loss() and the optimizer of [train]"


def check_synthetic_rows(task: Task, module: Module, like: Batch, per_example: bool) -> None:
    """Raise TaskError if training changes frozen weights, or UnsupportedModel if per-example gradients lose the loss.

    Args:
        module: with the task's own initial weights, in training mode. It may be changed.
        like: one row; only its shapes and dtypes are used.
        per_example: whether gradients will be clipped per example.
    """
    generator = torch.Generator().manual_seed(0)
    inputs = map_tensors(lambda tensor: _draw(tensor, generator, binary=False), like.inputs)
    output = None
    with watch_frozen(task, module), suppress(Exception):  # a model need not accept made-up values
        output = call_model(module, inputs)
    if output is None or not per_example or not (task.has_own_loss or isinstance(output, dict)):
        return
    for binary in (True, False):
        targets = map_tensors(lambda tensor, binary=binary: _draw(tensor, generator, binary), like.targets)
        if _loses_gradient(task, module, inputs, output, targets):
            raise UnsupportedModel(f"{task.path}: {COMPARES_ROWS}; nothing was charged")
    if _loses_class_weights(task, output, like.targets, generator):
        raise UnsupportedModel(f"{task.path}: {_CLASS_WEIGHTS}; nothing was charged")


def _draw(like: Tensor, generator: torch.Generator, binary: bool) -> Tensor:
    """Return rows of 0 and 1, which suit nearly every index and label, or, for floats, of values between them."""
    values = torch.rand((_ROWS, *like.shape[1:]), generator=generator)
    return (values if like.is_floating_point() and not binary else values < 0.6).to(like)


def _loses_gradient(task: Task, module: Module, inputs: Any, output: Any, targets: Any) -> bool:
    """Return whether an output, or the whole model, has a gradient in a batch and none in any single row."""
    try:
        if all(each.shape[:1] == (_ROWS,) for each in list_tensors(output)):
            together, alone = _output_gradients(task, output, targets)
            if any(map(_vanishes, together, alone)):
                return True
        weights = [each for each in module.parameters() if each.requires_grad]

        def norm(rows: Tensor) -> Tensor:
            loss = task.loss(call_model(module, select_rows(inputs, rows)), select_rows(targets, rows))
            return torch.stack([each.square().sum() for each in _differentiate(loss, weights)]).sum().sqrt()

        rows = torch.arange(_ROWS)
        in_batch = norm(rows)
        return bool(in_batch > 0) and not any(norm(row[None]) > _NEGLIGIBLE * in_batch for row in rows)
    except Exception:  # noqa: BLE001 - a task need not accept made-up values
        return False


def _loses_class_weights(task: Task, output: Any, like: Any, generator: torch.Generator) -> bool:
    """Return whether rows with one label each weigh unequally in a batch, relative to their gradients alone."""
    if not isinstance(output, Tensor) or not isinstance(like, Tensor) or like[0].numel() != 1 or output.ndim > 2:
        return False
    if like.is_floating_point():
        classes = 2
    else:
        classes = max(2, min(_MOST_CLASSES, output[0].numel()))
    labels = (torch.arange(2 * classes) % classes).reshape(-1, *like.shape[1:]).to(like)
    scores = (0.25 + torch.rand((len(labels), *output.shape[1:]), generator=generator) / 2).to(output)
    try:
        together, alone = (each[0].reshape(len(labels), -1) for each in _output_gradients(task, scores, labels))
    except Exception:  # noqa: BLE001 - as above
        return False
    weights = together.norm(dim=1) / alone.norm(dim=1)
    if not weights.isfinite().all() or not torch.allclose(together, alone * weights[:, None], rtol=1e-3, atol=1e-6):
        return False
    by_class = weights.reshape(2, classes)  # each class twice, with different outputs
    return torch.allclose(by_class[0], by_class[1], rtol=1e-3) and bool(weights.max() > _UNEVEN * weights.min())


def _output_gradients(task: Task, output: Any, targets: Any) -> tuple[list[Tensor], list[Tensor]]:
    """Return the loss's gradients in each floating output: within the batch, and with every row alone."""
    leaves = map_tensors(lambda each: each.detach().requires_grad_(each.is_floating_point()), output)
    floating = [each for each in list_tensors(leaves) if each.requires_grad]
    rows = torch.arange(len(floating[0]))
    alone = [_differentiate(task.loss(*select_rows((leaves, targets), row[None])), floating) for row in rows]
    together = _differentiate(task.loss(*select_rows((leaves, targets), rows)), floating)
    return together, [torch.stack(each).nan_to_num(0, 0, 0).sum(dim=0) for each in zip(*alone, strict=True)]


def _differentiate(loss: Tensor, leaves: Sequence[Tensor]) -> list[Tensor]:
    if not loss.requires_grad:
        return [torch.zeros_like(each) for each in leaves]
    return list(torch.autograd.grad(loss.sum(), leaves, materialize_grads=True))


def _vanishes(together: Tensor, alone: Tensor) -> bool:
    return bool(alone.norm() < _NEGLIGIBLE * together.norm())
