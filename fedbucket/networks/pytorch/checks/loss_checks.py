"""Preflight checks of a loss that is clipped per example. They use a synthetic row and the task's initial weights.

A check that cannot run on the synthetic row passes.
"""

import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module, Parameter, functional
from torch.overrides import TorchFunctionMode

from fedbucket.networks.pytorch.data.classes import align_classes
from fedbucket.networks.pytorch.data.structures import call_model, list_tensors, map_tensors
from fedbucket.networks.pytorch.metrics.risks import find_scores, with_scores
from fedbucket.networks.pytorch.model_weights.autograd_graph import list_graph_nodes
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.self_tuning import (
    FIXED_CLIPPING_BIAS,
    TURN_ON_TUNING,
    has_fixed_tuning,
    should_self_tune,
)

_SEED_KEY = b"loss checks"
_MAX_CLASSES = 64  # the most classes whose weights are compared
_WRONG_SCORES = (8.0, 12.0)  # logits at which a classifier's gradient has reached its largest norm
_UNEVEN_WEIGHT_RATIO = 1.2
_WEIGHT_FACTOR = 0.5  # multiplies a suspected weight; a share or a probability stays valid
_SHAPE_ERROR = re.compile(
    r"[Tt]arget size|batch_size|size mismatch|must match the size|Dimension out of range|too many indices|1D target"
)

_ONE_CLASS = (
    "the model has one output, and cross entropy, the default loss, is always 0 for one class. Nothing would be "
    "learned. Give a loss, such as torch.nn.BCEWithLogitsLoss() for a yes-or-no outcome, or torch.nn.MSELoss() for "
    "a number"
)
_OUTSIDE_PARAMETERS = (
    "the loss uses parameters that will not be trained through it: its own, or those of your module, of which "
    "fedbucket trains a copy. Use them in the model's forward(), and return what the loss needs. To penalise large "
    'weights, let the coordinator decay them: set weight_decay in [strategy], with name = "fedadam"'
)
_BOUND_ELSEWHERE = (
    "fedbucket trains a copy of the model, but the copy's forward() computes with the weights of another module, such "
    "as the original. Nothing would be learned. Let forward() reach its layers through `self`, or pass a function that "
    "builds the model"
)
_CLIPPED_WEIGHTS = (
    "the loss gives some examples more weight than others, as pos_weight does. Clipping shortens the largest "
    "gradients, so it undoes these weights in part or in full. Train without them, and choose a threshold afterwards"
)
_SINGLE_EXAMPLE = (
    "Under privacy per example, each batch has one example, so its first axis has the length 1. Give the output and "
    "the target the shapes that the loss expects. Cross entropy takes class indices of shape (examples,). A loss on "
    "one output needs both in the same shape, and squeeze(-1) turns (examples, 1) into (examples,). A plain squeeze() "
    "would remove the first axis too"
)


def check_loss(task: Task, general: GeneralPath, row: Row, settings: FederationSettings) -> list[str]:
    """Return notes on the loss, given a synthetic row; raises UnsupportedModel if it can have no gradient."""
    calls = _LossCalls(general.model)
    has_one_output = False  # a contrastive loss has one class on one row too, and another check explains that
    is_bound_elsewhere = False

    def try_loss(inputs: Any, targets: Any) -> list[str]:
        nonlocal has_one_output, is_bound_elsewhere
        output = call_model(general.model, inputs)
        is_bound_elsewhere = _uses_only_outside_parameters(general.model, output)
        has_one_output = any(1 in tensor.shape[1:] or tensor.numel() == 1 for tensor in list_tensors(output))
        with calls:
            loss = general.loss(output, targets)
        notes = []
        if calls.uses_outside_parameters(loss):
            notes.append(_OUTSIDE_PARAMETERS)
        if settings.uses_dp and _weights_examples(general.loss, output, targets):
            notes.append(_CLIPPED_WEIGHTS)
        if has_fixed_tuning(settings) and should_self_tune(settings.rounds, classes=_count_classes(output, targets)):
            notes.append(f"this study does not tune itself. {FIXED_CLIPPING_BIAS} {TURN_ON_TUNING}")
        return notes

    with torch.enable_grad(), warnings.catch_warnings(action="ignore"), keep_generators():
        notes = general.run(try_loss, row, _SEED_KEY)
    if is_bound_elsewhere:
        raise UnsupportedModel(f"{task.path}: {_BOUND_ELSEWHERE}; nothing was charged")
    may_compare_rows = task.has_batch_loss and task.has_own_loss  # its classes may be the rows of a batch
    if calls.has_one_class and has_one_output and not may_compare_rows:
        raise UnsupportedModel(f"{task.path}: {_ONE_CLASS}; nothing was charged")
    return notes or []


def _uses_only_outside_parameters(module: Module, output: Any) -> bool:
    """Return whether an output derives from trainable parameters, but from none of the module's."""
    leaves = (getattr(node, "variable", None) for node in list_graph_nodes(list_tensors(output)))
    parameters = {leaf for leaf in leaves if isinstance(leaf, Parameter)}
    return bool(parameters) and parameters.isdisjoint(module.parameters())


@contextmanager
def explaining_shapes() -> Iterator[None]:
    """Add to a task's error about shapes that a batch has one example."""
    try:
        yield
    except TaskError as error:
        if isinstance(error, UnsupportedModel) or not _SHAPE_ERROR.search(str(error)):
            raise
        raise TaskError(f"{error}\n{_SINGLE_EXAMPLE}") from error.__cause__


class _LossCalls(TorchFunctionMode):
    """Watches the torch functions that a loss calls.

    Attributes:
        has_one_class: whether each cross entropy that the loss took was over a single class.
    """

    def __init__(self, module: Module) -> None:
        super().__init__()
        self._own_parameters = {id(parameter) for parameter in module.parameters()}
        self._outside_parameters: list[Tensor] = []
        self._class_counts: set[int] = set()

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tensors = list_tensors((args, kwargs or {}))
        for tensor in tensors:
            if isinstance(tensor, Parameter) and tensor.requires_grad and id(tensor) not in self._own_parameters:
                self._outside_parameters.append(tensor)
        if function is functional.cross_entropy:
            scores = tensors[0]
            self._class_counts.add(scores.shape[1] if scores.ndim > 1 else scores.numel())
        return function(*args, **(kwargs or {}))

    @property
    def has_one_class(self) -> bool:
        return self._class_counts == {1}

    def uses_outside_parameters(self, loss: Tensor) -> bool:
        """Return whether `loss` has a gradient in a parameter that is not the module's."""
        if not self._outside_parameters or not loss.requires_grad:
            return False
        gradients = torch.autograd.grad(loss, self._outside_parameters, allow_unused=True, retain_graph=True)
        return any(gradient is not None for gradient in gradients)


def _count_classes(output: Any, targets: Any) -> int | None:
    aligned = align_classes(output, targets)
    if aligned is None:
        return None
    scores, _ = aligned
    return scores.shape[1]


def _weights_examples(loss: Callable[[Any, Any], Tensor], output: Any, targets: Any) -> bool:
    """Return whether the loss multiplies an example by a weight of its class, or by a weight among its targets."""
    try:
        if not isinstance(targets, Tensor):
            return _has_weight_among_targets(loss, output, targets)
        if not isinstance(find_scores(output), Tensor) or targets.numel() != 1:
            return False
        near, far = [_measure_wrong_gradients(loss, output, targets, score) for score in _WRONG_SCORES]
    except Exception:  # noqa: BLE001 - a task need not accept made-up values
        return False
    # A confidently wrong prediction has the same gradient norm in every class, unless the classes have weights. The
    # gradient of a regression's loss keeps growing instead.
    has_largest_norm = torch.allclose(near, far, rtol=0.05)
    weights = far[far > 0]  # an ignored label has no gradient
    return has_largest_norm and len(weights) > 1 and bool(weights.max() > _UNEVEN_WEIGHT_RATIO * weights.min())


def _measure_wrong_gradients(loss: Callable[[Any, Any], Tensor], output: Any, target: Tensor, score: float) -> Tensor:
    """Return for each class the norm of the loss's gradient in an output that gives another class this `score`."""
    like = find_scores(output)
    outputs = like.numel()
    norms = []
    for label in range(min(max(2, outputs), _MAX_CLASSES)):
        scores = like.new_zeros(outputs)
        if outputs == 1:
            scores[0] = score if label == 0 else -score
        else:
            scores[label - 1] = score
        scores.requires_grad_()
        wrong_output = with_scores(output, scores.view(like.shape))
        (gradient,) = torch.autograd.grad(loss(wrong_output, torch.full_like(target, label)), scores)
        norms.append(gradient.norm().item())
    return torch.tensor(norms)


def _has_weight_among_targets(loss: Callable[[Any, Any], Tensor], output: Any, targets: Any) -> bool:
    """Return whether the loss is proportional to one number among the example's targets."""
    original_loss = loss(output, targets).detach()
    for candidate in list_tensors(targets):
        if candidate.is_floating_point() and candidate.numel() == 1 and original_loss != 0:
            scaled_loss = loss(output, _scale_one(targets, candidate)).detach()
            if torch.isclose(scaled_loss, _WEIGHT_FACTOR * original_loss, rtol=1e-4, atol=0):
                return True
    return False


def _scale_one(targets: Any, chosen: Tensor) -> Any:
    return map_tensors(lambda tensor: _WEIGHT_FACTOR * tensor if tensor is chosen else tensor, targets)
