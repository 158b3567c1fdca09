"""The per-example bound for rows that are loaded on demand, nested, and of different shapes.

A *slot* is a row's position in the sum, and `block` is the number of slots that are computed at a time. A *pass* is one
vectorised computation on rows of the same shape. With `shares_passes`, rows of different blocks may be in one pass,
each at the position that it has in its block.

The array `slots` holds the number of the row in each slot, or PADDING_SLOT. A test removes a row by replacing its
number with PADDING_SLOT, so that all other rows keep their positions.
"""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional

from fedbucket.client.privacy.secret_slots import PADDING_SLOT, random_slots
from fedbucket.networks.pytorch.data.structures import group_rows
from fedbucket.networks.pytorch.per_example import float32_sum
from fedbucket.networks.pytorch.per_example.clipped_sum import ClippedGradients
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows
from fedbucket.networks.pytorch.per_example.row_loading import lazy_rows
from fedbucket.networks.pytorch.per_example.row_sums import LazyClippedGradients
from fedbucket.networks.pytorch.user_task.task import Task

CLIP = 0.5


class Text(nn.Module):
    """A text classifier that uses its batch's mean, so that rows would affect each other in an ordinary batch."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(9, 3)
        self.head = nn.Linear(5, 2)
        self.norm = nn.BatchNorm1d(5).eval()

    def forward(self, tokens, extra):
        text_vectors = self.table(tokens).mean(1)
        batch_mean = extra.mean(0)
        features = torch.cat([text_vectors, extra - batch_mean / 2], dim=1)
        return self.head(self.norm(features))


def texts(count=40):
    generator = torch.Generator().manual_seed(0)
    rows = []
    for index in range(count):
        tokens = torch.randint(9, (1, 1 + index % 4), generator=generator)
        extra = torch.randn(1, 2, generator=generator)
        rows.append(({"tokens": tokens, "extra": extra}, torch.tensor([index % 2])))
    return rows


def flat_sum(model, rows, slots, block, shares_passes=False):
    clipped_sum = LazyClippedGradients(model, functional.cross_entropy, CLIP)
    total = clipped_sum(LazyRows(len(rows), rows.__getitem__, block, shares_passes), slots)
    return torch.cat([tensor.flatten() for tensor in total.tensors.values()])


@pytest.mark.parametrize("block", [1, 16, 64])
def test_sum_matches_a_plain_loop(block):
    torch.manual_seed(0)
    model = Text()
    rows = texts()
    expected = 0
    for inputs, target in rows:
        gradients = torch.autograd.grad(functional.cross_entropy(model(**inputs), target), list(model.parameters()))
        flat = torch.cat([gradient.flatten() for gradient in gradients]).double()
        expected += flat * min(1, CLIP / flat.norm())
    slots = random_slots(len(rows), 48, np.random.default_rng(0).random)
    torch.testing.assert_close(flat_sum(model, rows, slots, block), expected, atol=1e-4, rtol=1e-3)


@pytest.mark.lengthy
@pytest.mark.parametrize("scale", [1.0, 1e6, 1e20, float("nan")])
@pytest.mark.parametrize("block", [1, 16])
def test_row_bound_holds_for_any_weights(block, scale):
    torch.manual_seed(1)
    model = Text()
    rows = texts(14)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(scale)
        model.norm.running_var.copy_(torch.tensor([1e-30, 1.0, 1e30, 0.0, 1.0]))
    # Two outliers: a row with a shape of its own, and a row with an unknown token and infinite inputs.
    rows[0] = ({"tokens": torch.full((1, 30), 8), "extra": torch.full((1, 2), 1e9)}, torch.tensor([1]))
    rows[1] = ({"tokens": torch.tensor([[99]]), "extra": torch.full((1, 2), torch.inf)}, torch.tensor([0]))
    slots = random_slots(len(rows), 16, np.random.default_rng(1).random)
    whole = flat_sum(model, rows, slots, block)
    for row in range(4):
        without_row = flat_sum(model, rows, np.where(slots == row, PADDING_SLOT, slots), block)
        assert (whole - without_row).norm() <= CLIP


def test_lazy_rows_of_one_shape_give_the_sum_of_stacked_ones():
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    inputs = torch.randn(30, 3)
    targets = torch.arange(30) % 2
    slots = random_slots(30, 32, np.random.default_rng(0).random)
    stacked = ClippedGradients(model, functional.cross_entropy, CLIP)(inputs, targets, slots).tensors
    rows = list(zip(inputs[:, None], targets[:, None], strict=True))
    torch.testing.assert_close(
        flat_sum(model, rows, slots, 16), torch.cat([tensor.flatten() for tensor in stacked.values()])
    )


class Slices(nn.Module):
    """Mixes the slices that it sees, which must be those of one patient."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(1, 4, 3)
        self.lstm = nn.LSTM(4, 4, batch_first=True)
        self.attention = nn.MultiheadAttention(4, 2, batch_first=True)
        self.head = nn.Linear(4, 2)

    def forward(self, images):
        mixed = images - images.mean(0) / 2
        features = self.conv(mixed).flatten(2).mT  # [slice, pixel, channel]
        steps, _ = self.lstm(features)
        attended, _ = self.attention(steps, steps, steps)
        return self.head(attended.mean(1))


def patients(sizes):
    generator = torch.Generator().manual_seed(0)
    return [(torch.randn(size, 1, 4, 4, generator=generator), torch.arange(size) % 2) for size in sizes]


def grouped(batches):
    """Mark each patient's batch of slices as a single example."""
    return [(group_rows(inputs), group_rows(targets)) for inputs, targets in batches]


@pytest.mark.lengthy
@pytest.mark.parametrize(("block", "shares_passes"), [(1, False), (16, False), (16, True)])
def test_rows_of_one_example_are_clipped_together(block, shares_passes):
    torch.manual_seed(0)
    model = Slices()
    batches = patients([1, 2, 5] * 7)
    expected = 0
    for inputs, targets in batches:
        gradients = torch.autograd.grad(functional.cross_entropy(model(inputs), targets), list(model.parameters()))
        flat = torch.cat([gradient.flatten() for gradient in gradients]).double()
        expected += flat * min(1, CLIP / flat.norm())
    with_empty_patient = batches + patients([0])
    slots = random_slots(len(with_empty_patient), 48, np.random.default_rng(0).random)
    total = flat_sum(model, grouped(with_empty_patient), slots, block, shares_passes)
    torch.testing.assert_close(total, expected, atol=1e-4, rtol=1e-3)


@pytest.mark.lengthy
@settings(max_examples=15, deadline=None)
@given(
    sizes=st.lists(st.integers(0, 3), min_size=20, max_size=40),
    scale=st.sampled_from([1.0, 1e3, 1e10, 1e20]),
    outlier=st.sampled_from([1.0, 1e9, float("inf"), float("nan")]),
    seed=st.integers(0, 99),
)
def test_example_adds_only_its_own_clipped_gradient(sizes, scale, outlier, seed):
    torch.manual_seed(seed)
    model = Slices()
    batches = patients(sizes)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(scale)
    first_images, _ = batches[0]
    first_images.mul_(outlier)
    rows = grouped(batches)
    slots = random_slots(len(sizes), 48, np.random.default_rng(seed).random)
    whole = flat_sum(model, rows, slots, 16, shares_passes=True)
    without = flat_sum(model, rows, np.where(slots != 0, slots, PADDING_SLOT), 16, shares_passes=True)
    alone = flat_sum(model, rows, np.where(slots == 0, slots, PADDING_SLOT), 16, shares_passes=True)
    assert (whole - without).norm() <= CLIP
    assert (whole - without - alone).norm() < 1e-12


def test_shared_passes_keep_positions_and_use_float64(monkeypatch):
    block = 16
    # Each row is filled with its own index, so that it can be recognised in a pass.
    rows = []
    for index in range(100):
        length = 1 + index % 8
        inputs = torch.full((1, length, 2), float(index))
        rows.append((inputs, torch.tensor([0])))
    slots = random_slots(100, 128, np.random.default_rng(0).random)
    (work,) = LazyRows(100, rows.__getitem__, block, shares_passes=True).plan_work(slots, is_vectorised=lambda _: True)
    placements = []
    for shared_pass in work.passes:
        for position, input_index in enumerate(shared_pass.slots):
            if input_index != PADDING_SLOT:
                row = int(shared_pass.inputs[input_index, 0, 0])
                placements.append((row, position))
    placements_in_blocks = [(row, slot % block) for slot, row in enumerate(slots) if row != PADDING_SLOT]
    assert sorted(placements) == sorted(placements_in_blocks)
    assert len(work.passes) < 30  # without sharing, each of the 8 blocks needs a pass for each of up to 8 shapes

    monkeypatch.setattr(
        float32_sum,
        "is_supported",
        lambda *_: pytest.fail("the float32 sum's error bound does not cover shared passes"),
    )
    text_slots = slots.clip(max=39)  # texts() has only 40 rows
    assert flat_sum(Text(), texts(), text_slots, block, shares_passes=True).any()


def test_rows_on_the_general_path_do_not_cut_shared_passes_short():
    def is_short(row):
        inputs, _ = row
        return inputs["tokens"].shape[1] < 3

    rows = LazyRows(96, texts(96).__getitem__, 16, shares_passes=True)
    # Rows that are not vectorised take the general path, one at a time.
    mixed = rows.plan_work(np.arange(96), is_vectorised=is_short)
    # `done` is the number of slots that are finished after a portion of work.
    assert [work.done for work in mixed] == [96]  # the short rows wait to share passes with those of later blocks
    all_general = rows.plan_work(np.arange(48), is_vectorised=lambda _: False)
    assert [work.done for work in all_general] == [16, 32, 48]  # no row has a reason to wait


@pytest.mark.parametrize("micro_batch", [None, 1])
def test_a_collate_that_reuses_its_buffer_overwrites_no_other_row(micro_batch):
    buffer = torch.zeros(1, 1)

    def collate(examples):
        return buffer.fill_(examples[0]), torch.zeros(1)

    rows = lazy_rows(Task(Path("task.py"), SimpleNamespace(collate=collate)), [1.0] * 15 + [-1.0], "cpu", micro_batch)
    clipped_sum = LazyClippedGradients(nn.Linear(1, 1, bias=False), lambda output, _: output.sum(), CLIP)
    assert clipped_sum(rows, np.arange(16)).tensors["weight"].item() == pytest.approx(14 * CLIP)
