"""Sums in float32, against somebody who chooses every gradient."""

import math

import pytest
import torch
from torch import Tensor, nn

from fedbucket.learners.neural.per_example import float32_sum as narrow
from fedbucket.learners.neural.per_example.gradients import linear_gradient
from tests.support.neural.clipped import clipped_gradient_sum


def added(gradients: Tensor, present: Tensor, target: float = 1.0) -> tuple[Tensor, int]:
    """Return the clipped sum of these very gradients, shape (slots, 2, width), and how many were not finite."""
    sums = {"weight": torch.zeros(gradients.shape[1:], dtype=torch.float64)}
    product = linear_gradient("weight", None, gradients, torch.eye(2).expand(len(gradients), 2, 2))
    return sums["weight"], narrow.add_clipped(sums, [product], present, target)


def movement(gradients: Tensor, slot: int, target: float = 1.0) -> float:
    """Return how far the example in a slot moves the sum, in C."""
    slots = torch.arange(len(gradients))
    return float((added(gradients, slots >= 0, target)[0] - added(gradients, slots != slot, target)[0]).norm()) / target


@pytest.mark.parametrize("target", [2.0**-20, 1.0, 2.0**20])
@pytest.mark.parametrize("size", [1e-44, 1e-23, 1e-6, 1.0, 1e18, 1e20, 3e38])
def test_a_gradient_of_any_finite_size_is_clipped_to_just_below_the_bound(size: float, target: float) -> None:
    gradients = torch.rand(48, 2, 300, generator=torch.Generator().manual_seed(0))
    gradients[20] *= size
    moved = movement(gradients, 20, target)
    assert moved <= 1
    assert moved == pytest.approx(min(1, float(gradients[20].double().norm()) / target), abs=1e-4)


def test_an_example_that_makes_all_later_ones_round_up_moves_the_sum_by_no_more_than_the_bound() -> None:
    gradients = torch.zeros(4096, 2, 1)
    gradients[:, 0], gradients[0, 0], gradients[1, 0] = 1.01 * 2**-24, 5.0, 0.001  # beside 1, just above half a step
    assert 1 - narrow.SLACK + 8 * 2**-24 < movement(gradients, 0) <= 1


def test_no_length_hides_in_coordinates_whose_squares_are_rounded_away() -> None:
    gradients = torch.full((1, 2, 2**20), 2.0**-12)
    gradients[0, 0, :64] = 1.0
    assert 0.9999 < movement(gradients, 0) <= 1


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_a_gradient_that_is_not_finite_adds_what_a_hole_does(value: float) -> None:
    gradients = torch.ones(16, 2, 3)
    slots = torch.arange(16)
    gradients[3, 0, 0] = value
    (found, counted) = added(gradients, slots >= 0)
    (expected, of_hole) = added(gradients, slots != 3)
    assert torch.equal(found, expected)
    assert counted == 1
    assert of_hole == 0


@pytest.mark.parametrize(
    ("width", "dtype", "clip_norm", "slack"),
    [
        (512, torch.float32, 1.0, narrow.SLACK),
        (64, torch.float32, 1.0, 0),
        (512, torch.float64, 1.0, 0),
        (512, torch.bfloat16, 1.0, 0),
        (512, torch.float32, 1e-30, 0),
    ],
)
def test_only_large_models_in_float32_with_a_usual_bound_pay_the_slack(
    width: int, dtype: torch.dtype, clip_norm: float, slack: float
) -> None:
    model = nn.Linear(width, width, dtype=dtype)
    x = torch.ones(1, 2, width, dtype=dtype)
    found = clipped_gradient_sum(model, lambda output, _: output.sum(), x, torch.zeros(1), clip_norm).tensors
    assert math.hypot(*(each.norm() for each in found.values())) / clip_norm == pytest.approx(1 - slack, abs=1e-6)


@pytest.mark.parametrize("width", [8, 512])
def test_a_tensor_of_the_task_that_asks_for_a_gradient_leaves_the_sum_alone(width: int) -> None:
    model = nn.Linear(width, width)
    x = torch.ones(1, 2, width)
    scale = torch.ones((), requires_grad=True)
    found = clipped_gradient_sum(model, lambda output, _: (output * scale).sum(), x, torch.zeros(1), 1e4).tensors
    assert (found["weight"].numpy() == 2).all()
