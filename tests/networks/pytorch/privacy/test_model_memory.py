"""One row's effect stays bounded even if the model or its loss keeps state between calls.

The tests cover each kind of data set, both mechanisms, and three paths to per-example gradients: vectorised with hooks
on the layers ("tapped"), vectorised without hooks ("untapped"), and one example at a time ("general").
Training chooses the path by trials on synthetic rows, and records in `verdicts` whether each trial passed.
`own_model` holds those verdicts, and the copy of the weights on which the trials run.
"""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset, default_collate

import fedbucket
from fedbucket.networks.pytorch.per_example.model_state import ModelState
from fedbucket.networks.pytorch.per_example.path_choice import copy_trained
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.networks.pytorch.privacy.dp_sgd import DpSgd, dp_sgd
from fedbucket.networks.pytorch.privacy.one_step import one_step
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from tests.support.federations.connected import EXAMPLES, Federation, poll
from tests.support.neural.tasks import make_task, separable, study, train_rounds, trainer

pytestmark = pytest.mark.lengthy

ROWS = 192
CANARY = 100  # the index of the only row whose input is not zero
WARM_UP = 4  # a model keeps no input during this many calls, so that it looks stateless in the trials
STEPS = 2


class Remembering(nn.Module):
    """Subtracts the state that `remember` stores from its input. Its first output's gradient is that centred input."""

    def __init__(self, remember, path):
        super().__init__()
        self.remember = remember
        self.path = path
        self.layer = nn.Linear(1, 2, bias=False)
        self.layer.weight.data = torch.tensor([[1.0], [0.0]])
        self.buffer = nn.Buffer(torch.zeros(1))
        self.calls = 0
        self.mean = torch.zeros(1)
        self.history = {"inputs": []}

    def forward(self, x):
        if self.path == "general":
            x.sum().item()  # item() cannot be vectorised, so it forces the general path
        centred = x - self.mean - self.buffer - sum(self.history["inputs"])
        self.calls += 1
        if self.calls > WARM_UP:
            self.remember(self, x.detach().mean(0))
        if self.path == "untapped":
            return centred @ self.layer.weight.T  # uses the weight outside its layer, which hooks do not cover
        return self.layer(centred)


class RememberingLoss:
    """Centres a score by its running mean after a warm-up."""

    def __init__(self):
        super().__init__()
        self.calls = 0
        self.mean = torch.zeros(())

    def forward(self, output, _):
        score = output[:, 0].mean()
        loss = (score - self.mean) ** 2
        self.calls += 1
        if self.calls > WARM_UP:
            self.mean = 0.9 * self.mean + 0.1 * score.detach()
        return loss

    __call__ = forward


class RememberingLossModule(RememberingLoss, nn.Module):
    __call__ = nn.Module.__call__


class CountingLoss(nn.CrossEntropyLoss):
    calls = 0

    def forward(self, output, target):
        self.calls += 1
        return super().forward(output, target)


def update_running_mean(model, x):
    model.mean = 0.9 * model.mean + 0.1 * x


def subtract_from_later_inputs(model, x):
    model.register_forward_pre_hook(lambda _, inputs: inputs[0] - x)


MEMORIES = {
    "running mean": update_running_mean,
    "buffer": lambda model, x: setattr(model, "buffer", model.buffer + x),
    "nested list": lambda model, x: model.history["inputs"].append(x),
    "hook": subtract_from_later_inputs,
}
DATA_SETS = {
    "tensors": lambda rows: rows,
    "subset": lambda rows: Subset(rows, range(len(rows))),
    "list": list,
    "collated": list,
}


def make_data(kind, rows=ROWS, canary=CANARY, **own_functions):
    """Return a task and a data set in which only the canary has a gradient."""
    inputs = torch.zeros(rows, 1)
    inputs[canary] = 1000
    dataset = DATA_SETS[kind](TensorDataset(inputs, torch.zeros(rows, dtype=torch.long)))
    functions = {"model": nn.Identity, "data": lambda *_: dataset, "loss": lambda output, _: output[:, 0].sum()}
    if kind == "collated":
        functions["collate"] = default_collate
    return make_task(**functions | own_functions), dataset


def assert_took_path(own_model, path):
    was_vectorised = all(own_model.verdicts.values())
    if path == "general":
        assert not was_vectorised
    else:
        assert was_vectorised


def take_one_step(*arguments, own):
    step = partial(one_step, learning_rate=ROWS, clip_norm=1.0, declared_examples=ROWS, micro_batch=16)
    return step(*arguments, slots=np.arange(ROWS), own_model=own)


def take_dp_sgd_steps(*arguments, own):
    settings = DpSgd(
        clip_norm=1.0,
        noise_multiplier=1.0,
        sampling_probability=1.0,
        steps=STEPS,
        learning_rate=ROWS / STEPS,
        declared_examples=ROWS,
        micro_batch=16,
    )
    # With zeros in place of random numbers, there is no noise.
    return dp_sgd(*arguments, settings, normals=np.zeros, uniforms=np.zeros, own_model=own)


@pytest.mark.parametrize("train", [take_one_step, take_dp_sgd_steps])
@pytest.mark.parametrize("data_set", DATA_SETS)
@pytest.mark.parametrize("path", ["tapped", "untapped", "general"])
@pytest.mark.parametrize("memory", MEMORIES)
def test_one_row_moves_a_step_by_one_clip_norm(memory, path, data_set, train):
    model = Remembering(MEMORIES[memory], path)
    own_model = copy_trained(model)
    task, dataset = make_data(data_set)
    micro_batch = None if data_set == "collated" else 16  # only with None do collated rows share forward passes

    difference = train(model, task.loss, *private_rows(task, dataset, "cpu", micro_batch), own=own_model)

    # The learning rate cancels the division by ROWS, so the difference is minus the canary's clipped gradient.
    assert difference["layer.weight"].ravel() == pytest.approx([-1, 0], abs=0.01)
    assert model.calls == 0  # training restores the model's state, including this counter
    assert_took_path(own_model, path)


@pytest.mark.parametrize("data_set", DATA_SETS)
@pytest.mark.parametrize("path", ["tapped", "general"])
@pytest.mark.parametrize("memory", MEMORIES)
def test_one_row_changes_no_other_prediction_in_evaluation(memory, path, data_set):
    """Every prediction is correct, unless the model remembers the canary and subtracts it from later rows."""
    task, dataset = make_data(data_set, rows=448, canary=300)
    model = Remembering(MEMORIES[memory], path)
    assert count_correct(task, model, dataset, "cpu", slots=np.arange(448)) == 448


@pytest.mark.parametrize("train", [take_one_step, take_dp_sgd_steps])
@pytest.mark.parametrize("data_set", DATA_SETS)
@pytest.mark.parametrize("path", ["tapped", "untapped", "general"])
@pytest.mark.parametrize("kind", [RememberingLoss, RememberingLossModule])
def test_loss_state_does_not_leak_between_rows(kind, path, data_set, train):
    model = Remembering(lambda *_: None, path)
    own_model = copy_trained(model)
    loss = kind()
    task, dataset = make_data(data_set, loss=loss)

    difference = train(model, task.loss, *private_rows(task, dataset, "cpu", micro_batch=16), own=own_model)

    assert difference["layer.weight"].ravel() == pytest.approx([-1, 0], abs=0.01)
    assert loss.calls == 0
    assert loss.mean == 0
    assert_took_path(own_model, path)


def make_linear_task(loss):
    rows = TensorDataset(*separable())

    def data(_, split):
        return rows if split == "train" else None

    return make_task(model=lambda: nn.Linear(4, 2), data=data, loss=loss)


def test_preflight_leaves_the_state_of_a_loss_unchanged():
    loss = CountingLoss()
    settings = study("example")
    trainer(make_linear_task(loss), settings).run_preflight(settings)
    assert loss.calls == 0


def test_a_loss_keeps_its_state_without_privacy():
    loss = CountingLoss()
    train_rounds(make_linear_task(loss), study("none"))
    assert loss.calls > 0


def test_restoring_a_loss_skips_its_connection(tmp_path):
    """A loss object may refer to the study's connection, whose state must not be rolled back with the loss's state."""
    model = nn.Linear(4, 2)
    fedbucket.new_from_model(tmp_path / "loop", model, EXAMPLES, rounds=2)
    federation = Federation(tmp_path)
    loss = CountingLoss()
    loss.connection = federation.connect()

    assert poll(loss.connection).train(model, separable(300), loss.forward)
    assert loss.calls == 0
    assert federation.count_charges() == 1

    with ModelState(model, loss=loss).isolate():
        loss.connection.trainer.has_exposed_weights = "changed"
    assert loss.connection.trainer.has_exposed_weights == "changed"
