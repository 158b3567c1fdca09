"""A loss that broadcasts (n, 1) against (n,) is refused with its cause, wherever it would get whole batches."""

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol.errors import UnsupportedModel
from tests.support.neural.tasks import assignment, make_task, trainer
from tests.support.settings import PRIVATE, federation_settings

CAUSE = r"shape \(n, 1\) against one of shape \(n,\)"
INPUTS = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS[:, 0]


class TwoOutputs(nn.Linear):
    def __init__(self):
        super().__init__(3, 2)

    def forward(self, inputs):
        return super().forward(inputs).split(1, dim=1)


def build_linear():
    return nn.Linear(3, 1)


def squared_error(output, target):
    return (output - target).square().mean()


def gaussian(output, target):
    mean, log_variance = output
    return ((mean - target).square() / log_variance.exp() + log_variance).mean()


def half_broadcast(output, target):
    return squared_error(output[0][:, 0], target) + squared_error(output[1], target)


def ranking(output, target):
    return functional.softplus(-(output - output[:, 0]) * (target[:, None] - target).sign()).mean()


def cox(output, time):
    at_risk = time[:, None] <= time
    return ((at_risk * output[:, 0].exp()).sum(dim=1).log() - output[:, 0]).mean()


def study(**sections):
    return federation_settings(client=[{"id": site, "examples": 40} for site in ("alder", "birch")], **sections)


def task_with(loss, build=build_linear, targets=TARGETS):
    return make_task(model=build, data=lambda *_: TensorDataset(INPUTS, targets), loss=loss, metrics=lambda *_: {})


BROADCASTING = {
    "by hand": task_with(squared_error),
    "wrapped": task_with(lambda output, target: functional.mse_loss(output, target).sqrt()),
    "squeezed output": task_with(lambda output, target: squared_error(output.squeeze(), target), targets=INPUTS[:, :1]),
    "labels": task_with(
        lambda output, label: (functional.softplus(output) - label * output).mean(), targets=(TARGETS > 0).long()
    ),
    "mean and variance": task_with(gaussian, TwoOutputs),
    "one of two outputs": task_with(half_broadcast, TwoOutputs),
}
PAIRED = {
    "same shape": task_with(squared_error, targets=INPUTS[:, :1]),
    "squeezed": task_with(lambda output, target: squared_error(output.squeeze(-1), target)),
    "reshaped": task_with(lambda output, target: squared_error(output, target.view_as(output))),
    "built in": task_with(nn.MSELoss()),
    "ranking": task_with(ranking),
    "cox": task_with(cox),
    "without targets": task_with(lambda output, _: (output - output[:, 0]).abs().mean() + output.square().mean()),
    "distributions": task_with(lambda output, target: squared_error(output[:, 0].sort()[0], target.sort()[0])),
}


def train_first_round(task, settings):
    return trainer(task, settings)(assignment(settings, initial_model(task, settings), is_first=True))


@pytest.mark.parametrize("name", BROADCASTING)
def test_the_preflight_and_the_first_round_refuse(name):
    with pytest.raises(UnsupportedModel, match=CAUSE):
        trainer(BROADCASTING[name], study()).run_preflight(study())
    with pytest.raises(UnsupportedModel, match=CAUSE):
        train_first_round(BROADCASTING[name], study())


@pytest.mark.parametrize("name", PAIRED)
def test_other_losses_train(name):
    assert train_first_round(PAIRED[name], study()).weights.keys() == {"weight", "bias"}


def test_privacy_per_example_accepts_it():
    settings = study(privacy=PRIVATE | {"unit": "example"})
    assert trainer(BROADCASTING["by hand"], settings).run_preflight(settings).shapes["weight"] == (1, 3)


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_a_script_is_corrected_or_refused():
    sites = {"alder": (INPUTS, TARGETS), "birch": (-INPUTS, -TARGETS)}
    options = {"epsilon": None, "local_epochs": 2, "baselines": False, "quiet": True}
    run = fedbucket.simulate(build_linear(), sites, squared_error, **options)
    assert run.model().weight[0].tolist() == pytest.approx([1, 0, 0], abs=0.1)
    with pytest.raises(fedbucket.FedbucketError, match=CAUSE):
        fedbucket.simulate(TwoOutputs(), sites, gaussian, **options)
