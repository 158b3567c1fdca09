"""Models without any layer of fedbucket, and examples in their own units."""

import math

import torch
from torch import nn

from fedbucket.networks.pytorch.user_task.script_model import build_initial_model
from fedbucket.protocol.weights import layout
from fedbucket.studies.create.external import ExternalRequest, draft_settings

CENTRES = torch.tensor([2010, 50_000, 0.02])
SCALES = torch.tensor([3, 12_000, 0.004])
TARGET_CENTRES = torch.tensor([42.0, 3e6])
TARGET_SCALES = torch.tensor([0.02, 1e6])


def draw_standard(count):
    return torch.randn(count, 3, generator=torch.Generator().manual_seed(count))


def draw_amounts(count):
    """Return raw inputs with gaps, and two targets in very different units."""
    standard = draw_standard(count)
    inputs = CENTRES + SCALES * standard
    inputs[::20, 0] = math.nan
    return inputs, TARGET_CENTRES + TARGET_SCALES * standard[:, 1:]


def build_linear():
    return nn.Sequential(nn.Linear(3, 2))


class Towers(nn.Module):
    """Its head is declared first, and gets an embedding and a learned value beside a raw column."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(4 + 2 + 1, 1)
        self.codes = nn.Embedding(30, 4)
        self.tower = nn.Linear(2, 2)

    def forward(self, numbers, codes):
        return self.head(torch.cat([self.codes(codes), self.tower(numbers[:, :2]), numbers[:, 2:]], dim=1)).squeeze(1)


def build_first_model(model, loss=nn.functional.cross_entropy, epsilon=4.0, **options):
    """Return the weights of the initial model that `new_from_model` would write."""
    request = ExternalRequest(b"", {"north": 1000}, epsilon, unit="example", **options)
    return layout.load(build_initial_model(model, draft_settings("study", request), loss).content)


class WideAndDeep(nn.Module):
    """Its first output is the sum of two layers, and its second has a layer of its own."""

    def __init__(self):
        super().__init__()
        self.deep = nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 1))
        self.wide = nn.Linear(3, 1)
        self.second = nn.Linear(3, 1)

    def forward(self, inputs):
        return torch.cat([self.deep(inputs) + self.wide(inputs), self.second(inputs)], dim=1)
