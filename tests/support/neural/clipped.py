"""Compute the sum of a batch's clipped per-example gradients, with the production code or with a plain loop.

A *slot* is a position in the batch. It holds a row's index, or PADDING_SLOT.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from fedbucket.client.privacy.secret_slots import PADDING_SLOT, Slots, count_slots
from fedbucket.networks.pytorch.per_example import float32_sum
from fedbucket.networks.pytorch.per_example.clipped_sum import ClippedGradients, ClippedSum
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.protocol.errors import TrainingPaused


@contextmanager
def use_float32_sums(wanted: bool = True) -> Iterator[None]:
    """Make small models use the float32 sums of large models, unless `wanted` is false."""
    with pytest.MonkeyPatch.context() as patch:
        if wanted:
            _, max_weights = float32_sum._WEIGHT_COUNT_RANGE
            patch.setattr(float32_sum, "_WEIGHT_COUNT_RANGE", (1, max_weights))
        yield


def ordered_slots(rows: int, declared: int | None = None) -> Slots:
    """Return slots for `declared` examples, with `rows` rows in order at the start and padding after them."""
    if not declared:
        declared = max(rows, 1)  # `count_slots` refuses zero examples
    positions = np.arange(count_slots(declared))
    return np.where(positions < rows, positions, PADDING_SLOT)


def slots_without_row(slots: Slots, row: int) -> Slots:
    """Return the slots of the neighbouring dataset that lacks one row. All other rows keep their slots."""
    # A slot holds a row's index, so the indices after the removed row decrease by one.
    renumbered = np.where(slots > row, slots - 1, slots)
    return np.where(slots == row, PADDING_SLOT, renumbered)


def clipped_gradient_sum(
    model: nn.Module,
    loss: Loss,
    inputs: Tensor,
    targets: Tensor,
    clip_norm: float,
    micro_batch: int | None = None,
    slots: Slots | None = None,
) -> ClippedSum:
    """Return the sum of all rows' clipped gradients. Without `slots`, the rows fill the first slots in order."""
    slots = ordered_slots(len(inputs)) if slots is None else slots
    return ClippedGradients(model, loss, clip_norm, micro_batch)(inputs, targets, slots)


def reference_clipped_sum(model, x, y, clip_norm):
    """Return the reference clipped sum, from one backward pass per example."""
    parameters = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    sums = {name: torch.zeros(parameter.shape, dtype=torch.float64) for name, parameter in parameters.items()}
    for i in range(len(x)):
        batch_of_one = slice(i, i + 1)
        loss = functional.cross_entropy(model(x[batch_of_one]), y[batch_of_one])
        gradients = torch.autograd.grad(loss, list(parameters.values()))
        gradients = [gradient.double() for gradient in gradients]
        squared_norm = sum(float(gradient.square().sum()) for gradient in gradients)
        norm = math.sqrt(squared_norm)
        for total, gradient in zip(sums.values(), gradients, strict=True):
            total += gradient * min(1.0, clip_norm / norm)
    return sums


class PausesOnce:
    """A checkpoint store that pauses training at the first checkpoint, and offers that checkpoint for resuming."""

    saved = None

    def latest(self):
        return self.saved

    def step_done(self, make_checkpoint):
        if self.saved is None:
            self.saved = make_checkpoint()
            raise TrainingPaused("time is up")
