"""Small tasks as functions, and several rounds of one client's real training."""

from pathlib import Path

import numpy as np
import torch

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.networks.pytorch.metrics.evaluation import evaluate
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.weights import load_into
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.weights import layout
from tests.support.settings import client_settings, federation_settings

_BUDGET = {"epsilon": 8.0, "delta": 1e-5, "clip_norm": 1.0}
PRIVACY = {
    "none": {"mechanism": "none"},
    "dp-sgd": {"mechanism": "dp-sgd", "sampling_probability": 0.5} | _BUDGET,
    "example": {"mechanism": "ornstein-uhlenbeck", "unit": "example"} | _BUDGET,
    "client": {"mechanism": "ornstein-uhlenbeck", "unit": "client"} | _BUDGET,
}


def study(privacy, examples=96, rounds=3, **train):
    return federation_settings(
        rounds=rounds,
        quorum=1,
        privacy=PRIVACY[privacy],
        train={"learning_rate": 1.0} | train,
        client=[{"id": "alder", "examples": examples}],
    )


def make_task(**functions):
    return task_of(functions, version="1")


def trainer(task, settings, deployed=False):
    """Return alder's local training. With `deployed`, it logs its warnings about the data, as at a real site."""
    random = np.random.default_rng(0)
    client = client_settings("alder", settings)
    return LocalTraining(
        client, Path(), random.standard_normal, random.random, load=lambda *_: task, logs_data_warnings=deployed
    )


def assignment(settings, model, round_=0, is_first=False):
    agreement = client_settings("alder", settings).agreement[0]
    mechanism = mechanism_of(settings, "alder")
    return Assignment(agreement, settings, round_, model, mechanism, NO_CHECKPOINTS, is_first)


def train_rounds(task, settings):
    """Return the module after the preflight and all rounds. Only DP-SGD's own noise is added."""
    training = trainer(task, settings)
    model = initial_model(task, settings)
    training.run_preflight(settings)
    for round_ in range(settings.rounds):
        update = training(assignment(settings, model, round_))
        weights = layout.load(model)
        updated = {
            name: (weights[name] + change).astype(weights[name].dtype) for name, change in update.difference.items()
        }
        # A tied weight is another name for the same tensor, so it gets the same new value.
        updated |= {name: updated[source_name] for name, source_name in update.tied.items() if source_name in updated}
        # Without DP, training may return the new weights themselves (`update.weights`) instead of a difference.
        model = layout.dump({**weights, **updated, **update.weights}, layout.layout_of(model).metadata)
    module = task.model(seed=0)
    load_into(module, model)
    return module


def final_metrics(task, settings):
    return evaluate(task, train_rounds(task, settings), task.data("", "test"), "cpu")


def separable(rows=96, columns=4):
    """Return random inputs, and binary labels that a linear model can predict exactly."""
    inputs = torch.randn(rows, columns, generator=torch.Generator().manual_seed(rows))
    scores = inputs[:, 0] + inputs[:, -1]
    labels = torch.where(scores > 0, 1, 0)
    return inputs, labels
