"""Several steps with noise only on the result: where the model is known to be convex, and nowhere else.

One example moves each step of full-batch gradient descent by a bounded amount, and further steps on a convex, smooth
loss do not amplify it (`exchange.sensitivity.output_perturbation_sensitivity`). Near a saddle of a deep model they do.
One linear layer under cross entropy, on rows no longer than 1, is the one model known to be convex here.
"""

import math
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, linear

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.learners.neural.optimizer import LocalOptimizer
from fedbucket.learners.neural.snapshots import resume, snapshot
from fedbucket.protocol.errors import InvalidTensorFile, UnsupportedModel
from fedbucket.protocol.privacy.sensitivity import ROUNDED, SOFTMAX_LIPSCHITZ


def refuse_unknown_convexity(model: nn.Module, own_loss: bool) -> None:
    """Raise UnsupportedModel unless the loss is known to be convex in the weights.

    Args:
        own_loss: whether the task brings a loss of its own.
    """
    own_weights = {name for name, _ in model.named_parameters()} - {"weight", "bias"}  # of weight_norm, for one
    if type(model) is not nn.Linear or own_weights or own_loss:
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
    saves: Checkpointer = NO_CHECKPOINTS,
) -> dict[str, NDArray[np.float64]]:
    """Return w_E − w_0 of what is trained, after `steps` full-batch steps, float64: not private before its release.

    Rows longer than 1 are scaled to length 1; rows that are not finite count as 0. A step divides the sum of the rows'
    cross entropies by `declared`: their mean would be over the rows that have a class, so that one row could move all.
    The steps are taken in float64: what float32 rounds off can be more than one example may move. The model stays.

    Args:
        model: what `refuse_unknown_convexity` lets pass.
        inputs: shape (n, d), with n at most `declared`.
        targets: the rows' classes, shape (n,).
        saves: where training goes on from, to the same bytes as if it had never stopped.

    Raises:
        UnsupportedModel: other shapes, or targets that are no classes: their gradients would have no bound.
        InvalidTensorFile: weights so large that what float64 rounds off beside them could show a row; a parent that
            wishes to see one would choose such.
        TrainingPaused, RoundClosed: from `saves`.
    """
    if inputs.ndim != 2 or targets.ndim != 1 or targets.is_floating_point():
        raise UnsupportedModel(
            "several full-batch steps with noise on their result need one row of numbers and one class per example, "
            f"got {inputs.ndim - 1} and {targets.ndim - 1} dimensions per example, targets in {targets.dtype}"
        )
    rows = torch.where(inputs.isfinite().all(dim=1, keepdim=True), inputs, 0.0).double()
    rows /= rows.norm(dim=1, keepdim=True).clamp(min=1.0)
    parameters = dict(model.named_parameters())
    start = {name: parameter.detach().double() for name, parameter in parameters.items()}
    largest = _largest_weights(start["weight"].shape, learning_rate, steps, declared)
    length = math.sqrt(sum(float(tensor.square().sum()) for tensor in start.values()))
    if not length <= largest:
        raise InvalidTensorFile(
            f"the global model's weights have the norm {length:.3g}: above {largest:.3g}, float64 rounding can exceed "
            f"the effect of one of {declared} examples; nothing was learned"
        )
    weights = {name: start[name].clone().requires_grad_(parameters[name].requires_grad) for name in start}
    optimizer = LocalOptimizer(weights.values(), "sgd", learning_rate)
    for step in range(resume(saves, weights, optimizer).get("steps", 0), steps):
        optimizer.zero_grad()
        loss = cross_entropy(linear(rows, weights["weight"], weights.get("bias")), targets, reduction="sum")
        (loss / declared).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        saves.step_done(partial(snapshot, weights, optimizer, {"steps": step + 1}))
    trained = {name: tensor.detach() for name, tensor in weights.items() if tensor.requires_grad}
    return {name: (tensor - start[name]).cpu().numpy() for name, tensor in trained.items()}


def _largest_weights(shape: tuple[int, ...], learning_rate: float, steps: int, declared: int) -> float:
    """Return the L2 norm up to which a start's weights keep rounding below the share ROUNDED of a row's own effect.

    Weights of norm R, for k classes and d inputs, and the unit roundoff u = 2⁻⁵³: a step rounds the weights by uR, each
    row's outputs by less than 2(d + 8)uR, which reaches its gradient at most doubled, and the sum of n gradients no
    longer than L by (n + k + 8)uL on average (Higham, "Accuracy and Stability of Numerical Algorithms", 2002, chapter
    3). Two neighbours may be off in opposite directions, and each term is counted twice, for what is of second order.
    """
    classes, width = shape
    allowed = ROUNDED * learning_rate * SOFTMAX_LIPSCHITZ / declared / (4 * 2.0**-53)  # in u, for one of the two
    sums = learning_rate * SOFTMAX_LIPSCHITZ * (declared + classes + 8)
    reached = steps * learning_rate * SOFTMAX_LIPSCHITZ  # how far the weights may move on the way
    return (allowed - sums) / (1 + 4 * learning_rate * (width + 8)) - reached
