"""PyTorch's losses get matching shapes, and a warning of the user's own loss is shown once."""

import warnings

import pytest
import torch
from torch import nn
from torch.nn import functional

import fedbucket
from fedbucket.networks.pytorch.user_task import repeated_warnings
from fedbucket.networks.pytorch.user_task.task import task_of

INPUTS = torch.randn(90, 5, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS.sum(dim=1)


@pytest.fixture(autouse=True)
def forget_shown_warnings(monkeypatch):
    monkeypatch.setattr(repeated_warnings, "_shown", set())


def count_shape_warnings(outputs, loss, **options):
    with warnings.catch_warnings(record=True, action="always") as caught:
        data = (INPUTS, TARGETS)
        fedbucket.simulate(nn.Linear(5, outputs), data, loss, sites=3, rounds=3, baselines=False, quiet=True, **options)
    return sum("incorrect results" in str(warning.message) for warning in caught)


@pytest.mark.parametrize("loss", [nn.MSELoss(), nn.L1Loss(), nn.HuberLoss(), functional.smooth_l1_loss])
@pytest.mark.parametrize("shapes", [((4, 1), (4,)), ((4,), (4, 1)), ((1, 1), (1,))])
def test_a_column_is_matched_with_a_flat_vector(loss, shapes):
    task = task_of({"model": nn.Identity, "data": lambda *_: None, "loss": loss}, version="")
    output, target = (TARGETS[: shape[0]].reshape(shape) for shape in shapes)
    assert task.loss(output, target) == 0


@pytest.mark.lengthy
def test_a_private_regression_has_no_warning():
    assert count_shape_warnings(1, nn.MSELoss()) == 0


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{}, {"epsilon": None, "local_epochs": 1}])
def test_a_mismatch_in_an_own_loss_is_shown_once(options):
    assert count_shape_warnings(3, lambda output, target: functional.mse_loss(output, target[:, None]), **options) == 1
