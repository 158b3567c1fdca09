"""A private update has the noise that was charged, and its privacy statement is correct.

The *statement* is metadata in which an update describes its noise. The federation's methods, such as `train` and
`statement`, act on the client alder and on round 0 by default.
"""

import json
import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from scipy.stats import kstest, norm

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client.device import find_unverified_device
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.update import Learned
from fedbucket.networks.pytorch import site_round
from fedbucket.networks.pytorch.privacy import safeguards
from fedbucket.protocol import keys
from fedbucket.protocol.errors import PrivacyError, TaskError
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.reader import read_result
from fedbucket.studies.propose.start import describe_noise_level
from tests.support.federations.arithmetic import FIRST, Arrays, file_of, model_file
from tests.support.federations.private import (
    DELTA,
    EPSILON,
    MECHANISMS,
    PAIR,
    PrivateFederation,
    agreed_settings,
    federation_with_task,
    gaussian_epsilon,
    oracle_epsilon,
    outcome,
    with_history,
)
from tests.support.settings import federation_settings
from tests.support.stores.buckets import Bucket

every_mechanism = pytest.mark.parametrize("mechanism", MECHANISMS)

# The noise. Each client's sensitivity Δ depends on the unit of privacy. For the unit "client", it is twice the clip
# norm C = 1. For the unit "example", it is ηC/n, with the learning rate η = 0.1 and alder's n = 100 examples.

Z = 3.2876  # the noise multiplier z for 30 rounds at ε = 8 and δ = 1e-5
CONTRACTION = 0.7788  # the Ornstein-Uhlenbeck contraction e^(−θt), for the default θ = 1 and t = 0.25
SIDE = 200
WIDE: Arrays = {"weight": np.zeros((SIDE, SIDE), np.float32), "steps": np.array(12, np.int64)}
DIMENSION = SIDE * SIDE
BOUNDS = {"client": 1.0, "example": 0.1}  # the public bound R on a difference's norm: C and ηC, respectively
SENSITIVITIES = {"client": 2.0, "example": 0.1 / 100}


def optimal_scale(unit: str) -> float:
    """Return the scale with the least squared error, 1/(1 + d z²Δ²/(K R²)), for d weights and K = 2 clients."""
    noise_variance = (Z * SENSITIVITIES[unit]) ** 2
    noise_to_signal = DIMENSION * noise_variance / (2 * BOUNDS[unit] ** 2)
    return 1 / (1 + noise_to_signal)


# For each value of the setting `debias`: the factor that multiplies the update and its noise, given the unit.
SCALES: dict[str, Callable[[str], float]] = {
    "exact": lambda unit: 1.0,
    "none": lambda unit: CONTRACTION,
    "optimal": optimal_scale,
}


def wide_federation(unit: str, learned: Mapping[str, Any], **privacy: Any) -> PrivateFederation:
    """Return a federation whose model has 40,000 zero weights. Each client's training returns `learned`."""
    settings = federation_settings(PAIR, rounds=30, quorum=2, privacy=MECHANISMS[unit] | privacy)
    federation = PrivateFederation(settings)
    parent_rounds.start(federation.parent_bucket, settings, model_file(settings, 0, WIDE))
    difference = {name: np.asarray(array, np.float64) for name, array in learned.items()}
    federation.stub_training(Learned(difference))
    return federation


def uploaded_weights(federation: PrivateFederation, client: str = "alder", round_: int = 0) -> Arrays:
    weights, _ = federation.update(client, round_)
    return weights


def update_with_norm(norm_: float) -> NDArray[np.float64]:
    direction = np.random.default_rng(8).standard_normal((SIDE, SIDE))
    return norm_ * direction / np.linalg.norm(direction)


@pytest.mark.parametrize("debias", SCALES)
@pytest.mark.parametrize("unit", BOUNDS)
def test_noise_is_gaussian_with_the_charged_scale(unit: str, debias: str):
    update = update_with_norm(0.9 * BOUNDS[unit])
    federation = wide_federation(unit, {"weight": update}, debias=debias)
    federation.train()
    scale = SCALES[debias](unit)
    released = uploaded_weights(federation)["weight"].astype(np.float64)
    noise = (released - scale * update).ravel()
    sd = scale * Z * SENSITIVITIES[unit]
    # Each tolerance is five standard deviations of its statistic.
    chi_squared = np.sum(noise**2) / sd**2
    assert abs(chi_squared - DIMENSION) < 5 * math.sqrt(2 * DIMENSION)
    mean_tolerance = 5 * sd / math.sqrt(DIMENSION)
    assert abs(noise.mean()) < mean_tolerance
    assert kstest(noise / sd, norm.cdf).pvalue > 1e-3
    alignment = noise @ update.ravel()
    assert abs(alignment) < 5 * sd * np.linalg.norm(update), "the noise is correlated with the update"


def stub_noiseless_training(federation: PrivateFederation, update: np.ndarray) -> None:
    """Make every client learn `update`, and draw zeros as its noise."""

    def learn(*_: Any) -> Learned:
        return Learned({"weight": update})

    federation.change = lambda client: replace(client, normals=np.zeros, learn=learn)


@pytest.mark.lengthy
@pytest.mark.parametrize("debias", SCALES)
@pytest.mark.parametrize("unit", BOUNDS)
def test_noiseless_update_is_clipped_and_scaled(unit: str, debias: str):
    update = update_with_norm(40.0)
    federation = wide_federation(unit, {"weight": update}, debias=debias)
    stub_noiseless_training(federation, update)
    federation.train()
    if unit == "client":
        clipped = update / 40.0
    else:
        clipped = update  # the unit "example" clips gradients during training instead
    released = uploaded_weights(federation)["weight"]
    scale = SCALES[debias](unit)
    assert released == pytest.approx(scale * clipped, rel=1e-3, abs=1e-6)
    assert np.linalg.norm(released) == pytest.approx(scale * np.linalg.norm(clipped), rel=2e-4)


# For each case: the changes to [privacy], and other settings. A release is rounded to a step that is proportional to
# its noise. The step must be small beside the sensitivity, but large enough to express the update in 64-bit integers.
IMPOSSIBLE: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "more noise than rounding allows": ({"epsilon": 1e-3, "delta": 1e-12}, {"rounds": 10_000}),
    "more noise in each step than rounding allows": (
        {"mechanism": "dp-sgd", "unit": "example", "sampling_probability": 1.0, "epsilon": 1e-3, "delta": 1e-12},
        {"rounds": 10_000},
    ),
    "more noise on the metric than rounding allows": (
        {"unit": "example"},
        {
            "metrics": {"share": "noised", "noise_multiplier": 2.0**29},
            "client": [{"id": client, "examples": 10, "validation_examples": 5} for client in PAIR],
        },
    ),
    "noise beyond float32": ({"clip_norm": 2e37}, {}),
    "too little noise": (
        {"epsilon": 1e12, "unit": "example"},
        {"rounds": 1, "client": [{"id": client, "examples": 10**5} for client in PAIR]},
    ),
}


@pytest.mark.lengthy
@pytest.mark.parametrize("case", IMPOSSIBLE)
def test_impossible_settings_are_refused_before_training(case: str):
    privacy, sections = IMPOSSIBLE[case]
    settings = federation_settings(PAIR, quorum=2, privacy=MECHANISMS["client"] | privacy, **sections)
    federation = PrivateFederation(settings)
    first = model_file(settings, 0, {"weight": np.zeros(10**6, np.float32)})
    parent_rounds.start(federation.parent_bucket, settings, first)
    for act in (federation.train, lambda: describe_noise_level(settings, first)):
        with pytest.raises(PrivacyError, match="the settings of orchard cannot be satisfied"):
            act()
    assert federation.learners["alder"].calls == []
    assert federation.charges() == []
    assert federation.uploads() == {}


@pytest.mark.lengthy
def test_excessive_dp_sgd_noise_is_refused():
    """Rounding the noise needs 2z√d < 2³⁰. At the noise multiplier z = 10⁶, that allows about d = 288,000 weights."""
    mechanism = mechanism_of(federation_settings(PAIR, privacy=MECHANISMS["dp-sgd"]), "alder")
    very_noisy = replace(mechanism, event=replace(mechanism.event, noise_multiplier=1e6))
    very_noisy.refuse_impossible_release({"weight": np.zeros(280_000, np.float32)})
    with pytest.raises(PrivacyError, match="noise_multiplier and dimension"):
        very_noisy.refuse_impossible_release({"weight": np.zeros(290_000, np.float32)})


def test_replace_one_adjacency_doubles_the_noise():
    spread = {}
    for adjacency in ("add-or-remove", "replace-one"):
        federation = wide_federation("example", {"weight": np.zeros((SIDE, SIDE))}, adjacency=adjacency)
        federation.states["alder"] = Bucket(federation.clock)
        Ledger(federation.states["alder"], "data").open("example", adjacency, bytes(32))
        federation.train()
        spread[adjacency] = uploaded_weights(federation)["weight"].std()
    assert spread["replace-one"] / spread["add-or-remove"] == pytest.approx(2.0, rel=0.03)


def test_non_finite_update_is_zeroed_and_only_logged(
    caplog: pytest.LogCaptureFixture,
):
    caplog.set_level(logging.WARNING, "fedbucket.client.privacy")
    update = update_with_norm(1.0)
    update[3, 4] = math.nan
    federation = wide_federation("client", {"weight": update})
    stub_noiseless_training(federation, update)
    federation.train()
    assert not uploaded_weights(federation)["weight"].any()
    assert "the update is not finite and is replaced by 0" in caplog.text
    _, metadata = federation.update()
    assert "finite" not in json.dumps(metadata)


def test_no_two_clients_and_no_two_rounds_share_any_noise():
    federation = wide_federation("example", {"weight": np.zeros((SIDE, SIDE))}).run_rounds(2)
    # Training changes nothing, so an upload is the round's model plus noise. Model 0 is all zeros.
    before = layout.load(federation.models[1])["weight"]
    noises = [uploaded_weights(federation, client, 0)["weight"].ravel() for client in PAIR]
    noises += [(uploaded_weights(federation, client, 1)["weight"] - before).ravel() for client in PAIR]
    correlations = np.corrcoef(noises)
    np.fill_diagonal(correlations, 0.0)
    assert np.abs(correlations).max() < 5 / math.sqrt(DIMENSION)  # five standard errors
    assert len(np.unique(np.concatenate(noises))) > 3.9 * DIMENSION  # of 4 · DIMENSION values, a few collide by chance


def test_noise_is_drawn_once_per_uploaded_weight():
    federation = PrivateFederation(agreed_settings("client")).opened()
    federation.train()
    assert sum(noise.size for _, noise in federation.noise_draws) == 9  # the floating-point weights of FIRST


def test_dp_sgd_update_is_not_noised_again():
    federation = PrivateFederation(agreed_settings("dp-sgd")).opened()
    federation.stub_training(Learned({"layer.bias": np.array([1.0, 2.0, 3.0])}))
    federation.train()
    assert federation.noise_draws == []
    assert uploaded_weights(federation)["layer.bias"] == pytest.approx(FIRST["layer.bias"] + [1.0, 2.0, 3.0])


@every_mechanism
def test_only_trained_floating_tensors_change(mechanism: str):
    federation = PrivateFederation(agreed_settings(mechanism)).opened()
    federation.stub_training(Learned({"layer.bias": np.array([0.1, 0.2, 0.3])}))
    federation.train()
    weights = uploaded_weights(federation)
    assert weights.keys() == {"layer.bias", "layer.weight"}
    assert weights["layer.weight"].tobytes() == FIRST["layer.weight"].tobytes()
    assert (weights["layer.bias"] != FIRST["layer.bias"]).all()


FROZEN = """
def model():
    layer = torch.nn.Linear(2, 3)
    layer.bias.requires_grad_(False)
    return layer
"""


@pytest.mark.parametrize("mechanism", ["example", "dp-sgd", "client"])
def test_frozen_tensor_is_neither_trained_nor_noised(tmp_path: Path, mechanism: str):
    federation = federation_with_task(tmp_path, agreed_settings(mechanism), FROZEN)
    federation.train()
    model = layout.load(federation.models[0])
    weights = uploaded_weights(federation)
    assert (weights["weight"] != model["weight"]).all()
    assert weights["bias"].tobytes() == model["bias"].tobytes()


TIED = """
class Tied(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first = torch.nn.Linear(2, 2, bias=False)
        self.second = torch.nn.Linear(2, 2, bias=False)
        self.second.weight = self.first.weight
        self.last = torch.nn.Linear(2, 3)

    def forward(self, x):
        return self.last(self.second(torch.tanh(self.first(x))))

def model():
    return Tied()
"""


@pytest.mark.parametrize("mechanism", ["example", "dp-sgd"])
def test_tied_weight_is_noised_once(tmp_path: Path, mechanism: str):
    federation = federation_with_task(tmp_path, agreed_settings(mechanism), TIED)
    federation.train()
    weights = uploaded_weights(federation)
    before = layout.load(federation.models[0])
    assert (weights["first.weight"] != before["first.weight"]).all()
    assert np.array_equal(weights["second.weight"], weights["first.weight"])


def test_batch_norm_is_refused_before_a_charge(tmp_path: Path):
    batch_norm_model = "def model(): return torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3))"
    for mechanism in MECHANISMS:
        (tmp_path / mechanism).mkdir()
        federation = federation_with_task(tmp_path / mechanism, agreed_settings(mechanism), batch_norm_model)
        with pytest.raises(TaskError, match=r"layer '1': .* BatchNorm1d is converted to GroupNorm.* --task"):
            federation.train()
        assert federation.charges() == []
        assert federation.uploads() == {}


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_malformed_examples_are_refused_before_a_charge(tmp_path: Path, mechanism: str):
    text_in_inputs = """
    train_data = data
    def data(source, split):
        return [((x, "text"), y) for x, y in train_data(source, split)]
    """
    federation = federation_with_task(tmp_path, agreed_settings(mechanism), text_in_inputs)
    with pytest.raises(TaskError, match=r"task\.py: data\(.*\) gave a first example of \(\(a tensor"):
        federation.train()
    assert federation.charges() == []


def test_non_convex_steps_are_refused_before_a_charge(tmp_path: Path):
    deep = "def model(): return torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.ReLU(), torch.nn.Linear(4, 3))"
    federation = federation_with_task(tmp_path, agreed_settings("example", train={"local_epochs": 3}), deep)
    with pytest.raises(TaskError, match=r"supported only for one torch.nn.Linear with cross entropy"):
        federation.train()
    assert federation.charges() == []
    assert federation.uploads() == {}


@pytest.mark.lengthy
@pytest.mark.parametrize(("epochs", "mechanisms"), [(1, list(MECHANISMS)), (3, ["example", "client"])])
def test_real_task_trains_under_every_mechanism(tmp_path: Path, epochs: int, mechanisms: list[str]):
    for mechanism in mechanisms:
        (tmp_path / mechanism).mkdir()
        federation = federation_with_task(
            tmp_path / mechanism, agreed_settings(mechanism, rounds=1, train={"local_epochs": epochs})
        )
        federation.train()
        parent_rounds.record(federation.parent, keys.Answer("orchard", "alder", 0))
        assert federation.receipt("alder", 0).outcome == "accepted"


# The privacy statement.

STATEMENT_FIELDS = {
    "mechanism",
    "unit",
    "adjacency",
    "sensitivity",
    "clip_norm",
    "theta",
    "time",
    "sigma",
    "contraction",
    "noise_multiplier",
    "delta",
    "epsilon_round",
    "epsilon_federation",
}


@pytest.mark.lengthy
@pytest.mark.parametrize("unit", BOUNDS)
@pytest.mark.parametrize(("theta", "time"), [(1.0, 0.25), (0.5, 2.0), (0.0, 3.0)])
def test_privacy_statement_is_correct(unit: str, theta: float, time: float):
    settings = federation_settings(
        PAIR, rounds=3, quorum=2, privacy=MECHANISMS[unit] | {"theta": theta, "time": time, "clip_norm": 0.5}
    )
    federation = PrivateFederation(settings).run()
    for client, round_ in product(PAIR, range(3)):
        statement = federation.statement(client, round_)
        assert statement.keys() == STATEMENT_FIELDS | {"debias"}
        assert statement["mechanism"] == "ornstein-uhlenbeck"
        assert statement["unit"] == unit
        assert statement["adjacency"] == {"client": "replace-one", "example": "add-or-remove"}[unit]
        assert statement["clip_norm"] == 0.5
        assert statement["delta"] == DELTA
        assert statement["debias"] == "exact"
        if unit == "client":
            sensitivity = 2 * 0.5  # 2C
        else:
            sensitivity = 0.1 * 0.5 / {"alder": 100, "birch": 50}[client]  # ηC/n
        assert statement["sensitivity"] == pytest.approx(sensitivity, rel=1e-6)
        assert statement["theta"] == theta
        assert statement["time"] == time
        assert statement["contraction"] == pytest.approx(math.exp(-theta * time), rel=1e-12)
        z = statement["noise_multiplier"]
        # The debiased noise has the variance σ² · growth, which must equal (z · sensitivity)².
        if theta == 0:
            growth = time  # the limit of the formula below
        else:
            growth = math.expm1(2 * theta * time) / (2 * theta)
        debiased_sd = z * statement["sensitivity"]
        assert statement["sigma"] == pytest.approx(debiased_sd / math.sqrt(growth), rel=1e-12)
        assert statement["epsilon_round"] == pytest.approx(gaussian_epsilon([z]), rel=1e-9)
        assert statement["epsilon_federation"] == pytest.approx(gaussian_epsilon([z] * (round_ + 1)), rel=1e-9)
    # `statement` is now that of the last round, by which the whole ε is spent.
    assert statement["epsilon_federation"] == pytest.approx(EPSILON, rel=1e-6)


def test_unverified_device_is_reported_everywhere(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    assert [find_unverified_device(device) for device in ("cpu", "cuda", "cuda:1")] == [None, "cuda", "cuda"]
    for module in (site_round, safeguards):
        monkeypatch.setattr(module, "find_unverified_device", lambda device: find_unverified_device("cuda:1"))
    federation = federation_with_task(tmp_path, agreed_settings("example"))
    federation.train()
    assert 'on "cuda" it is not verified that a row' in caplog.text
    assert federation.statement()["unshown_device"] == "cuda"
    parent_rounds.record(federation.parent, keys.Answer("orchard", "alder", 0))
    assert federation.receipt("alder", 0).outcome == "accepted"
    summary, rounds = read_bucket(federation.parent_bucket, "orchard")
    assert summary["privacy"]["unshown_devices"] == {"alder": "cuda"}
    assert "alder computed on cuda. The guarantee assumes" in " ".join(read_result(summary, rounds).warnings)


@pytest.mark.lengthy
def test_dp_sgd_statement_is_correct():
    federation = PrivateFederation(agreed_settings("dp-sgd")).run()
    for round_ in range(2):
        statement = federation.statement("birch", round_)
        common_fields = STATEMENT_FIELDS - {"theta", "time", "sigma", "contraction"}
        assert statement.keys() == common_fields | {"sampling_probability", "steps"}
        assert statement["mechanism"] == "dp-sgd"
        assert statement["unit"] == "example"
        assert statement["adjacency"] == "add-or-remove"
        assert statement["sensitivity"] == 1.0
        assert statement["clip_norm"] == 1.0
        assert statement["delta"] == DELTA
        event = (statement["sampling_probability"], statement["noise_multiplier"], statement["steps"])
        assert statement["sampling_probability"] == 0.5
        assert statement["steps"] == 2  # one epoch takes 1 / sampling_probability steps
        assert statement["epsilon_round"] == pytest.approx(oracle_epsilon([], [event]), rel=1e-6)
        assert statement["epsilon_federation"] == pytest.approx(oracle_epsilon([], [event] * (round_ + 1)), rel=1e-3)
    assert 0.97 * EPSILON < statement["epsilon_federation"] <= EPSILON


def test_statement_omits_other_federations():
    """`with_history` adds another federation's charge to alder's ledger."""
    federation = with_history(PrivateFederation(agreed_settings("example"))).opened()
    federation.train()
    z = federation.statement()["noise_multiplier"]
    assert federation.statement()["epsilon_federation"] == pytest.approx(gaussian_epsilon([z]), rel=1e-9)


@every_mechanism
def test_wrong_statement_is_rejected(mechanism: str):
    """A real update is accepted, and is rejected once its statement is changed or malformed."""
    federation = PrivateFederation(agreed_settings(mechanism)).opened()
    federation.train()
    weights, metadata = federation.update()
    statement = federation.statement()
    assert outcome(federation, "alder") == (None, "accepted")  # the rejection code, and the outcome
    wrong_values = {
        "mechanism": "none",
        "unit": "example" if mechanism == "client" else "client",
        "adjacency": "add-or-remove" if mechanism == "client" else "replace-one",
        "clip_norm": 1.5,
    }
    texts = [json.dumps(statement | {name: value}) for name, value in wrong_values.items()]
    texts += [
        json.dumps({field: value for field, value in statement.items() if field != name}) for name in wrong_values
    ]
    texts += [
        "",
        "{}",
        "[]",
        "null",
        '"noised"',
        json.dumps(statement)[:-1],
        json.dumps(statement | {"sigma": math.nan}),
    ]
    for text in [None, *texts]:  # None omits the statement
        fresh_run = PrivateFederation(agreed_settings(mechanism)).opened()
        forged_metadata = {name: value for name, value in metadata.items() if name != "privacy"}
        forged_metadata["client"] = "birch"
        if text is not None:
            forged_metadata["privacy"] = text
        fresh_run.upload("birch", 0, file_of(weights, forged_metadata))
        assert outcome(fresh_run, "birch") == ("privacy", "rejected"), text
