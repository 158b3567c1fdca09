"""The tuned trainer of local-only and pooled models."""

from copy import deepcopy
from itertools import count

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from fedbucket.comparisons.baselines.networks.folds import choose_folds
from fedbucket.comparisons.baselines.networks.rival_steps import Descent, RivalModel, RivalSetup
from fedbucket.comparisons.baselines.networks.rivals import train_rival
from fedbucket.comparisons.baselines.networks.work import Allowance, estimate_cost
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import TrainSettings
from fedbucket.protocol.weights import layout


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


def make_task(build, loss):
    return task_of({"model": build, "data": print, "loss": loss}, version="")


def train(build, loss, inputs, targets, **setup):
    module, _ = train_rival(make_task(build, loss), TensorDataset(inputs, targets), Allowance(60), RivalSetup(**setup))
    return module


def test_folds_divide_the_events_evenly():
    events = (torch.arange(200) < 9).float()
    folds = choose_folds(torch.stack([torch.rand(200), events], dim=1))
    assert [events[fold.validation].sum() for fold in folds] == [3, 3, 3]


@pytest.mark.lengthy
@pytest.mark.parametrize("row", range(4))
def test_an_invalid_label_gives_no_half_trained_model(row):
    inputs = torch.randn(1200, 3)
    labels = inputs.argmax(dim=1)
    labels[row] = -1
    with pytest.raises(TaskError, match="out of bounds"):
        train(lambda: nn.Linear(3, 3), functional.cross_entropy, inputs, labels)


def test_a_person_stays_on_one_side():
    persons = np.arange(200) // 4
    (fold,) = choose_folds(torch.rand(200, 1), persons)
    assert len(fold.validation) == 40
    assert not set(persons[fold.fitted]) & set(persons[fold.validation])


@pytest.mark.lengthy
def test_two_events_are_not_memorised():
    inputs = torch.randn(1000, 30)
    events = (torch.arange(1000) % 20 == 0).float()[:, None]
    loss = nn.BCEWithLogitsLoss()
    module = train(
        lambda: nn.Sequential(nn.Linear(30, 16), nn.ReLU(), nn.Linear(16, 1)), loss, inputs[:40], events[:40]
    )
    assert loss(module(inputs[40:]), events[40:]) < 0.4  # twice the loss of a constant


@pytest.mark.lengthy
def test_cox_loss_gets_whole_batches_even_without_events():
    def cox(output, target):
        assert len(output) >= 16
        order = target[:, 0].argsort(descending=True)
        risks = output[order, 0]
        return (risks.logcumsumexp(0) - risks)[target[order, 1] == 1].mean()

    inputs = torch.randn(321, 2)
    times = torch.empty(321).exponential_() / (2 * inputs[:, 0]).exp()
    targets = torch.stack([times, torch.rand(321) < 0.1], dim=1)
    module = train(lambda: nn.Linear(2, 1), cox, inputs, targets, train=TrainSettings(learning_rate=1, batch_size=16))
    assert module.weight[0, 0] > 1


def take_one_step(build, inputs):
    dataset = TensorDataset(inputs, torch.randn(len(inputs), 1))
    model = RivalModel(make_task(build, functional.mse_loss), dataset, RivalSetup())
    descent = Descent(model, model.initial_state, torch.arange(len(inputs)), rate=0.01)
    descent.advance(1, lambda: False)
    return {name: (value - model.initial_state[name]).abs().max().item() for name, value in descent.state.items()}


def test_batch_statistics_are_usable_at_once():
    changes = take_one_step(lambda: nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1)), 100 + torch.randn(20, 2))
    assert changes["0.running_mean"] == pytest.approx(100, abs=1)


def test_pretrained_weights_take_smaller_steps():
    encoder = nn.Linear(32, 32)
    encoder.weight.data = 0.03 * torch.randn(32, 2) @ torch.randn(2, 32)
    changes = take_one_step(lambda: nn.Sequential(deepcopy(encoder), nn.Linear(32, 1)), torch.randn(20, 32))
    assert changes["1.weight"] == pytest.approx(0.01, rel=0.01)
    assert changes["0.weight"] < 0.001


def test_initial_weights_that_cannot_be_improved_are_kept():
    inputs = torch.randn(10, 1)
    initial = layout.dump({"weight": np.float32([[7]])}, {})
    module = train(lambda: nn.Linear(1, 1, bias=False), functional.mse_loss, inputs, 7 * inputs, initial=initial)
    assert module.weight.item() == 7


def test_a_regression_does_not_depend_on_the_unit_of_its_targets():
    inputs = torch.randn(200, 3)
    targets = 20 + 5 * inputs[:, :1] + torch.randn(200, 1)

    def build():
        return nn.Sequential(nn.Linear(3, 16), nn.ReLU(), nn.Linear(16, 1))

    in_thousands = train(build, functional.mse_loss, inputs, targets)
    in_units = train(build, functional.mse_loss, inputs, 1000 * targets)
    other_inputs = 2 * torch.randn(200, 3)
    difference = in_units(other_inputs) / 1000 - in_thousands(other_inputs)
    assert difference.square().mean() < 0.5


def train_briefly(allowance):
    """Return a model that could train for much longer, whether it was cut short, and its work."""
    inputs = torch.linspace(-2, 2, 500)[:, None]
    dataset = TensorDataset(inputs, (3 * inputs).sin())
    steps = []

    def loss(output, target):
        steps.append(output.requires_grad)
        return functional.mse_loss(output, target)

    task = make_task(lambda: nn.Sequential(nn.Linear(1, 16), nn.Tanh(), nn.Linear(16, 1)), loss)
    module, is_cut_short = train_rival(task, dataset, allowance)
    return module, is_cut_short, sum(steps) * estimate_cost(task, module, dataset, "cpu").of_step(64)


def test_the_limit_of_work_includes_the_final_training():
    _, is_cut_short, work = train_briefly(Allowance(0.05))
    assert is_cut_short
    assert 0.025 < work < 0.055


def test_a_long_study_allows_more_work():
    *_, work = train_briefly(Allowance(0.05, passes=3000))
    assert work > 0.1


def test_a_slow_machine_trains_the_same_model(monkeypatch):
    usual, *_ = train_briefly(Allowance(0.05))
    for clock in ("monotonic", "perf_counter", "time"):
        monkeypatch.setattr(f"time.{clock}", count(step=1000).__next__)
    slow, *_ = train_briefly(Allowance(0.05))
    torch.testing.assert_close(slow.state_dict(), usual.state_dict(), rtol=0, atol=0)


def test_a_convolution_costs_by_its_positions():
    def estimate(side):
        task = make_task(lambda: nn.Conv2d(8, 8, 3, padding=1), functional.mse_loss)
        images = torch.zeros(4, 8, side, side)
        return estimate_cost(task, task.model(seed=0), TensorDataset(images, images), "cpu").per_example

    assert estimate(64) == pytest.approx(16 * estimate(16), rel=0.01)


def test_a_loss_that_is_never_finite_is_an_error():
    with pytest.raises(TaskError, match="NaN"):
        train(lambda: nn.Linear(1, 1), functional.mse_loss, torch.full((9, 1), torch.nan), torch.ones(9, 1))
