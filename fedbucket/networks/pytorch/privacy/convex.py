"""Output perturbation for convex models: several steps, with noise only on the result.

One example moves each step of full-batch gradient descent by a bounded amount, and further steps on a convex, smooth
loss do not amplify that change (`protocol.privacy.sensitivity.output_perturbation_sensitivity`). A deep model can
amplify it near a saddle point. So the only supported model is one linear layer under cross entropy, on rows of norm at
most 1.
"""

import math
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, linear

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.networks.pytorch.data.classes import IGNORED
from fedbucket.networks.pytorch.model_weights.snapshots import resume, snapshot
from fedbucket.networks.pytorch.optimizer import LocalOptimizer
from fedbucket.networks.pytorch.per_example.clipped_sum import warn_of_zeroed_examples
from fedbucket.protocol.errors import InvalidTensorFile, UnsupportedModel
from fedbucket.protocol.privacy.sensitivity import ROUNDING_ALLOWANCE, SOFTMAX_LIPSCHITZ

_UNIT_ROUNDOFF = 2.0**-53  # of float64


def require_convex_loss(model: nn.Module, own_loss: bool) -> None:
    """Raise UnsupportedModel unless the loss is known to be convex in the weights.

    Args:
        own_loss: whether the task brings a loss of its own.
    """
    # A Linear layer can have further parameters, for example from `weight_norm`.
    extra_weights = {name for name, _ in model.named_parameters()} - {"weight", "bias"}
    if type(model) is not nn.Linear or extra_weights or own_loss:
        raise UnsupportedModel(
            "several full-batch steps with noise on their result need a convex loss, which is supported only for one "
            'torch.nn.Linear with cross entropy; set local_epochs = 1, or privacy.mechanism = "dp-sgd"'
        )


def full_batch_steps(
    model: nn.Module,
    inputs: Tensor,
    targets: Tensor,
    *,
    learning_rate: float,
    steps: int,
    declared: int,
    checkpointer: Checkpointer = NO_CHECKPOINTS,
) -> dict[str, NDArray[np.float64]]:
    """Return the change of the trained weights after `steps` full-batch steps. The caller must still add noise.

    Inputs with an L2 norm above 1 are scaled to norm 1, and inputs that are not finite are replaced by zeros. A step
    divides the summed cross entropy by `declared`. A mean would divide by the number of labelled rows, so one row could
    rescale all the others. The steps use float64, because float32 rounding can exceed one example's effect. `model` is
    not changed.

    Args:
        model: a model that passes `require_convex_loss`.
        inputs: shape (n, d), with n at most `declared`.
        targets: the rows' classes, shape (n,).
        declared: the site's public, declared number of examples.
        checkpointer: the checkpoints. Resumed training gives the same bytes as uninterrupted training.

    Raises:
        UnsupportedModel: other shapes, or targets that are not classes, whose gradients would be unbounded.
        InvalidTensorFile: the weights are so large that float64 rounding could reveal a row. A hostile parent would
            choose such weights.
        TrainingPaused, RoundClosed: from `checkpointer`.
    """
    if inputs.ndim != 2 or targets.ndim != 1 or targets.is_floating_point():
        raise UnsupportedModel(
            "several full-batch steps with noise on their result need one row of numbers and one class per example, "
            f"got {inputs.ndim - 1} and {targets.ndim - 1} dimensions per example, targets in {targets.dtype}"
        )

    is_finite = inputs.isfinite().all(dim=1, keepdim=True)
    rows = torch.where(is_finite, inputs, 0.0).double()
    rows /= rows.norm(dim=1, keepdim=True).clamp(min=1.0)

    parameters = dict(model.named_parameters())
    initial = {name: parameter.detach().double() for name, parameter in parameters.items()}
    targets = _ignore_unknown_labels(targets, classes=len(initial["weight"]))
    max_norm = _max_initial_norm(initial["weight"].shape, learning_rate, steps, declared)
    squared_norms = [float(tensor.square().sum()) for tensor in initial.values()]
    norm = math.sqrt(sum(squared_norms))
    if not norm <= max_norm:  # also true for NaN
        raise InvalidTensorFile(
            f"the global model's weights have the norm {norm:.3g}: above {max_norm:.3g}, float64 rounding can exceed "
            f"the effect of one of {declared} examples; nothing was learned"
        )

    weights = {name: initial[name].clone().requires_grad_(parameters[name].requires_grad) for name in initial}
    optimizer = LocalOptimizer(weights.values(), "sgd", learning_rate)
    progress = resume(checkpointer, weights, optimizer)  # restores the weights in place; empty without a checkpoint
    for step in range(progress.get("steps", 0), steps):
        optimizer.zero_grad()
        logits = linear(rows, weights["weight"], weights.get("bias"))
        loss = cross_entropy(logits, targets, reduction="sum")
        (loss / declared).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        checkpointer.step_done(partial(snapshot, weights, optimizer, {"steps": step + 1}))

    changes = {}
    for name, tensor in weights.items():
        if tensor.requires_grad:
            change = tensor.detach() - initial[name]
            changes[name] = change.cpu().numpy()
    return changes


def _ignore_unknown_labels(targets: Tensor, classes: int) -> Tensor:
    """Let a label beyond the classes count as 0. An error would reveal its example."""
    labels = targets.long()
    is_unknown = ((labels < 0) | (labels >= classes)) & (labels != IGNORED)
    warn_of_zeroed_examples(int(is_unknown.sum()), len(labels))
    return labels.masked_fill(is_unknown, IGNORED)


def _max_initial_norm(shape: tuple[int, ...], learning_rate: float, steps: int, declared: int) -> float:
    """Return the largest L2 norm of the initial weights at which rounding stays negligible.

    Rounding may then add at most the share `ROUNDING_ALLOWANCE` to a row's effect.

    Take weights of norm R for k classes and d inputs, n gradients of norm at most L, and the unit roundoff u = 2⁻⁵³.
    A step has three rounding errors (Higham, "Accuracy and Stability of Numerical Algorithms", 2002, chapter 3):

    - The error of the updated weights is at most uR.
    - The error of a row's outputs is less than 2(d + 8)uR, and the error of its gradient is at most twice that.
    - The error of the mean of the n gradients is at most (n + k + 8)uL.

    Two neighbouring data sets may err in opposite directions, and each term is doubled to cover second-order terms.

    A step multiplies the gradients by the learning rate η, and one row's effect on it is at most ηL/n. So R must meet

        4u·(R + 4η(d + 8)R + η(n + k + 8)L) ≤ ROUNDING_ALLOWANCE·ηL/n

    in every step. The result is the largest such R, minus the distance that training can move the weights.
    """
    classes, input_count = shape  # k and d; n is `declared`, and L is SOFTMAX_LIPSCHITZ
    # All errors are per step and in units of u. The divisor 4 is 2 for the two data sets, times 2 for the second order.
    allowed_error = ROUNDING_ALLOWANCE * learning_rate * SOFTMAX_LIPSCHITZ / declared / (4 * _UNIT_ROUNDOFF)
    summation_error = learning_rate * SOFTMAX_LIPSCHITZ * (declared + classes + 8)
    error_per_norm = 1 + 4 * learning_rate * (input_count + 8)  # the first two errors, divided by R
    max_movement = steps * learning_rate * SOFTMAX_LIPSCHITZ  # how much R can grow during training
    return (allowed_error - summation_error) / error_per_norm - max_movement
