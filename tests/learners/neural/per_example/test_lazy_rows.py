"""The per-example bound for rows that are loaded on demand, nested, and of different shapes."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from fedbucket.learners.neural.per_example.clipped_sum import ClippedGradients
from fedbucket.learners.neural.per_example.lazy_rows import LazyClippedGradients, LazyRows
from fedbucket.learners.neural.per_example.slots import HOLE, random_slots

CLIP = 0.5


class Text(nn.Module):
    """Also subtracts the mean of its batch, which must not let one row affect another."""

    def __init__(self):
        super().__init__()
        self.table, self.head = nn.Embedding(9, 3), nn.Linear(5, 2)
        self.norm = nn.BatchNorm1d(5).eval()

    def forward(self, tokens, extra):
        features = torch.cat([self.table(tokens).mean(1), extra - extra.mean(0) / 2], dim=1)
        return self.head(self.norm(features))


def texts(count=40):
    generator = torch.Generator().manual_seed(0)
    return [
        (
            {
                "tokens": torch.randint(9, (1, 1 + at % 4), generator=generator),
                "extra": torch.randn(1, 2, generator=generator),
            },
            torch.tensor([at % 2]),
        )
        for at in range(count)
    ]


def flat_sum(model, rows, slots, block):
    total = LazyClippedGradients(model, functional.cross_entropy, CLIP)(
        LazyRows(len(rows), rows.__getitem__, block), slots
    )
    return torch.cat([each.flatten() for each in total.tensors.values()])


@pytest.mark.parametrize("block", [1, 16, 64])
def test_the_sum_is_that_of_each_row_s_own_clipped_gradient(block):
    torch.manual_seed(0)
    model, rows, expected = Text(), texts(), 0
    for inputs, target in rows:
        gradients = torch.autograd.grad(functional.cross_entropy(model(**inputs), target), list(model.parameters()))
        flat = torch.cat([each.flatten() for each in gradients]).double()
        expected += flat * min(1, CLIP / flat.norm())
    slots = random_slots(len(rows), 48, np.random.default_rng(0).random)
    torch.testing.assert_close(flat_sum(model, rows, slots, block), expected, atol=1e-4, rtol=1e-3)


@pytest.mark.parametrize("scale", [1.0, 1e6, 1e20, float("nan")])
@pytest.mark.parametrize("block", [1, 16])
def test_one_row_moves_the_sum_by_at_most_the_clip_norm_whatever_the_parent_chooses(block, scale):
    torch.manual_seed(1)
    model, rows = Text(), texts(14)
    with torch.no_grad():
        for each in model.parameters():
            each.mul_(scale)
        model.norm.running_var.copy_(torch.tensor([1e-30, 1.0, 1e30, 0.0, 1.0]))
    rows[0] = ({"tokens": torch.full((1, 30), 8), "extra": torch.full((1, 2), 1e9)}, torch.tensor([1]))  # a new shape
    rows[1] = ({"tokens": torch.tensor([[99]]), "extra": torch.full((1, 2), torch.inf)}, torch.tensor([0]))
    slots = random_slots(len(rows), 16, np.random.default_rng(1).random)
    whole = flat_sum(model, rows, slots, block)
    for row in range(4):
        assert (whole - flat_sum(model, rows, np.where(slots == row, HOLE, slots), block)).norm() <= CLIP


def test_lazy_rows_of_one_shape_give_the_sum_of_stacked_ones():
    torch.manual_seed(0)
    model, inputs, targets = nn.Linear(3, 2), torch.randn(30, 3), torch.arange(30) % 2
    slots = random_slots(30, 32, np.random.default_rng(0).random)
    stacked = ClippedGradients(model, functional.cross_entropy, CLIP)(inputs, targets, slots).tensors
    rows = list(zip(inputs[:, None], targets[:, None], strict=True))
    torch.testing.assert_close(
        flat_sum(model, rows, slots, 16), torch.cat([each.flatten() for each in stacked.values()])
    )
