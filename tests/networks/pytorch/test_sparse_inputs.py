"""A linear model of sparse inputs gets a higher rate, under `train.fedavg_version = 3`."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol.tuning_record import read_tensor_rates
from fedbucket.protocol.weights import layout
from tests.support.neural.tasks import assignment, make_task, trainer
from tests.support.settings import federation_settings

AUTOMATIC = {"optimizer": "adamw", "learning_rate": 0.0025, "auto_rates": True, "moment_weights": True}
WORDS = 1000
SHARED_FACTOR = 1.5  # of an output layer that shares its second moment


def build_linear(classes=64):
    return nn.Linear(WORDS, classes)


def measure_factor(build, words, **train):
    """Return the bias's rate relative to the study's. Adam's first step has the rate as its root mean square."""
    inputs = torch.zeros(40, WORDS)
    inputs[:, :words] = 1
    roster = [{"id": site, "examples": 40} for site in ("alder", "birch")]
    settings = federation_settings(client=roster, train=AUTOMATIC | {"batch_size": 40, "fedavg_version": 3} | train)
    task = make_task(model=build, data=lambda *_: TensorDataset(inputs, torch.zeros(40, dtype=torch.long)))
    model = initial_model(task, settings)
    weights = trainer(task, settings)(assignment(settings, model)).weights

    name = max(name for name in weights if name.endswith("bias"))
    steps = weights[name] - layout.load(model)[name]
    chosen = read_tensor_rates(layout.layout_of(model).metadata)
    rate = settings.train.learning_rate if chosen is None else SHARED_FACTOR * chosen.rates[name]
    return np.sqrt(np.square(steps).mean()) / rate


@pytest.mark.parametrize(("words", "factor"), [(0, 1), (1, 6), (8, 5), (50, 2), (200, 1), (WORDS, 1)])
def test_the_rate_follows_the_share_of_non_zero_inputs(words, factor):
    assert measure_factor(build_linear, words) == pytest.approx(factor, rel=1e-3)


@pytest.mark.parametrize(("classes", "factor"), [(2, 1), (4, 2)])
def test_few_classes_limit_the_rate(classes, factor):
    assert measure_factor(lambda: build_linear(classes), words=8) == pytest.approx(factor, rel=1e-3)


def test_the_inputs_count_as_the_layer_gets_them():
    dense = measure_factor(lambda: nn.Sequential(nn.Sigmoid(), build_linear()), words=8)
    assert dense == pytest.approx(1, rel=1e-3)


def test_a_hidden_layer_keeps_the_rate():
    def build():
        return nn.Sequential(build_linear(), nn.Linear(64, 64))

    assert measure_factor(build, words=8) == pytest.approx(1, rel=1e-3)


def test_a_chosen_rate_stays():
    assert measure_factor(build_linear, words=8, learning_rate=0.01) == pytest.approx(1, rel=1e-3)
