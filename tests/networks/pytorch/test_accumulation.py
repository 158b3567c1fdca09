"""Gradient accumulation and bfloat16 in the built-in trainer."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedbucket.networks.pytorch.local_epochs.accumulation import accumulate_gradient, limit_micro_batch
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import TrainSettings
from tests.support.neural.tasks import make_task, separable, study, train_rounds

X, Y = separable()
IGNORED_LABEL = -100  # torch's default `ignore_index`


def train(labels=Y, **settings):
    """Return the trained module, and the outputs of its training passes."""
    outputs = []

    def record_output(layer, _, output):
        if layer.training:
            outputs.append(output)

    def model():
        layer = nn.Linear(4, 2)
        layer.register_forward_hook(record_output)
        return layer

    task = make_task(model=model, data=lambda *_: TensorDataset(X, labels))
    return train_rounds(task, study("none", **settings)), outputs


@pytest.mark.parametrize(
    "labels", [Y, Y.masked_fill(X[:, 1] > -0.5, IGNORED_LABEL)], ids=["all count", "most are ignored"]
)
@pytest.mark.parametrize(
    "settings", [{}, {"batch_size": 40, "local_epochs": 2, "proximal_mu": 0.5, "gradient_clip": 0.3}]
)
def test_accumulation_takes_the_steps_of_whole_batches(settings, labels):
    accumulated, outputs = train(labels, micro_batch=7, **settings)
    assert max(map(len, outputs)) == 7
    whole_batches, _ = train(labels, **settings)
    torch.testing.assert_close(accumulated.weight, whole_batches.weight)


@pytest.mark.parametrize("settings", [{}, {"micro_batch": 32}])
def test_bfloat16_keeps_float32_weights(settings):
    module, outputs = train(precision="bfloat16", **settings)
    assert {output.dtype for output in outputs} == {torch.bfloat16}
    full_precision, _ = train()
    torch.testing.assert_close(module.weight, full_precision.weight, atol=0.02, rtol=0)


def test_client_micro_batch_applies_only_with_accumulation():
    assert limit_micro_batch(study("none").train, own_limit=8).micro_batch is None
    assert limit_micro_batch(study("none", micro_batch=32).train, own_limit=8).micro_batch == 8


def test_the_defaults_stay_out_of_the_settings_digest():
    assert not {"micro_batch", "precision", "batch_norm"} & study("none").train.model_dump().keys()


@pytest.mark.parametrize(("name", "value"), [("micro_batch", 8), ("precision", "bfloat16")])
def test_per_example_training_refuses_ignored_settings(name, value):
    with pytest.raises((SettingsError, ValueError), match=f"train.{name}"):
        study("dp-sgd", **{name: value})


def test_the_sum_of_float16_losses_does_not_overflow():
    model = nn.Linear(1, 1, bias=False, dtype=torch.float16)
    dataset = TensorDataset(torch.zeros(64, 1).half(), torch.full((64, 1), 50.0).half())
    task = Task(Path("task.py"), SimpleNamespace(loss=nn.functional.mse_loss))
    settings = TrainSettings(learning_rate=0.1, batch_size=64, micro_batch=32)
    assert accumulate_gradient(task, model, dataset, range(64), settings, "cpu") == 2500
