"""Weights of 16 bits take steps that are far below their precision, within a round and across rounds."""

import time

import numpy as np
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.aggregator.rounds import start
from fedbucket.networks.pytorch.optimizer import LocalOptimizer
from fedbucket.protocol import keys
from fedbucket.protocol.errors import DifferentContent
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.tuning_record import RATES
from fedbucket.protocol.weights import layout
from tests.support.settings import federation_settings

DTYPES = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)


class Offset(nn.Module):
    def __init__(self, dtype):
        super().__init__()
        self.value = nn.Parameter(torch.full((1,), 8.0, dtype=dtype))  # its next smaller float16 is 0.004 away

    def forward(self, inputs):
        return self.value.float() + 0 * inputs


def descend(weight, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        weight.sum().backward()
        optimizer.step()


@DTYPES
@pytest.mark.parametrize("kind", ["sgd", "adam"])
def test_small_steps_add_up_and_the_weight_keeps_its_type(dtype, kind):
    weight = Offset(dtype).value
    descend(weight, LocalOptimizer([weight], kind, 0.001), steps=250)
    assert weight.dtype == dtype
    assert weight.item() == 7.75


def test_a_weight_that_is_set_between_steps_is_not_overwritten():
    weight = Offset(torch.bfloat16).value
    optimizer = LocalOptimizer([weight], "sgd", 0.25)
    weight.data.fill_(2.0)
    descend(weight, optimizer, steps=1)
    assert weight.item() == 1.75


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:.*no differential privacy")
@DTYPES
def test_steps_that_no_single_round_can_show_reach_the_global_model(dtype):
    def train(dtype):
        sites = dict.fromkeys(["north", "south"], (torch.ones(8, 1), torch.zeros(8, 1)))
        options = {"epsilon": None, "local_epochs": 1, "rounds": 40, "learning_rate": 0.001}
        run = fedbucket.simulate(Offset(dtype), sites, nn.MSELoss(), baselines=False, quiet=True, **options)
        return run.model().value.item()

    exact = train(torch.float32)
    assert exact < 7.98
    assert train(dtype) == pytest.approx(torch.tensor(exact).to(dtype).item(), abs=0.004)


def test_a_started_study_keeps_its_rates():
    def dump(value, rate):
        return layout.dump({"w": np.full(2, value, np.float32)}, {RATES: f'{{"rates": {{"w": {rate}}}}}'})

    store = MemoryStore(time.time)
    settings = federation_settings()
    earlier = dump(1.5, rate=0.14)
    start(store, settings, earlier)
    start(store, settings, dump(1.5, rate=0.005))
    assert store.read(str(keys.Model(settings.name, 0))) == earlier
    with pytest.raises(DifferentContent):
        start(store, settings, dump(2.5, rate=0.005))
