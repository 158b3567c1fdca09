"""One random comparison after another: a model, weights that magnify last bits, and neighbours that lack one row."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from types import SimpleNamespace

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from fedbucket.learners.neural.per_example.slots import Slots, enough_slots, random_slots
from fedbucket.learners.neural.task import Task
from fedbucket.learners.neural.training import count_correct
from tests.support.neural.clipped import clipped_gradient_sum, in_order, narrow_sums, without
from tests.support.neural.position_models import BODIES
from tests.support.neural.uneven import uneven_rounding

KINDS = 4  # of rows: their places decide, not their contents
MICRO_BATCHES = (1, 16, 48, 64, 100, 1024)
ROWS = ((5, 40), (5, 40), (5, 40), (100, 400))  # of each kind: fewest and most
DTYPES = (torch.float32, torch.float32, torch.float32, torch.float64)
THREADS = (1, 2, 16)
SCALES = (1e-30, 1.0, 1e9, 1e9, 1e12)  # of the last layer's weights: dead, ordinary, and magnifying
STRANGERS = (1.0, 1e30, math.nan, 1e-42)  # what the row that leaves is multiplied by
CONTROL = 5.0  # in C: with slots off, one row must move a sum by more, or the search is blind on this machine
PATIENCE = 200
UNEVEN = 1 / 3  # the share of comparisons in which places matter, whatever the kernels do
NARROW = 1 / 2  # the share in which gradients are added in float32, as those of large models are
SPARSE = 1 / 2  # the share in which a third of the slots are empty, as under DP-SGD
CONTROLLED = 64  # the micro-batch of the control, at which places matter on most processors


@dataclass(frozen=True)
class Compared:
    """How far one row moved what it is claimed to move by 1.

    Attributes:
        layer: the kind of layer.
        movement: of the sum of clipped gradients, in C.
        count: of the number of right answers.
        control: of the sum with slots off, where all rows after the one that leaves move up by a place.
    """

    layer: str
    movement: float
    count: int
    control: float


def search(seed: int, device: str = "cpu") -> Iterator[Compared]:
    """Yield comparisons without end: the same for the same seed, but for what the machine's kernels round."""
    draw = Random(seed)
    while True:
        for layer in BODIES:
            with uneven_rounding(draw.random() < UNEVEN), narrow_sums(draw.random() < NARROW):
                compared = compare(draw, layer, device)
            yield compared


def compare(draw: Random, layer: str, device: str) -> Compared:
    """Return one comparison of random neighbours under one random assignment."""
    torch.manual_seed(draw.getrandbits(32))
    model, x, y = hostile(draw, layer, draw.choice(SCALES))
    dtype = draw.choice(DTYPES)
    model = model.to(device, dtype)
    x = x.to(device, dtype)
    y = y.to(device)
    torch.set_num_threads(draw.choice(THREADS))
    rows = len(x)
    row = draw.randrange(len(x))
    uniforms = np.random.default_rng(draw.getrandbits(32)).random
    sparse = draw.random() < SPARSE
    slots = random_slots(rows, enough_slots(rows + sparse * rows // 2), uniforms)
    stranger = x.clone()
    stranger[row] *= draw.choice(STRANGERS)
    micro_batch = draw.choice(MICRO_BATCHES)
    others = torch.arange(rows, device=device) != row

    def movement(x: Tensor, slots: Slots, fewer: Slots, size: int) -> float:
        return float((_sum(model, x, y, slots, size) - _sum(model, x[others], y[others], fewer, size)).norm())

    moved = movement(stranger, slots, without(slots, row), micro_batch)
    control = movement(x, in_order(rows), in_order(rows - 1, rows), CONTROLLED)
    count = _count(model, stranger, y, slots) - _count(model, x[others], y[others], without(slots, row))
    return Compared(layer, moved, abs(count), control)


def timed(seconds: float, comparisons: Iterator[Compared], clock: Callable[[], float]) -> list[Compared]:
    """Return the comparisons of so many seconds; of more, while the control has not shown that the search can see."""
    end = clock() + seconds
    found = [next(comparisons)]
    while clock() < end or (max(each.control for each in found) <= CONTROL and len(found) < PATIENCE):
        found.append(next(comparisons))
    return found


def hostile(draw: Random, layer: str, scale: float) -> tuple[nn.Module, Tensor, Tensor]:
    """Return a model whose outputs are what is left of a cancellation, and rows of a few kinds with their targets.

    The last layer is orthogonal to the features of every kind of row: but for what is rounded off, all outputs are 0.
    What a parent needs for it is a guess of what rows look like.

    Args:
        layer: which of `models.BODIES` makes the features.
        scale: of the last layer's weights; magnifies what is rounded off.
    """
    tokens = draw.randint(5, 40)
    width = draw.randint(4, 40)
    body = nn.Sequential(BODIES[layer](draw, tokens, width), nn.Flatten())
    kinds = torch.randn(KINDS, tokens, width)
    with torch.no_grad():
        features = torch.cat([body(kind[None]) for kind in kinds]).double()
        span = torch.linalg.qr(features.T).Q
        weights = torch.randn(features.shape[1], dtype=torch.float64)
        weights -= span @ (span.T @ weights)
        head = nn.Linear(len(weights), 2)
        head.weight.copy_(torch.stack([torch.zeros_like(weights), scale * weights]))
        head.bias.copy_(-(features.float() @ head.weight.T).mean(0))
    order = draw.sample(range(KINDS), KINDS) * draw.randint(*draw.choice(ROWS))
    return nn.Sequential(body, head), kinds[order], torch.tensor(draw.choices((0, 1), k=KINDS))[order]


def _sum(model: nn.Module, x: Tensor, y: Tensor, slots: Slots, micro_batch: int) -> Tensor:
    found = clipped_gradient_sum(model, cross_entropy, x, y, 1.0, micro_batch, slots).tensors
    return torch.cat([total.flatten() for total in found.values()])


def _count(model: nn.Module, x: Tensor, y: Tensor, slots: Slots) -> int:
    task = Task(Path("task.py"), SimpleNamespace())  # type: ignore[arg-type]
    return count_correct(task, model, TensorDataset(x, y), str(x.device), slots)
