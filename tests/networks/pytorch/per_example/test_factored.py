"""Wide layers are clipped and summed from their factors, within the bound even if their terms cancel."""

import math
from fractions import Fraction
from random import Random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from fedbucket.client.privacy.secret_slots import MAX_CANCELLATION, MAX_PRODUCT_TERMS, rounding_margin
from fedbucket.networks.pytorch.per_example import gradients
from fedbucket.networks.pytorch.per_example.gradients import Factored, Product, linear_gradient
from fedbucket.networks.pytorch.per_example.lazy_rows import split_stacked
from fedbucket.networks.pytorch.per_example.row_sums import LazyClippedGradients
from tests.support.neural.cancelling import draw_cancelling_case, without_allowance
from tests.support.neural.clipped import clipped_gradient_sum, ordered_slots, reference_clipped_sum

WIDE_LAYERS = {
    "linear": (lambda: nn.Linear(40, 30), (6, 40)),
    "no bias": (lambda: nn.Linear(40, 30, bias=False), (6, 40)),
    "signal": (lambda: nn.Conv1d(20, 30, 3, stride=2, padding=1), (20, 9)),
    "few patches": (lambda: nn.Conv2d(8, 40, 3), (8, 5, 4)),
    "channels last": (lambda: nn.Conv2d(8, 40, 3, padding=1), (8, 5, 4)),
    "one patch": (lambda: nn.Conv1d(20, 30, 3), (20, 3)),
}


@pytest.fixture(autouse=True)
def factor_small_layers(monkeypatch):
    monkeypatch.setattr(gradients, "_MIN_CPU_SAVING", 1)


def sum_outputs(output, _):
    return output.sum()


@pytest.mark.parametrize("chunk", [1, 2**21])
@pytest.mark.parametrize("layer", WIDE_LAYERS)
def test_sum_equals_that_of_a_plain_loop(layer, chunk, monkeypatch):
    monkeypatch.setattr(gradients, "_FACTOR_CHUNK", chunk)
    monkeypatch.delattr(Product, "to_dense")
    torch.manual_seed(0)
    build, shape = WIDE_LAYERS[layer]
    model = nn.Sequential(build(), nn.Tanh(), nn.Flatten())
    x = torch.randn(5, *shape)
    y = torch.arange(5)
    sums = clipped_gradient_sum(model, cross_entropy, x, y, clip_norm=0.5).tensors
    for name, expected in reference_clipped_sum(model, x, y, clip_norm=0.5).items():
        assert (sums[name] - expected).norm() < 1e-5 * expected.norm()


@pytest.mark.parametrize(
    ("rows", "width", "dtype", "form"),
    [
        (1, 2, torch.float64, Factored),
        (8, 16, torch.float32, Factored),
        (9, 16, torch.float32, Product),
        (8, 16, torch.float64, Product),  # the terms of its norm could underflow
        (33, 512, torch.float32, Product),
    ],
)
def test_shapes_and_dtype_choose_the_form(rows, width, dtype, form):
    factor = torch.zeros(2, rows, width, dtype=dtype)
    assert type(linear_gradient("weight", None, factor, factor)) is form


def test_cancelling_terms_stay_within_the_bound_only_with_the_allowance():
    draw = Random(0)
    cases = [draw_cancelling_case(draw) for _ in range(16)]
    assert 0.9999 < max(case.measure_movement() for case in cases) <= 1
    with without_allowance():
        assert max(case.measure_movement() for case in cases) > 1.01


def draw_nearly_cancelling(ratio, seed=0):
    """Return δ and x of one example, whose gross norm is about `ratio` times its norm."""
    generator = torch.Generator().manual_seed(seed)
    delta, residual, row = torch.randn(3, 8, generator=generator)
    return torch.stack([ratio / 2 * delta, residual, -ratio / 2 * delta])[None], row.expand(1, 3, 8)


@pytest.mark.parametrize("ratio", [1, 50, 200])
def test_measured_norm_is_never_below_the_exact_one(ratio):
    to_exact = np.vectorize(Fraction, otypes=[object])
    for seed in range(20):
        deltas, rows = draw_nearly_cancelling(ratio, seed)
        gradient = to_exact(deltas[0].double().numpy()).T @ to_exact(rows[0].double().numpy())
        measured = linear_gradient("weight", None, rows, deltas).squared_norms()
        assert Fraction(measured.item()) >= (gradient**2).sum()


def test_a_norm_counts_as_at_least_a_share_of_the_gross_norm():
    deltas, rows = draw_nearly_cancelling(1e5)
    gross_norm = (deltas.double().norm(dim=2) * rows.double().norm(dim=2)).sum()
    norm = linear_gradient("weight", None, rows, deltas).squared_norms().sqrt()
    assert norm.item() == pytest.approx(gross_norm.item() / MAX_CANCELLATION)


def test_cancelling_terms_never_round_the_total():
    """Otherwise, the error would grow with the total's size for every term."""
    deltas, rows = draw_nearly_cancelling(200)
    deltas[0, 1] = 0.0
    total = torch.rand(8, 8, dtype=torch.float64) * 1e-20
    sums = {"weight": total.clone()}
    linear_gradient("weight", None, rows, deltas).add_to(sums, torch.ones(1, dtype=torch.float64))
    assert torch.equal(sums["weight"], total)


def test_one_product_adds_a_limited_number_of_terms(monkeypatch):
    monkeypatch.setattr(gradients, "_FACTOR_CHUNK", 2**40)
    factor = torch.zeros(MAX_PRODUCT_TERMS, 2, 4)
    sizes = [2 * len(factor[examples]) for examples in linear_gradient("weight", None, factor, factor)._slices()]
    assert sizes == [MAX_PRODUCT_TERMS] * 2


def test_margin_covers_the_terms_of_both_neighbours():
    error_per_slot = (MAX_PRODUCT_TERMS + 8) * 2**-53 * MAX_CANCELLATION
    assert rounding_margin(992, 5, may_cancel=True) - rounding_margin(992, 5) == pytest.approx(2 * 992 * error_per_slot)


@pytest.mark.parametrize(("rows", "may_cancel"), [(1, False), (2, True)])
def test_margin_applies_where_terms_may_cancel(rows, may_cancel):
    x = torch.ones(1, rows, 8)
    total = clipped_gradient_sum(nn.Linear(8, 8, bias=False), sum_outputs, x, x, clip_norm=1.0).tensors["weight"]
    assert 1 - total.norm().item() == pytest.approx(rounding_margin(16, 64, may_cancel=may_cancel), abs=1e-13)


def test_rows_of_any_shape_get_the_margin_of_all_slots():
    x = torch.ones(1, 8)
    sum_clipped = LazyClippedGradients(nn.Linear(8, 8, bias=False), sum_outputs, clip_norm=1.0)
    total = sum_clipped(split_stacked(x, x), ordered_slots(1, declared=1024)).tensors["weight"]
    assert 1 - total.norm().item() >= rounding_margin(1024, 64, may_cancel=True)


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_non_finite_example_counts_as_zero(value):
    x = torch.ones(2, 3, 8)
    x[1, 2, 0] = value
    model = nn.Linear(8, 8)
    total = clipped_gradient_sum(model, sum_outputs, x, x, clip_norm=1.0)
    expected = clipped_gradient_sum(model, sum_outputs, x[:1], x[:1], clip_norm=1.0)
    assert total.non_finite == 1
    assert torch.equal(total.tensors["weight"], expected.tensors["weight"])


class OddLinear(nn.Module):
    def __init__(self, bias_shape):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(32, 32) / 10)
        self.bias = nn.Parameter(torch.randn(bias_shape))

    def forward(self, x):
        return nn.functional.linear(x[0], self.weight, self.bias).reshape(1, -1)


@pytest.mark.parametrize("bias_shape", [(4, 32), (1, 32), (4, 1), (1,), ()])
def test_a_broadcast_bias_gets_its_own_gradient(bias_shape):
    torch.manual_seed(0)
    model = OddLinear(bias_shape)
    x = torch.randn(1, 4, 32)
    y = torch.tensor([3])
    sums = clipped_gradient_sum(model, cross_entropy, x, y, clip_norm=0.01).tensors
    for name, expected in reference_clipped_sum(model, x, y, clip_norm=0.01).items():
        assert torch.allclose(sums[name], expected, atol=1e-7)
