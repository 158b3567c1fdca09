"""Preflight checks that detect tasks which would spend their privacy budget without learning as intended.

The checks use synthetic rows and the task's own initial weights, so neither private data nor the coordinator can affect
the outcome. A check that cannot run on synthetic rows passes.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.networks.pytorch.data.collation import Batch
from fedbucket.networks.pytorch.data.structures import call_model, count_rows, list_tensors, map_tensors, select_rows
from fedbucket.networks.pytorch.metrics.risks import find_scores, with_scores
from fedbucket.networks.pytorch.model_weights.frozen_weights import watch_frozen
from fedbucket.networks.pytorch.per_example.micro_batch import is_large_output
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError, UnsupportedModel

TRIAL_ROWS = 8  # the size of a synthetic batch
_MAX_CLASSES = 64  # the most classes whose weights are compared
_FEW_ROWS = 2  # for a model with large outputs, such as a language model
_NEGLIGIBLE_SHARE = 1e-4  # below this share of a batch's gradient, a row's gradient is rounding error
_UNEVEN_WEIGHT_RATIO = 1.2  # rows weigh unequally above this ratio of the largest to the smallest weight
_SHARE_OF_ONES = 0.6  # the probability of a 1 in a synthetic row of zeros and ones

COMPARES_ROWS = (
    "the loss has no gradient for a single row, and this study applies it to one row at a time. Losses that compare "
    "rows (Cox's partial likelihood, contrastive and ranking losses) need batches: train without noise, with "
    "epsilon=None and local_epochs=1. For privacy, use a loss that is a sum over rows, such as a discrete-time "
    'hazard, or privacy.unit = "client"'
)
_BATCH_OF_ONE = (
    "the loss has no gradient for a single row, and this study has batch_size = 1, so it would learn nothing. For a "
    "loss that compares rows, such as Cox's, create the study with a larger batch_size"
)
_CLASS_WEIGHTS = (
    'the class weights of loss() cancel under unit "example", where every batch is one row, and clipping would flatten '
    "them anyway. Shift the outputs by public class frequencies instead (logit adjustment): "
    "cross_entropy(output + torch.tensor([0.95, 0.05]).log(), target)"
)


def check_training_step(task: Task, module: Module) -> Iterator[str]:
    """Yield a note if the model has a Lightning training_step() that fedbucket would ignore.

    Raises:
        TaskError: the task has no loss() either, so the default loss would silently replace the step's loss.
    """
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
    """Try the model and its loss on a synthetic batch.

    Args:
        module: the model with the task's own initial weights, in training mode. It may be changed.
        like: one row; only its shapes and dtypes are used.
        per_example: whether gradients will be clipped per example.

    Raises:
        TaskError: a forward pass changes frozen weights.
        UnsupportedModel: the loss compares rows or has class weights. Neither works if every batch is a single row.
    """
    generator = torch.Generator().manual_seed(0)
    inputs, output = _run_synthetic_batch(task, module, like, generator)
    if not per_example or not _has_custom_loss(task, output):
        return
    if _compares_rows(task, module, inputs, output, like, generator):
        raise UnsupportedModel(f"{task.path}: {COMPARES_ROWS}; nothing was charged")
    if _loses_class_weights(task, output, like.targets, generator):
        raise UnsupportedModel(f"{task.path}: {_CLASS_WEIGHTS}; nothing was charged")


def check_batches_of_one(task: Task, module: Module, like: Batch) -> None:
    """Raise UnsupportedModel if the loss compares rows, which local epochs on single rows cannot do."""
    generator = torch.Generator().manual_seed(0)
    inputs, output = _run_synthetic_batch(task, module, like, generator)
    if _has_custom_loss(task, output) and _compares_rows(task, module, inputs, output, like, generator):
        raise UnsupportedModel(f"{task.path}: {_BATCH_OF_ONE}")


def _run_synthetic_batch(task: Task, module: Module, like: Batch, generator: torch.Generator) -> tuple[Any, Any]:
    """Return synthetic inputs, and the model's output, which is None if the model refuses them."""
    inputs = map_tensors(lambda tensor: _draw(tensor, generator, binary=False), like.inputs)
    output = None
    with watch_frozen(task, module):
        with suppress(Exception), torch.no_grad():  # a model need not accept made-up values
            if is_large_output(call_model(module, select_rows(inputs, torch.arange(1)))):
                inputs = select_rows(inputs, torch.arange(_FEW_ROWS))
        with suppress(Exception):
            output = call_model(module, inputs)
    return inputs, output


def _has_custom_loss(task: Task, output: Any) -> bool:
    if output is None:
        return False
    return task.has_own_loss or isinstance(output, dict)  # a dict may hold the model's own loss


def _compares_rows(
    task: Task, module: Module, inputs: Any, output: Any, like: Batch, generator: torch.Generator
) -> bool:
    for binary in (True, False):  # a float target may be a label of 0 or 1, or a continuous value
        targets = map_tensors(partial(_draw, generator=generator, binary=binary), like.targets)
        if _loses_gradient(task, module, inputs, output, targets):
            return True
    return False


def _draw(like: Tensor, generator: torch.Generator, binary: bool) -> Tensor:
    """Draw `TRIAL_ROWS` random rows with the shape and dtype of `like`.

    The values are 0 or 1, which suit nearly every index and label. Unless `binary` is set, floats are uniform instead.
    """
    values = torch.rand((TRIAL_ROWS, *like.shape[1:]), generator=generator)
    if binary or not like.is_floating_point():
        values = values < _SHARE_OF_ONES
    return values.to(like)


def _loses_gradient(task: Task, module: Module, inputs: Any, output: Any, targets: Any) -> bool:
    """Detect a loss that has a gradient for a batch, but none for any single row, as when it compares rows.

    The gradient with respect to each output is checked first, and then the gradient with respect to the weights.
    """
    rows = _FEW_ROWS if count_rows(inputs) == _FEW_ROWS else TRIAL_ROWS
    try:
        if rows == _FEW_ROWS:
            targets = select_rows(targets, torch.arange(rows))
        if _loses_output_gradient(task, output, targets, rows):
            return True
        return _loses_weight_gradient(task, module, inputs, targets, rows)
    except Exception:  # noqa: BLE001 - a task need not accept made-up values
        return False


def _loses_output_gradient(task: Task, output: Any, targets: Any, rows: int) -> bool:
    """Return whether some output has a gradient in the batch, but a negligible one row by row."""
    has_output_per_row = all(tensor.ndim > 0 and len(tensor) == rows for tensor in list_tensors(output))
    if not has_output_per_row:
        return False
    batch_gradients, row_gradients = _output_gradients(task, output, targets)
    return any(map(_vanishes, batch_gradients, row_gradients, strict=False))


def _loses_weight_gradient(task: Task, module: Module, inputs: Any, targets: Any, row_count: int) -> bool:
    """Return whether the weights have a gradient for the batch, but a negligible one for every single row."""
    weights = [tensor for tensor in module.parameters() if tensor.requires_grad]

    def gradient_norm(rows: Tensor) -> Tensor:
        loss = task.loss(call_model(module, select_rows(inputs, rows)), select_rows(targets, rows))
        squared_norms = [gradient.square().sum() for gradient in _differentiate(loss, weights)]
        return torch.stack(squared_norms).sum().sqrt()

    rows = torch.arange(row_count)
    batch_gradient_norm = gradient_norm(rows)
    has_batch_gradient = batch_gradient_norm > 0
    if not has_batch_gradient:
        return False
    threshold = _NEGLIGIBLE_SHARE * batch_gradient_norm
    single_row_norms = (gradient_norm(row) for row in rows.split(1))  # type: ignore[no-untyped-call, unused-ignore]
    return not any(norm > threshold for norm in single_row_norms)


def _loses_class_weights(task: Task, whole_output: Any, like: Any, generator: torch.Generator) -> bool:
    """Detect class weights in the loss that cancel when every batch is a single row.

    A weighted mean Σ w_i·ℓ_i / Σ w_i is just ℓ_i for a single row. Its signature is that a row's gradient in a batch
    equals its single-row gradient times the factor w_i / Σ w_i, which depends only on the row's class. `like` gives the
    shape and dtype of the targets.
    """
    output = find_scores(whole_output)
    if not isinstance(output, Tensor) or not isinstance(like, Tensor):
        return False
    has_one_label_per_row = like[0].numel() == 1 and output.ndim <= 2
    if not has_one_label_per_row:
        return False

    if like.is_floating_point():
        classes = 2  # float targets are taken for binary labels
    else:
        outputs_per_row = output[0].numel()
        model_classes = max(2, outputs_per_row)  # a binary classifier may have a single output
        classes = min(model_classes, _MAX_CLASSES)
    each_class_twice = torch.arange(classes).repeat(2)
    labels = each_class_twice.reshape(-1, *like.shape[1:]).to(like)
    uniforms = torch.rand((len(labels), *output.shape[1:]), generator=generator)
    scores = (0.25 + uniforms / 2).to(output)  # from 0.25 to 0.75, so valid both as logits and as probabilities
    try:
        batch_gradients, row_gradients = _output_gradients(task, with_scores(whole_output, scores), labels)
    except Exception:  # noqa: BLE001 - a task need not accept made-up values
        return False
    batch_gradient = batch_gradients[0].reshape(len(labels), -1)  # `scores` is the only output
    row_gradient = row_gradients[0].reshape(len(labels), -1)

    row_factors = batch_gradient.norm(dim=1) / row_gradient.norm(dim=1)  # w_i / Σ w_i, if the loss is a weighted mean
    is_proportional = torch.allclose(batch_gradient, row_gradient * row_factors[:, None], rtol=1e-3, atol=1e-6)
    is_reweighted = row_factors.isfinite().all() and is_proportional
    if not is_reweighted:
        return False
    first_factors, second_factors = row_factors.reshape(2, classes)  # each class occurs twice, with different outputs
    depends_only_on_class = torch.allclose(first_factors, second_factors, rtol=1e-3)
    are_uneven = bool(row_factors.max() > _UNEVEN_WEIGHT_RATIO * row_factors.min())
    return depends_only_on_class and are_uneven


def _output_gradients(task: Task, output: Any, targets: Any) -> tuple[list[Tensor], list[Tensor]]:
    """Return the loss's gradient with respect to each floating output, twice: for the batch, and row by row."""

    def make_leaf(tensor: Tensor) -> Tensor:
        is_differentiable = tensor.is_floating_point()
        return tensor.detach().requires_grad_(is_differentiable)

    leaves = map_tensors(make_leaf, output)
    floating = [tensor for tensor in list_tensors(leaves) if tensor.requires_grad]

    def differentiate_rows(rows: Tensor) -> list[Tensor]:
        loss = task.loss(select_rows(leaves, rows), select_rows(targets, rows))
        return _differentiate(loss, floating)

    all_rows = torch.arange(len(floating[0]))
    gradients_by_row = [differentiate_rows(row.reshape(1)) for row in all_rows]
    batch_gradients = differentiate_rows(all_rows)
    # A single row's loss has a zero gradient in all other rows, so adding the gradients assembles them into one tensor.
    row_gradients = []
    for gradients in zip(*gradients_by_row, strict=True):
        # Private training counts a gradient that is not finite as 0, so do the same here.
        finite_gradients = torch.stack(gradients).nan_to_num(nan=0, posinf=0, neginf=0)
        row_gradients.append(finite_gradients.sum(dim=0))
    return batch_gradients, row_gradients


def _differentiate(loss: Tensor, leaves: Sequence[Tensor]) -> list[Tensor]:
    if not loss.requires_grad:
        return [torch.zeros_like(tensor) for tensor in leaves]
    return list(torch.autograd.grad(loss.sum(), leaves, materialize_grads=True))


def _vanishes(batch_gradients: Tensor, row_gradients: Tensor) -> bool:
    """Return whether the gradients of single rows are negligible compared with the gradients of the batch."""
    return bool(row_gradients.norm() < _NEGLIGIBLE_SHARE * batch_gradients.norm())
