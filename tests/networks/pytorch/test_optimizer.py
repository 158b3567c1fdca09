"""The local optimizer takes exactly the steps of PyTorch's optimizers, and does not load its compiler."""

import subprocess
import sys
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from fedbucket.networks.pytorch.optimizer import LocalOptimizer


def train_with(make: Any) -> list[Tensor]:
    """Return the weights after six steps of the optimizer from `make`. In two steps, the last layer has no gradient."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3))
    optimizer = make(model.parameters())
    for step in range(6):
        optimizer.zero_grad()
        hidden = model[:2](torch.randn(8, 5))
        output = hidden if step in (0, 3) else model[2](hidden)
        output.square().mean().backward()
        optimizer.step()
    return [parameter.detach() for parameter in model.parameters()]


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (lambda p: LocalOptimizer(p, "sgd", 0.3), lambda p: torch.optim.SGD(p, 0.3)),
        (lambda p: LocalOptimizer(p, "sgd", 0.3, 0.9), lambda p: torch.optim.SGD(p, 0.3, momentum=0.9)),
        (lambda p: LocalOptimizer(p, "adam", 0.01), lambda p: torch.optim.Adam(p, 0.01)),
    ],
    ids=["sgd", "momentum", "adam"],
)
def test_steps_are_those_of_torch_to_the_bit(ours: Any, theirs: Any):
    for actual, expected in zip(train_with(ours), train_with(theirs), strict=True):
        assert torch.equal(actual, expected)


@pytest.mark.lengthy
def test_training_does_not_load_the_compiler_of_torch():
    code = """
import sys, torch
from fedbucket.networks.pytorch.optimizer import LocalOptimizer
weight = torch.ones(3, requires_grad=True)
for kind in ("sgd", "adam"):
    optimizer = LocalOptimizer([weight], kind, 0.1)
    optimizer.zero_grad()
    weight.square().sum().backward()
    optimizer.step()
assert "torch._dynamo" not in sys.modules
"""
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_fused_adam_differs_only_by_rounding():
    fused = train_with(lambda parameters: LocalOptimizer(parameters, "adam", 0.01, may_fuse=True))
    torch.testing.assert_close(fused, train_with(lambda parameters: torch.optim.Adam(parameters, 0.01)))


def test_weights_in_another_memory_order_are_not_fused():
    weight = torch.zeros(2, 3).T
    weight.grad = torch.tensor([[1.0, 1.0], [-1.0, 1.0], [-1.0, -1.0]])
    LocalOptimizer([weight], "adam", 0.5, may_fuse=True).step()
    torch.testing.assert_close(weight, -0.5 * weight.grad)


@pytest.mark.parametrize("kind", ["sgd", "adamw"])
def test_a_factor_per_row_trains_each_row_as_a_tensor_of_its_own(kind):
    matrix = torch.ones(2, 3, dtype=torch.float64)
    rows = [row.clone() for row in matrix]
    together = LocalOptimizer([matrix], kind, 0.1, rate_factors=[torch.tensor([1.0, 500.0])], damping=0.3)
    apart = LocalOptimizer(rows, kind, 0.1, rate_factors=[1.0, 500.0], damping=0.3)
    for step in range(3):
        for tensor in (matrix, *rows):
            tensor.grad = tensor + step
        together.step()
        apart.step()
    assert torch.allclose(matrix, torch.stack(rows))
