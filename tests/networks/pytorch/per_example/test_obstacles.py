"""A site learns what keeps its model off the vectorised path."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import fedbucket
from fedbucket.networks.pytorch.per_example.path_choice import PathChooser, copy_trained


def branch(x):
    return x if x.sum() > 0 else -x


def select(x):
    return x + x[x > 0].sum()


def through_numpy(x):
    return x + torch.from_numpy(x.detach().numpy())


def numpy_noise(x):
    return x + np.random.rand()


class Network(nn.Module):
    def __init__(self, step):
        super().__init__()
        self.first = nn.Linear(4, 4)
        self.step = step
        self.head = nn.Linear(4, 2)

    def forward(self, x):
        return self.head(self.step(self.first(x)))


class WritesToFlattened(nn.Module):
    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(1, 2, 3, padding=1)

    def forward(self, x):
        images = self.convolution(x.view(-1, 1, 2, 2))
        images.flatten(1).mul_(5)  # this copies if the channels are last
        return images.sum(1).flatten(1)


def find_obstacle(model, inputs=None):
    own_model = copy_trained(model)
    chooser = PathChooser(own_model.make_general_path(model, cross_entropy), own_model)
    return chooser.find_obstacle((torch.ones(1, 4) if inputs is None else inputs, torch.zeros(1).long()))


@pytest.mark.parametrize(
    ("step", "facts"),
    [
        (branch, ["torch.where", "test_obstacles.py", "x.sum() > 0"]),
        (select, ["torch's __getitem__", "x[x > 0]"]),
        (through_numpy, ["torch's numpy", "x.detach().numpy()"]),
        (numpy_noise, ["NumPy"]),
        (nn.RNNCell(4, 4), ["'step'", "RNNCell"]),
        (WritesToFlattened(), ["gradient of", "different"]),
    ],
    ids=["branch", "mask", "numpy", "random numbers", "layer", "wrong gradient"],
)
def test_obstacle_is_named(step, facts):
    obstacle = find_obstacle(Network(step))
    for fact in facts:
        assert fact in obstacle


def test_sparse_inputs_are_named():
    assert "sparse" in find_obstacle(nn.Linear(4, 2), torch.ones(1, 4).to_sparse())


def test_vectorised_model_has_no_obstacle():
    assert find_obstacle(Network(torch.tanh)) is None


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")  # so short a study fits poorly
@pytest.mark.parametrize(("step", "expected"), [(branch, 1), (torch.tanh, 0)])
def test_simulate_reports_the_general_path_once(step, expected, caplog):
    x = torch.randn(90, 4)
    fedbucket.simulate(Network(step), (x, (x[:, 0] > 0).long()), sites=3, rounds=2, baselines=False, quiet=True)
    assert caplog.text.count("one at a time") == expected
    assert caplog.text.count("x.sum() > 0") == expected
