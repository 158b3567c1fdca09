"""A kernel that looks random is new only if it also has the size of a usual initialisation."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from fedbucket.networks.tasks.pretrained import find_pretrained
from fedbucket.networks.tasks.training_plan import add_training_plan
from fedbucket.protocol.tuning_record import read_tensor_rates
from tests.support.settings import PRIVATE, federation_settings

RANDOM = np.random.default_rng(0)
BACKBONE = {"stem.weight": RANDOM.normal(size=(32, 2)) @ RANDOM.normal(size=(2, 32))}
GROWN = RANDOM.normal(scale=0.9, size=(32, 1, 3, 3))
WIDE = RANDOM.normal(size=(240, 1, 5, 5))
AUTOMATIC = {"optimizer": "adamw", "learning_rate": 0.0025, "auto_rates": True, "moment_weights": True}
SHAPES = [(16, 1, 3, 3), (64, 1, 7, 7), (96, 24, 3, 3), (2, 32, 1, 1), (256, 24, 1, 1), (32, 8, 5), (8, 4, 3, 3, 3)]
SCHEMES = {
    "pytorch": partial(nn.init.kaiming_uniform_, a=5**0.5),
    "lecun": partial(nn.init.kaiming_normal_, nonlinearity="linear"),
    "he": nn.init.kaiming_normal_,
    "he, leaky": partial(nn.init.kaiming_uniform_, a=0.2),
    "he, fan out": partial(nn.init.kaiming_normal_, mode="fan_out"),
    "glorot": nn.init.xavier_uniform_,
    "glorot, relu": partial(nn.init.xavier_normal_, gain=2**0.5),
    "orthogonal": nn.init.orthogonal_,
    "small": partial(nn.init.normal_, std=0.001),
    "detector": partial(nn.init.normal_, std=0.01),
    "transformer": partial(nn.init.trunc_normal_, std=0.02),
}


def is_new(kernel):
    return "layer.weight" not in find_pretrained(BACKBONE | {"layer.weight": kernel})


@pytest.mark.parametrize("scheme", SCHEMES)
def test_fresh_kernels_are_new_in_both_layouts(scheme):
    torch.manual_seed(0)
    for shape in SHAPES:
        kernel = SCHEMES[scheme](torch.empty(shape)).numpy()
        assert is_new(kernel), shape
        assert is_new(kernel.T), shape


@pytest.mark.parametrize("kernel", [GROWN, GROWN.T, GROWN / 200, GROWN.reshape(32, 1, 9), WIDE])
def test_a_kernel_of_another_size_is_pretrained(kernel):
    assert not is_new(kernel)


@pytest.mark.parametrize("shape", [(10, 32), (1, 17, 32)])
def test_a_head_or_a_table_of_positions_may_have_any_size(shape):
    assert is_new(np.random.default_rng(1).normal(size=shape))


def test_an_odd_size_alone_does_not_make_a_model_pretrained():
    assert find_pretrained({"layer.weight": GROWN}) == []


def plan_pretrained(settings):
    return read_tensor_rates(add_training_plan(settings, BACKBONE | {"layer.weight": GROWN}, {})).pretrained


def test_fedavg_checks_the_sizes():
    settings = federation_settings(train=AUTOMATIC | {"fedavg_version": 3})
    assert plan_pretrained(settings) == ("layer.weight", "stem.weight")


def test_private_fine_tuning_checks_the_sizes():
    strategy = {"name": "fedadam", "learning_rate": 0.015, "self_tuning": True, "tuning_version": 2}
    sections = {"rounds": 20, "privacy": PRIVATE | {"unit": "example"}, "train": {"learning_rate": 1.0}}
    assert plan_pretrained(federation_settings(strategy=strategy, **sections)) == ("layer.weight", "stem.weight")
    recorded = federation_settings(strategy=strategy | {"pretrained": ["stem.weight"]}, **sections)
    assert plan_pretrained(recorded) == ("stem.weight",)
