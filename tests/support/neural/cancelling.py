"""Models in which the terms δ_t x_tᵀ of a wide layer's gradient almost cancel, as a hostile coordinator may arrange."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from fedbucket.client.privacy.secret_slots import PADDING_SLOT, Slots, count_slots, random_slots
from fedbucket.networks.pytorch.per_example import gradients
from tests.support.neural.clipped import clipped_gradient_sum

RESIDUAL = 1e3  # the size of the one δ that does not cancel, so that every gradient is clipped
CANCELLATIONS = (1.0, 1e2, 1e4, 1e7, 1e8, 1e9, 1e10, 1e14, 1e20)  # how much larger the others are


class Cancelling(nn.Module):
    """Applies a layer to copies of its input. The copies' δ are the rows of the buffer `deltas`."""

    def __init__(self, layer: nn.Linear | nn.Conv1d, deltas: Tensor) -> None:
        super().__init__()
        self.layer = layer
        self.register_buffer("deltas", deltas)

    def forward(self, x: Tensor) -> Tensor:
        copies = x[:, None].expand(-1, len(self.deltas), -1)
        output = self.layer(copies) if isinstance(self.layer, nn.Linear) else self.layer(copies.mT).mT
        return (output * self.deltas).sum()


@dataclass(frozen=True)
class CancellingCase:
    model: nn.Module
    x: Tensor
    slots: Slots
    micro_batch: int

    def measure_movement(self) -> float:
        """Return the distance between the sums with and without row 0, in clip norms."""
        neighbour_slots = np.where(self.slots == 0, PADDING_SLOT, self.slots)
        return float((self._sum(self.slots) - self._sum(neighbour_slots)).norm())

    def _sum(self, slots: Slots) -> Tensor:
        total = clipped_gradient_sum(self.model, lambda loss, _: loss, self.x, self.x, 1.0, self.micro_batch, slots)
        return torch.cat([part.flatten() for part in total.tensors.values()])


def draw_cancelling_case(draw: Random, device: str = "cpu") -> CancellingCase:
    """Return a layer whose δ are pairs of opposite vectors in a random order, and one smaller vector."""
    torch.manual_seed(draw.getrandbits(32))
    inputs = draw.randint(120, 160)
    outputs = draw.randint(120, 160)
    has_bias = draw.choice((False, True))
    layer = draw.choice((nn.Linear(inputs, outputs, has_bias), nn.Conv1d(inputs, outputs, 1, bias=has_bias)))
    large = RESIDUAL * draw.choice(CANCELLATIONS) * torch.randn(draw.randint(1, 7), outputs)
    deltas = torch.cat([large, -large, RESIDUAL * torch.randn(1, outputs)])
    model = Cancelling(layer, deltas[torch.randperm(len(deltas))])
    rows = draw.choice((1, 5, 40))
    slots = random_slots(rows, count_slots(rows), np.random.default_rng(draw.getrandbits(32)).random)
    return CancellingCase(model.to(device), torch.randn(rows, inputs).to(device), slots, draw.choice((16, 64)))


@contextmanager
def without_allowance() -> Iterator[None]:
    """Trust the computed norm of a factored gradient."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gradients, "MAX_CANCELLATION", math.inf)
        patch.setattr(gradients, "_ROUNDING_ALLOWANCE", 0.0)
        yield
