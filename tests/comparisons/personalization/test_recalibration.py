"""Recalibration changes only a layer that produces the outputs, and pretrained weights take small steps."""

import copy
import itertools

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedbucket.comparisons.personalization.networks.adaptation import adapt_module
from fedbucket.comparisons.personalization.networks.recalibration import recalibrate
from fedbucket.networks.pytorch.user_task.task import task_of


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def apply(model, inputs, targets, loss):
    task = task_of({"model": lambda: model, "data": print, "loss": loss}, "")
    return recalibrate(task, model, TensorDataset(inputs, targets), "cpu", lambda: False)


@pytest.mark.parametrize(("layer", "sizes", "shape"), [(nn.Linear, (3, 2), (3,)), (nn.Conv2d, (3, 2, 1), (3, 2, 2))])
def test_a_known_factor_and_shift_are_recovered(layer, sizes, shape):
    model = layer(*sizes)
    inputs = torch.randn(4000, *shape)
    risks = (3 * model(inputs).detach() - 1).sigmoid()
    assert apply(model, inputs, risks, nn.BCEWithLogitsLoss())
    assert torch.allclose(model(inputs).sigmoid(), risks, atol=0.02)


def test_a_negative_loss_is_minimised():
    model = nn.Linear(2, 1)
    inputs = torch.randn(300, 2)
    counts = torch.poisson((model(inputs).detach() + 4).exp())
    apply(model, inputs, counts, nn.PoissonNLLLoss())
    assert model(inputs).exp().mean().item() == pytest.approx(counts.mean().item(), rel=0.02)


def test_a_site_without_events_keeps_a_plausible_risk():
    model = nn.Linear(1, 1)
    model.bias.data.fill_(-4)  # a risk of 1.8 %
    apply(model, torch.zeros(50, 1), torch.zeros(50, 1), nn.BCEWithLogitsLoss())
    assert 0.005 < model.bias.sigmoid() < 0.015


@pytest.mark.parametrize("ending", ["sigmoid", "in place", "frozen", "tied"])
def test_other_endings_are_left_alone(ending):
    first = nn.Linear(2, 2)
    frozen = nn.Linear(2, 2).requires_grad_(requires_grad=False)
    endings = {"sigmoid": nn.Sigmoid(), "in place": nn.ReLU(inplace=True), "frozen": frozen, "tied": first}
    model = nn.Sequential(first, endings[ending])
    inputs = torch.randn(100, 2)
    before = model(inputs).detach()
    assert not apply(model, inputs, 3 * before + 1, nn.MSELoss())
    assert torch.equal(model(inputs), before)


@pytest.mark.lengthy
def test_pretrained_weights_take_smaller_steps_than_a_new_head():
    model = nn.Sequential(nn.Linear(400, 300), nn.Linear(300, 1), nn.Tanh())
    model[0].weight.data += 0.02 * torch.randn(300, 1) * torch.randn(400)  # training leaves such a dominant direction
    inputs = torch.randn(90, 1) * torch.randn(400) / 20
    task = task_of({"model": print, "data": print, "loss": nn.L1Loss()}, "")
    own = copy.deepcopy(model)
    calls = itertools.count()
    adapt_module(task, own, TensorDataset(inputs, inputs[:, :1].sign()), is_overdue=lambda: next(calls) > 40)
    base, head = ((own[index].weight - model[index].weight).abs().mean() for index in (0, 1))
    assert 0 < base < head / 4
