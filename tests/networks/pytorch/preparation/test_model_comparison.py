"""When a site compares its examples with the global model, and that this has no other effect."""

import math
import random
import sys
import warnings
from itertools import count
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.comparisons import read_comparisons
from fedbucket.client.privacy.noise import system_normals, system_uniforms
from fedbucket.networks.pytorch.preparation.model_comparison import ModelComparison
from fedbucket.networks.pytorch.preparation.schedule import can_have_learned
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol import keys
from fedbucket.protocol.settings import ClientSettings, FederationSettings, read_federation, validate
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout

EVENTS = torch.arange(60) % 2
CLASSES = torch.arange(60) % 3
SIGNS = 2.0 * EVENTS[:, None] - 1
AGREEMENT = {"federation": "trial", "task": "task.py", "mechanisms": ["none"]}
CLIENT = validate(ClientSettings, {"id": "north", "data": "rows", "agreement": [AGREEMENT]}, "test")


def assign(round_, width, rounds=20, factor=4, batch_size=20):
    """Return a round whose global model multiplies its inputs by `factor`."""
    content = {
        "name": "trial",
        "rounds": rounds,
        "round": {"quorum": 1, "deadline": "1h"},
        "train": {"learning_rate": 0.1, "batch_size": batch_size},
        "privacy": {"mechanism": "none"},
        "client": [{"id": "north", "examples": 60}],
    }
    settings = validate(FederationSettings, content, "test")
    model = layout.dump({"weight": factor * np.eye(width, dtype=np.float32)}, {})
    return Assignment(CLIENT.agreement[0], settings, round_, model, None, NO_CHECKPOINTS)


def compare(dataset, assignments, loss=functional.cross_entropy, kind=nn.Linear, clock=lambda: 0, state=None):
    """Answer each round from a new instance, as a cloud function may, and return the private state."""
    state = state or MemoryStore(lambda: 0.0, "memory://state")
    width = len(layout.load(assignments[0].model)["weight"])
    task = task_of({"model": lambda: kind(width, width, bias=False), "data": lambda *_: dataset, "loss": loss}, "")
    for assignment in assignments:
        ModelComparison(state, clock).run_if_due(task, "", dataset, assignment, CLIENT)
    return state


def list_warned_rounds(state):
    return [record.round for record in read_comparisons(state, "trial") if record.findings]


def one_hot(labels):
    return functional.one_hot(labels).float()


SHIFTED = TensorDataset(one_hot(CLASSES), CLASSES.roll(1))
FORMS = {
    "one logit": (SIGNS, EVENTS[:, None].float(), nn.BCEWithLogitsLoss()),
    "two logits": (one_hot(EVENTS), EVENTS, nn.CrossEntropyLoss()),
    "several outcomes": (2 * one_hot(EVENTS) - 1, one_hot(EVENTS), nn.BCEWithLogitsLoss()),
    "classes": (one_hot(CLASSES), CLASSES, nn.CrossEntropyLoss()),
    "one-hot classes": (one_hot(CLASSES), one_hot(CLASSES), nn.CrossEntropyLoss()),
}


@pytest.mark.parametrize("form", FORMS)
def test_wrong_labels_warn_once_after_two_checks(form, caplog):
    inputs, targets, loss = FORMS[form]
    rounds = [assign(number, inputs.shape[1]) for number in range(10)]
    assert list_warned_rounds(compare(TensorDataset(inputs, targets), rounds, loss)) == []
    assert list_warned_rounds(compare(TensorDataset(inputs, targets.roll(1, dims=0)), rounds, loss)) == [4]
    (message,) = caplog.messages
    assert "fedbucket stop" in message


def test_an_output_that_the_loss_reads_the_other_way_is_spared():
    def loss(output, target):
        return functional.binary_cross_entropy_with_logits(-output, target)

    dataset = TensorDataset(-SIGNS, EVENTS[:, None].float())
    assert list_warned_rounds(compare(dataset, [assign(number, 1) for number in range(10)], loss)) == []


def test_a_finding_that_does_not_last_is_dropped():
    rounds = [assign(0, 3), assign(2, 3), assign(4, 3, factor=0), assign(9, 3, factor=0), assign(17, 3)]
    assert list_warned_rounds(compare(SHIFTED, rounds)) == []


@pytest.mark.parametrize(("batch_size", "compared", "warned"), [(20, [0, 2, 4, 9], [9]), (None, [0, 4, 8, 12], [])])
def test_only_training_in_batches_confirms_a_finding_after_a_gap(batch_size, compared, warned):
    factors = [4, 4, 0, 4]
    rounds = [assign(number, 3, 20, factor, batch_size) for number, factor in zip(compared, factors, strict=True)]
    state = compare(SHIFTED, rounds)
    assert [bool(record.suspects) for record in read_comparisons(state, "trial")] == [False, True, False, True]
    assert list_warned_rounds(state) == warned


def test_a_short_study_postpones_a_comparison_whose_round_is_taken():
    state = compare(SHIFTED, [assign(number, 3, rounds=6) for number in range(6)])
    assert [record.round for record in read_comparisons(state, "trial")] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(("rounds", "answered", "warned"), [(3, [0, 1, 2], 2), (20, [1, 7, 8, 15], 15)])
def test_a_short_study_and_an_often_absent_site_still_compare(rounds, answered, warned):
    assert list_warned_rounds(compare(SHIFTED, [assign(number, 3, rounds) for number in answered])) == [warned]


def test_the_rounds_of_comparison_do_not_depend_on_the_result():
    for dataset in (SHIFTED, TensorDataset(one_hot(CLASSES), CLASSES)):
        state = compare(dataset, [assign(number, 3) for number in range(20)])
        assert [record.round for record in read_comparisons(state, "trial")] == [0, 2, 4, 9, 17]


@pytest.mark.parametrize(("epsilon", "rounds_trained", "expected"), [(4, 10, True), (4, 0, False), (0.1, 99, False)])
def test_a_model_of_noise_judges_no_labels(tmp_path, epsilon, rounds_trained, expected):
    file = fedbucket.new_from_model(tmp_path / "trial", nn.Linear(3, 3), {"north": 300, "west": 300}, epsilon=epsilon)
    assert can_have_learned(rounds_trained, read_federation(file)) is expected


class Fragile(nn.Linear):
    def forward(self, inputs):
        warnings.warn("the tests turn this into an error", stacklevel=1)
        if (inputs == 7).any():
            sys.exit(1)
        return super().forward(inputs)


def test_faulty_examples_and_warnings_hide_no_finding():
    inputs, labels = (tensor.clone() for tensor in SHIFTED.tensors)
    inputs[:3, 0] = torch.tensor([7, math.nan, math.inf])
    labels[3] = 99
    state = compare(TensorDataset(inputs, labels), [assign(number, 3) for number in range(5)], kind=Fragile)
    assert list_warned_rounds(state) == [4]


@pytest.mark.parametrize("kind", [lambda *_, **__: sys.exit(1), Fragile], ids=["the model", "every example"])
def test_a_failure_warns_once_and_does_not_raise(kind, caplog):
    state = compare(TensorDataset(7 * one_hot(CLASSES), CLASSES), [assign(0, 3), assign(2, 3)], kind=kind)
    assert [record.scores for record in read_comparisons(state, "trial")] == [{}, {}]
    assert list_warned_rounds(state) == [0]
    (message,) = caplog.messages
    assert "could not be compared" in message
    assert "fedbucket stop" not in message


@pytest.mark.lengthy
def test_a_rehearsal_shows_a_failure(monkeypatch):
    monkeypatch.setattr(ModelComparison, "_observe", lambda *_: 1 / 0)
    with pytest.warns(fedbucket.StudyWarning, match="could not be compared"):
        fedbucket.simulate(nn.Linear(3, 3), SHIFTED, sites=2, epsilon=None, rounds=1, baselines=False, quiet=True)


def test_a_task_that_reads_its_own_examples_is_no_failure():
    assert list_warned_rounds(compare(None, [assign(0, 3)])) == []


def test_a_damaged_record_does_not_raise(caplog):
    state = MemoryStore(lambda: 0.0, "memory://state")
    state.create(str(keys.Comparison("trial", 0)), b"{")
    compare(SHIFTED, [assign(2, 3)], state=state)
    assert "000000.json" in caplog.text


class Augmented:
    def __init__(self):
        self.generators = {"numpy": np.random.default_rng(0), "torch": torch.Generator().manual_seed(0)}
        self.reads = 0

    def __len__(self):
        return len(SHIFTED)

    def __getitem__(self, index):
        self.reads += 1
        inputs, label = SHIFTED[index]
        own_noise = self.generators["numpy"].random() + torch.rand(3, generator=self.generators["torch"])
        return inputs + 0.1 * (own_noise + torch.rand(3) + random.random()), label


def test_a_slow_comparison_is_cut_short():
    dataset = Augmented()
    compare(dataset, [assign(0, 3)], clock=count(step=6).__next__)
    assert dataset.reads == 1


class Counting(nn.Linear):
    def forward(self, inputs):
        self.calls = getattr(self, "calls", 0) + 1
        return super().forward(inputs) * (1 + self.calls / 100)


def test_the_comparison_changes_no_update_and_no_generator(caplog):
    def train(comparison):
        random.seed(0)
        module = Counting(3, 3, bias=False)  # every round gets this same module
        dataset = Augmented()
        task = task_of({"model": lambda: module, "data": lambda *_: dataset}, "")
        learn = LocalTraining(
            CLIENT, Path(), system_normals, system_uniforms, load=lambda *_: task, comparison=comparison
        )
        updates = [learn(assign(number, 3)).weights["weight"].tolist() for number in range(5)]
        return updates, torch.rand(1).item(), random.random(), module.training

    assert train(ModelComparison(None, lambda: 0)) == train(None)
    assert "renumbering" in caplog.text
