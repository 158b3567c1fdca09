"""Small networks with pretrained batch normalisation, and one site's round of FedAvg on them."""

from dataclasses import replace

import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from tests.support.neural.tasks import assignment, make_task, trainer
from tests.support.settings import federation_settings

AUTOMATIC = {"optimizer": "adamw", "learning_rate": 0.0025, "auto_rates": True, "moment_weights": True}
WIDTH = 32


def study(batch_size=5, **train):
    roster = [{"id": site, "examples": 40} for site in ("alder", "birch")]
    train = AUTOMATIC | {"batch_size": batch_size, "fedavg_version": 3} | train
    return federation_settings(rounds=20, client=roster, train=train)


def build_backbone(affine=True):
    """Return layers that look trained, whatever the seed."""
    generator = torch.Generator().manual_seed(0)
    backbone = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.BatchNorm1d(WIDTH, affine=affine), nn.Tanh())
    low_rank = torch.randn(WIDTH, 2, generator=generator) @ torch.randn(2, WIDTH, generator=generator)
    backbone[0].weight.data = 0.1 * low_rank
    if affine:
        backbone[1].weight.data = 0.5 + torch.rand(WIDTH, generator=generator)
    return backbone


def build_pretrained():
    return nn.Sequential(build_backbone(), nn.Linear(WIDTH, 2))


def build_with_new_first_layer():
    model = nn.Sequential(build_backbone(), build_backbone(), nn.Linear(WIDTH, 2))
    model[0][0] = nn.Linear(WIDTH, WIDTH, bias=False)
    return model


def draw_rows():
    inputs = torch.randn(40, WIDTH, generator=torch.Generator().manual_seed(1))
    return inputs, (inputs[:, 0] > 0).long()


def train_round(build, settings, round_, rows, checkpointer=NO_CHECKPOINTS):
    task = make_task(model=build, data=lambda *_: TensorDataset(*rows))
    model = initial_model(task, settings)
    assigned = replace(assignment(settings, model, round_), checkpointer=checkpointer)
    return model, trainer(task, settings)(assigned).weights
