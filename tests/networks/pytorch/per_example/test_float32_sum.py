"""When gradients are summed in float32, even an adversarial example moves the sum by at most the clip norm.

Clipping aims below the clip norm by the fraction `SLACK`, to leave room for rounding errors.

A *slot* is an example's position in the sum. `present` marks the slots that hold an example, and the rest are padding.
"""

import math

import pytest
import torch
from torch import Tensor, nn

from fedbucket.networks.pytorch.per_example import float32_sum
from fedbucket.networks.pytorch.per_example.gradients import linear_gradient
from tests.support.neural.clipped import clipped_gradient_sum

MANY_ROWS = 64  # per example; a wide layer with few rows is not multiplied out


def clip_and_add(gradients: Tensor, present: Tensor, clip_norm: float = 1.0) -> tuple[Tensor, int]:
    """Return the clipped sum of gradients of shape (slots, 2, width), and the number that were not finite."""
    sums = {"weight": torch.zeros(gradients.shape[1:], dtype=torch.float64)}
    # With the identity matrix as its output gradient, a linear layer's weight gradient equals its input.
    product = linear_gradient("weight", None, gradients, torch.eye(2).expand(len(gradients), 2, 2))
    non_finite = float32_sum.add_clipped(sums, [product], present, clip_norm)
    return sums["weight"], non_finite


def movement(gradients: Tensor, slot: int, clip_norm: float = 1.0) -> float:
    """Return how far the example in a slot moves the sum, as a multiple of the clip norm."""
    slots = torch.arange(len(gradients))
    with_example, _ = clip_and_add(gradients, torch.ones_like(slots, dtype=torch.bool), clip_norm)
    without_example, _ = clip_and_add(gradients, slots != slot, clip_norm)
    return float((with_example - without_example).norm()) / clip_norm


@pytest.mark.parametrize("clip_norm", [2.0**-20, 1.0, 2.0**20])
@pytest.mark.parametrize("size", [1e-44, 1e-23, 1e-6, 1.0, 1e18, 1e20, 3e38])
def test_any_finite_gradient_is_clipped_to_the_bound(size: float, clip_norm: float) -> None:
    gradients = torch.rand(48, 2, 300, generator=torch.Generator().manual_seed(0))
    gradients[20] *= size
    moved = movement(gradients, 20, clip_norm)
    assert moved <= 1
    unclipped_norm = float(gradients[20].double().norm())
    expected = min(1, unclipped_norm / clip_norm)
    assert moved == pytest.approx(expected, abs=1e-4)


@pytest.mark.lengthy
def test_bound_holds_when_all_later_terms_round_up() -> None:
    roundoff = 2**-24  # half the spacing of float32 numbers just above 1
    gradients = torch.zeros(4096, 2, 1)
    gradients[:, 0] = 1.01 * roundoff  # added to a sum just above 1, this rounds up to 2 * roundoff
    gradients[0, 0] = 5.0  # is clipped to 1 - SLACK
    gradients[1, 0] = 0.001  # lifts the sum above 1, if example 0 is present
    moved = movement(gradients, slot=0)
    assert moved <= 1
    # Sixteen slots share a float32 sum, so 14 terms round up. Check that most of that error really occurred.
    clipped_norm = 1 - float32_sum.SLACK
    assert moved > clipped_norm + 8 * roundoff


def test_norm_includes_tiny_coordinates() -> None:
    """The square of 2⁻¹² is lost when added to 1 in float32, but two million such squares change the norm."""
    gradients = torch.full((1, 2, 2**20), 2.0**-12)
    gradients[0, 0, :64] = 1.0
    assert 0.9999 < movement(gradients, 0) <= 1


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_non_finite_gradient_counts_like_padding(value: float) -> None:
    gradients = torch.ones(16, 2, 3)
    slots = torch.arange(16)
    gradients[3, 0, 0] = value
    total, non_finite = clip_and_add(gradients, torch.ones_like(slots, dtype=torch.bool))
    expected, non_finite_with_padding = clip_and_add(gradients, slots != 3)
    assert torch.equal(total, expected)
    assert non_finite == 1
    assert non_finite_with_padding == 0


@pytest.mark.parametrize(
    ("width", "dtype", "clip_norm", "slack"),
    [
        (512, torch.float32, 1.0, float32_sum.SLACK),
        (64, torch.float32, 1.0, 0),  # fewer than 2¹⁷ weights
        (512, torch.float64, 1.0, 0),
        (512, torch.bfloat16, 1.0, 0),
        (512, torch.float32, 1e-30, 0),  # the clip norm is so small that underflow would matter
    ],
)
def test_slack_applies_only_to_large_float32_models(
    width: int, dtype: torch.dtype, clip_norm: float, slack: float
) -> None:
    """Only the first case is summed in float32. The others are summed in float64, without this slack."""
    model = nn.Linear(width, width, dtype=dtype)
    x = torch.ones(1, MANY_ROWS, width, dtype=dtype)
    sums = clipped_gradient_sum(model, lambda output, _: output.sum(), x, torch.zeros(1), clip_norm).tensors
    tensor_norms = [total.norm() for total in sums.values()]
    clipped_norm = math.hypot(*tensor_norms)
    assert clipped_norm / clip_norm == pytest.approx(1 - slack, abs=1e-6)


@pytest.mark.parametrize("width", [8, 512], ids=["summed in float64", "summed in float32"])
def test_loss_may_use_a_trainable_tensor_outside_the_model(width: int) -> None:
    model = nn.Linear(width, width)
    x = torch.ones(1, MANY_ROWS, width)
    scale = torch.ones((), requires_grad=True)

    def scaled_loss(output, _):
        return (output * scale).sum()

    sums = clipped_gradient_sum(model, scaled_loss, x, torch.zeros(1), 1e5).tensors
    assert not sums["weight"].requires_grad
    # The clipping norm of 1e5 is not reached, so each of the example's rows of ones adds 1 to every gradient.
    assert (sums["weight"] == MANY_ROWS).all()
