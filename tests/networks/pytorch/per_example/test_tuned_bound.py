"""With self-tuning, one example adds a vector of norm at most 1, in both phases and on every summing path.

The loss is the sum of a linear layer's outputs, so an example's gradient follows from its inputs alone.
"""

import math

import numpy as np
import pytest
import torch
from torch import nn

from fedbucket.api.connect.gradient_function import GradientFunction
from fedbucket.api.connect.gradients import sum_clipped
from fedbucket.client.privacy.bounded_step import TALLY, TALLY_SIZE, build_step
from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.per_example import float32_sum
from fedbucket.networks.pytorch.per_example.lazy_rows import split_stacked
from fedbucket.networks.pytorch.privacy.one_step import one_step
from fedbucket.protocol.clipping import HISTOGRAM, LARGEST_CLIP_NORM, SMALLEST_CLIP_NORM, STATISTICS, Clipping
from fedbucket.protocol.errors import TrainingPaused
from tests.support.neural.clipped import PausesOnce

TORCH_PATHS = ["outer", "product", "float32", "lazy", "general"]
STEPS = [Clipping(norm, "step") for norm in (SMALLEST_CLIP_NORM, 1e-5, 2.0, LARGEST_CLIP_NORM)]
SLOTS = 32


class Branching(nn.Linear):
    def forward(self, x):
        if x.isnan().any():  # a branch on a value forces the general path
            raise ValueError("a bad row")
        return super().forward(x)


@pytest.fixture(params=[*TORCH_PATHS, "numpy"])
def path(request, monkeypatch):
    if request.param == "float32":
        monkeypatch.setattr(float32_sum, "_WEIGHT_COUNT_RANGE", (1, 100))
    return request.param


def upload(path, values, clipping, **options):
    """Return the summed vector of examples whose gradients are `values`: the gradient, and then the statistics."""
    slots = np.full(SLOTS, PADDING_SLOT)
    slots[: 4 * len(values) : 4] = np.arange(len(values))
    inputs = torch.tensor(values, dtype=torch.float32).reshape(-1, 1)
    if path == "numpy":
        step = sum_in_numpy(inputs.numpy(), slots, clipping)
    else:
        step = sum_in_torch(path, inputs, slots, clipping, **options)
    return np.concatenate([-step["weight"].ravel(), step[STATISTICS]])


def sum_in_numpy(inputs, slots, clipping):
    function = GradientFunction(lambda _, batch, seeds: {"weight": batch["x"]}, None, {"x": inputs}, ["weight"], {}, 12)
    tally = np.zeros(TALLY_SIZE)
    total = sum_clipped(function, {"weight": np.ones(1)}, {"x": inputs}, slots, clipping.norm, np.zeros, tally)
    return build_step({"weight": total, TALLY: tally}, clipping, rate=1.0, slots=SLOTS)


def sum_in_torch(path, inputs, slots, clipping, **options):
    model = (Branching if path == "general" else nn.Linear)(1, 1, bias=False)
    targets = torch.zeros(len(inputs))
    if path in ("product", "float32"):  # two tokens per example
        inputs = torch.stack([inputs / 2, inputs / 2], dim=1)
    elif path == "lazy":
        inputs = split_stacked(inputs, targets)
        targets = None
    settings = {"learning_rate": SLOTS, "declared_examples": SLOTS, "clip_norm": clipping.norm, "phase": clipping.phase}
    return one_step(
        model, lambda out, _: out.sum(), inputs, targets, slots=slots, micro_batch=16, **settings, **options
    )


def test_only_valid_examples_enter_the_histogram(path):
    expected = np.zeros(65)
    expected[1 + np.array([0, 24, 27, 63])] = [1, 2, 1, 1]  # bin 24 is that of the norm 1
    values = [0.0, 0.8, -1.3, 8.0, 1e30, math.nan, math.inf]
    np.testing.assert_allclose(upload(path, values, HISTOGRAM), expected)


def test_only_valid_examples_enter_a_step(path):
    expected = np.zeros(65)
    expected[:3] = [math.sqrt(0.97) * (0.5 - 0.25 + 1), math.sqrt(0.03) * 1, math.sqrt(0.03) * 0.75]
    values = [1.0, -0.5, 80.0, math.nan, math.inf]
    np.testing.assert_allclose(upload(path, values, Clipping(2.0, "step")), expected, rtol=1e-4)


@pytest.mark.lengthy
@pytest.mark.parametrize("clipping", [HISTOGRAM, *STEPS], ids=str)
def test_added_and_replaced_examples_stay_within_the_bound(path, clipping):
    others = [0.3, -2.0, clipping.norm, math.sqrt(2)]
    extremes = [0.0, 1e-44, 0.99999 * clipping.norm, clipping.norm, -1.00001 * clipping.norm, 3e38, -3e38, math.nan]
    without = upload(path, others, clipping)
    neighbours = np.array([upload(path, [*others, value], clipping) for value in extremes])
    assert 0.999 < np.linalg.norm(neighbours - without, axis=1).max() <= 1
    assert np.linalg.norm(neighbours[:, None] - neighbours, axis=2).max() <= 2


@pytest.mark.parametrize("path", TORCH_PATHS, indirect=True)
def test_a_checkpoint_keeps_the_tally(path):
    values = [0.5, 1.0, 2.0, 4.0, 8.0, 16.0]
    checkpointer = PausesOnce()
    with pytest.raises(TrainingPaused):
        upload(path, values, HISTOGRAM, checkpointer=checkpointer)
    resumed = upload(path, values, HISTOGRAM, checkpointer=checkpointer)
    np.testing.assert_array_equal(resumed, upload(path, values, HISTOGRAM))


@pytest.mark.parametrize(("first", "second"), [(1e150, 1e-170), (1e-170, 1e150)])
def test_an_underflowing_factor_hides_no_gradient(first, second):
    """The middle layer's gradient is 1e-20, but the square of its input or of its δ is 0 in float64."""
    model = nn.Sequential(*(nn.Linear(1, 1, bias=False) for _ in range(3))).double()
    model[0].weight.requires_grad_(requires_grad=False).fill_(first)
    model[2].weight.requires_grad_(requires_grad=False).fill_(second)
    ones = torch.ones(1, 1, dtype=torch.float64)
    slots = np.array([0] + 15 * [PADDING_SLOT])
    settings = {"learning_rate": 1, "declared_examples": 1, "clip_norm": SMALLEST_CLIP_NORM, "phase": "step"}
    step = one_step(model, lambda out, _: out.sum(), ones, ones, slots=slots, **settings)
    assert abs(step["1.weight"].item()) <= 1
