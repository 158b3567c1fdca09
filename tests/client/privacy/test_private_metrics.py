"""Under DP, metrics are noised and charged to the ledger, shared openly if both sides agree, or not shared.

The mechanisms "example" and "client" are named after the unit that they protect. `federation.train()` runs round 0 at
the client alder. `federation.change` is applied to each new instance of a client, and assigning it replaces any earlier
change, including a stubbed training. `outcome` returns the parent's rejection code and its verdict on an update.
"""

import json
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.secret_slots import random_slots
from fedbucket.client.update import Learned
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.errors import ConsentRefused, SettingsError, UnsupportedModel
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from tests.support.federations.private import (
    EPSILON,
    LEDGER,
    MECHANISMS,
    PAIR,
    RELEASE,
    UPDATE,
    PrivateFederation,
    agreed_settings,
    federation_with_task,
    gaussian_epsilon,
    outcome,
)
from tests.support.neural.clipped import ordered_slots
from tests.support.neural.task_file import task, write_data
from tests.support.settings import client_settings
from tests.support.stores.watched import Crash, CrashingStore, Killed, suppress_injected_failures

every_mechanism = pytest.mark.parametrize("mechanism", MECHANISMS)

DECLARED = 40  # the number of validation examples that each client declares
CORRECT = 31  # correctly classified validation examples
METRIC_Z = 20.0  # the metric's noise multiplier
ROSTER = [
    {"id": client, "examples": 100, "validation_examples": DECLARED, "inbox": f"gs://{client}"} for client in PAIR
]


def with_metrics(rounds: int = 2) -> FederationSettings:
    return agreed_settings(
        "example", rounds=rounds, metrics={"share": "noised", "noise_multiplier": METRIC_Z}, client=ROSTER
    )


def uploaded_metrics(federation: PrivateFederation, client: str = "alder", round_: int = 0) -> dict[str, float]:
    _, metadata = federation.update(client, round_)
    return json.loads(metadata["metrics"])


def with_correct_count(federation: PrivateFederation, correct: int) -> PrivateFederation:
    """Make every client's training report `correct` correctly classified validation examples."""
    federation.stub_training(Learned({"layer.bias": np.zeros(3)}, correct=correct))
    return federation


def test_noised_metric_is_charged_with_its_round():
    federation = with_correct_count(PrivateFederation(with_metrics()), CORRECT).run()
    for client in PAIR:
        _, charges, _ = Ledger(federation.states[client], "data").read()
        assert [charge.round for charge in charges] == [0, 1]
        for round_, charge in enumerate(charges):
            statement = federation.statement(client, round_)
            multipliers = [statement["noise_multiplier"], METRIC_Z]  # of the weights and of the metric
            assert [event.noise_multiplier for event in charge.events] == multipliers
            assert statement["epsilon_round"] == pytest.approx(gaussian_epsilon(multipliers), rel=1e-9)
        total_epsilon = gaussian_epsilon(multipliers * 2)  # both rounds have the same multipliers
        assert total_epsilon == pytest.approx(EPSILON, rel=1e-6)
        assert total_epsilon <= EPSILON


def test_noised_metric_has_the_charged_noise():
    federation = with_correct_count(PrivateFederation(with_metrics()).opened(), CORRECT)
    learn = federation.client("alder").learn
    # With every normal draw fixed at 1, the noise on the count is its standard deviation, METRIC_Z.
    federation.change = lambda client: replace(client, learn=learn, normals=np.ones)
    federation.train()
    metrics = uploaded_metrics(federation)
    assert metrics == {"accuracy": pytest.approx((CORRECT + METRIC_Z) / DECLARED, rel=1e-9)}
    mechanism = mechanism_of(with_metrics(), "alder")
    normals = np.random.default_rng(3).standard_normal
    draws = 4000
    accuracies = np.array([mechanism.release_accuracy(CORRECT, normals) for _ in range(draws)])
    noise = accuracies * DECLARED - CORRECT
    # Each tolerance is five standard deviations of its statistic.
    chi_squared = np.sum(noise**2) / METRIC_Z**2  # with one degree of freedom per draw
    assert abs(chi_squared - draws) < 5 * math.sqrt(2 * draws)
    mean_tolerance = 5 * METRIC_Z / math.sqrt(draws)
    assert abs(noise.mean()) < mean_tolerance


def test_noised_metrics_reach_the_summary_of_their_round():
    federation = with_correct_count(PrivateFederation(with_metrics()), CORRECT).run()
    for round_ in range(2):
        shared = [uploaded_metrics(federation, client, round_)["accuracy"] for client in PAIR]
        assert shared[0] != shared[1]
        assert federation.summary(round_).metrics["accuracy"] == pytest.approx(np.mean(shared))


@pytest.mark.parametrize("moment", [f"create {LEDGER}000001.json", f"create {RELEASE}", f"create {UPDATE}"])
def test_noised_metric_is_released_once_despite_crashes(moment: str):
    federation = with_correct_count(PrivateFederation(with_metrics()).opened(), CORRECT)
    plan = Crash(moment, "after", Killed)
    federation.watch = lambda store: CrashingStore(store, plan)
    with suppress_injected_failures():
        federation.train()
    federation.train()
    assert plan.crashed
    assert federation.charges() == [("orchard", 0)]
    assert len(federation.uploads()[UPDATE]) == 1
    federation.assert_sound()


def test_accuracy_divides_by_the_declared_count(tmp_path: Path):
    federation = federation_with_task(tmp_path, with_metrics())  # has five validation examples
    use_real_task = federation.change
    federation.change = lambda client: replace(use_real_task(client), normals=np.zeros)
    federation.train()
    model = layout.load(federation.models[0])
    with np.load(tmp_path / "own.npz") as arrays:
        scores = arrays["validation_inputs"] @ model["weight"].T + model["bias"]
        correct = int(np.sum(scores.argmax(axis=1) == arrays["validation_targets"]))
    assert 0 < correct < 5
    assert uploaded_metrics(federation) == {"accuracy": pytest.approx(correct / DECLARED)}


def test_empty_validation_set_counts_as_zero(tmp_path: Path):
    federation = federation_with_task(tmp_path, with_metrics())
    write_data(tmp_path / "own.npz", validation=0)
    use_real_task = federation.change
    federation.change = lambda client: replace(use_real_task(client), normals=np.zeros)
    federation.train()
    assert uploaded_metrics(federation) == {"accuracy": 0.0}


def test_one_row_changes_the_count_by_at_most_one(tmp_path: Path):
    """A custom layer that normalises by the batch escapes validation, and would let one row flip all predictions."""
    centred = """
    class Centred(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 2)
        def forward(self, x):
            zero = self.layer(x).sum() * 0  # the layer is here only so that the model has parameters
            return x - x.mean(dim=0) + zero

    def model():
        return Centred()
    """
    loaded = task(tmp_path, centred)

    def correct_among(rows: list[list[float]]) -> int:
        classes = torch.zeros(len(rows)).long()
        examples = TensorDataset(torch.tensor(rows), classes)
        return count_correct(loaded, loaded.model(0), examples, "cpu", ordered_slots(len(rows)))

    ordinary = [[0.0, 1.0]] * 9
    outlier = [0.0, -999.0]  # in a shared batch, it would shift the mean and move all other rows to class 1
    assert abs(correct_among([*ordinary, outlier]) - correct_among(ordinary)) <= 1


RECURRENT = """
class Recurrent(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.LSTM(1, 4, batch_first=True)
        self.head = torch.nn.Linear(4, 3)

    def forward(self, x):
        outputs, _ = self.layer(x.unsqueeze(2))
        return self.head(outputs[:, -1])

def model():
    return Recurrent()
"""


@pytest.mark.filterwarnings("ignore:There is a performance drop:UserWarning")  # the warning concerns only speed
@pytest.mark.parametrize("layer", ["LSTM", "GRU"])
def test_correct_predictions_of_a_recurrent_model_are_counted(tmp_path: Path, generator: np.random.Generator, layer):
    loaded = task(tmp_path, RECURRENT.replace("LSTM", layer))
    model = loaded.model(0)
    rows = torch.tensor(generator.standard_normal((40, 2)), dtype=torch.float32)
    classes = model(rows).argmax(dim=1)
    classes[:7] = (classes[:7] + 1) % 3  # make 7 of the 40 predictions wrong
    slots = random_slots(40, 48, generator.random)  # a random position among 48 for each of the 40 rows
    assert count_correct(loaded, model, TensorDataset(rows, classes), "cpu", slots) == 40 - 7


ONE_OUTPUT = """
def model():
    return torch.nn.Linear(2, 1)

original_data = data
def data(source, split):
    rows = original_data(source, split)
    return TensorDataset(rows.tensors[0], (rows.tensors[1] == 0).float().unsqueeze(1))

def loss(output, target):
    return torch.nn.functional.binary_cross_entropy_with_logits(output, target)
"""
TWO_TARGETS = """
class Twice(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 6)

    def forward(self, x):
        return self.layer(x).reshape(-1, 3, 2)

def model():
    return Twice()

original_data = data
def data(source, split):
    rows = original_data(source, split)
    return TensorDataset(rows.tensors[0], rows.tensors[1].unsqueeze(1).repeat(1, 2))
"""
NO_CLASSES = "def model(): return torch.nn.Sequential(torch.nn.Linear(2, 1), torch.nn.Flatten(0))"


@pytest.mark.parametrize(
    ("task_code", "shapes"),
    [
        (ONE_OUTPUT, r"\(1, 1\) and \(1, 1\)"),
        (TWO_TARGETS, r"\(1, 3, 2\) and \(1, 2\)"),
        (NO_CLASSES, r"\(1,\) and"),
    ],
    ids=["a column of targets", "two targets per example", "one number per example"],
)
def test_unsupported_outputs_are_refused_before_a_charge(tmp_path: Path, task_code: str, shapes: str):
    federation = federation_with_task(tmp_path, with_metrics(), task_code)
    with pytest.raises(UnsupportedModel, match=rf"task\.py: .* one class: expected .*, got {shapes}"):
        federation.train()
    assert federation.charges() == []
    assert federation.uploads() == {}


@pytest.mark.lengthy
@every_mechanism
def test_unshared_metrics_are_not_computed(tmp_path: Path, mechanism: str):
    fails_on_evaluation = """
    original_data = data
    def data(source, split):
        assert split == "train", "the model must not be evaluated"
        return original_data(source, split)
    def metrics(output, target):
        raise AssertionError("the model must not be evaluated")
    """
    federation = federation_with_task(tmp_path, agreed_settings(mechanism), fails_on_evaluation)
    federation.train()
    _, metadata = federation.update()
    assert metadata.keys() == {"federation", "round", "client", "ledger", "privacy"}


def test_open_metrics_are_sent_if_both_sides_agree():
    federation = PrivateFederation(agreed_settings("example", metrics={"share": "open"})).opened()
    federation.stub_training(Learned({"layer.bias": np.zeros(3)}, metrics={"accuracy": 0.775}))
    federation.train()
    assert uploaded_metrics(federation) == {"accuracy": 0.775}
    assert outcome(federation, "alder") == (None, "accepted")
    _, charges, _ = Ledger(federation.states["alder"], "data").read()
    assert len(charges[0].events) == 1  # only the weights are charged


def test_open_metrics_need_the_clients_consent():
    settings = agreed_settings("example", metrics={"share": "open"})
    federation = PrivateFederation(settings).opened()
    site_settings = client_settings("alder", settings, share_metrics=False)
    federation.change = lambda client: replace(client, settings=site_settings)
    with pytest.raises(ConsentRefused, match=r"metrics.share is 'open', but the agreement does not set share_metrics"):
        federation.train()
    assert federation.charges() == []
    assert federation.uploads() == {}


def test_parent_rejects_unagreed_metrics():
    federation = PrivateFederation(agreed_settings("example")).opened()
    federation.stub_training(Learned({"layer.bias": np.zeros(3)}, metrics={"accuracy": 0.775}))
    federation.train()
    assert outcome(federation, "alder") == ("metadata", "rejected")


@pytest.mark.parametrize("mechanism", ["client", "dp-sgd"])
def test_noised_metrics_need_a_supporting_mechanism(mechanism: str):
    with pytest.raises(SettingsError, match=r'metrics.share: "noised" works with'):
        agreed_settings(mechanism, metrics={"share": "noised", "noise_multiplier": METRIC_Z}, client=ROSTER)


@pytest.mark.parametrize("labels", [torch.zeros(16), torch.zeros(16, dtype=torch.int64)])
def test_a_model_with_one_output_has_no_noised_accuracy(labels):
    task = task_of({"model": lambda: torch.nn.Linear(2, 1), "data": print}, version="")
    with pytest.raises(UnsupportedModel, match="only one output"):
        count_correct(task, task.model(0), TensorDataset(torch.ones(16, 2), labels), "cpu", ordered_slots(16))
