"""Calibration: a federation spends the agreed ε, and neighbouring data sets stay within the sensitivity.

`PRIVATE` is the Ornstein-Uhlenbeck mechanism with the unit "client". A federation has three rounds by default. A
mechanism's `events` are the noisy releases of one round: that of the weights (`event`), and that of any noised metric.
"""

import math
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.ledger.round_account import RoundAccount
from fedbucket.client.privacy.accounting import GaussianRelease, SampledSteps
from fedbucket.client.privacy.mechanisms import Mechanism, dp_sgd, mechanism_of
from fedbucket.client.privacy.mechanisms.dp_sgd import DpSgdMechanism
from fedbucket.client.privacy.mechanisms.ornstein_uhlenbeck import OrnsteinUhlenbeckMechanism
from fedbucket.client.privacy.noise_level import estimate_noise_level
from fedbucket.networks.pytorch.privacy.convex import full_batch_steps, require_convex_loss
from fedbucket.protocol.errors import InvalidTensorFile, PrivacyError, SettingsError, UnsupportedModel
from fedbucket.protocol.settings import FederationSettings
from tests.support.federations.private import DELTA, EPSILON, gaussian_epsilon, oracle_epsilon
from tests.support.settings import PRIVATE, client_settings, federation_settings
from tests.support.stores.buckets import Bucket, Clock

PER_EXAMPLE = PRIVATE | {"unit": "example"}
DP_SGD = {
    "mechanism": "dp-sgd",
    "epsilon": EPSILON,
    "delta": DELTA,
    "clip_norm": 0.5,
    "sampling_probability": 0.5,
}
NOISED = {"share": "noised", "noise_multiplier": 20.0}
VALIDATION_ROSTER = [{"id": "birch", "examples": 50, "validation_examples": 40}]  # allows noised metrics


def settings(privacy: dict[str, Any], **sections: Any) -> FederationSettings:
    return federation_settings(("birch",), quorum=1, privacy=privacy, **sections)


def make_mechanism(privacy: dict[str, Any], **sections: Any) -> Mechanism:
    mechanism = mechanism_of(settings(privacy, **sections), "birch")
    assert mechanism is not None
    return mechanism


# The total privacy cost.


@pytest.mark.parametrize("rounds", [1, 30, 1000])
@pytest.mark.parametrize(
    ("privacy", "sections"),
    [
        (PRIVATE, {}),
        (PER_EXAMPLE, {}),
        (PER_EXAMPLE | {"adjacency": "replace-one"}, {}),
        (PER_EXAMPLE, {"train": {"local_epochs": 5}}),
        (PER_EXAMPLE | {"theta": 0.0, "time": 3.0, "debias": "none"}, {}),
        (PER_EXAMPLE, {"metrics": {"share": "noised", "noise_multiplier": 1e3}, "client": VALIDATION_ROSTER}),
    ],
    ids=["client", "example", "replaced", "several steps", "another process", "with a metric"],
)
def test_federation_spends_exactly_the_agreed_epsilon(privacy: dict[str, Any], sections: dict[str, Any], rounds: int):
    mechanism = make_mechanism(privacy, rounds=rounds, **sections)
    multipliers = [event.noise_multiplier for event in mechanism.events] * rounds
    assert all(isinstance(event, GaussianRelease) for event in mechanism.events)
    assert len(mechanism.events) == (2 if "metrics" in sections else 1)
    assert EPSILON * (1 - 1e-6) < gaussian_epsilon(multipliers) <= EPSILON


def test_calibration_matches_the_worked_example():
    """The example has ε = 8, δ = 1e-5, 30 rounds, clip norm 1 and sensitivity 2, and the default θ = 1 and t = 0.25."""
    _, statement = make_mechanism(PRIVATE, rounds=30).release({"w": np.zeros(4)}, normals=np.zeros)
    assert statement["noise_multiplier"] == pytest.approx(3.2876, abs=1e-4)
    assert statement["sigma"] == pytest.approx(11.545, abs=1e-3)
    assert statement["contraction"] == pytest.approx(0.7788, abs=1e-4)


def test_noisier_metric_leaves_more_budget_for_weights():
    without_metric = make_mechanism(PER_EXAMPLE).event.noise_multiplier
    multipliers = [
        make_mechanism(
            PER_EXAMPLE, metrics={"share": "noised", "noise_multiplier": multiplier}, client=VALIDATION_ROSTER
        ).event.noise_multiplier
        for multiplier in (2.0, 20.0, 1e6)
    ]
    assert multipliers[0] > multipliers[1] > multipliers[2]
    assert multipliers[2] == pytest.approx(without_metric, rel=1e-9)


def test_metric_that_uses_the_whole_budget_is_refused():
    """A release with the multiplier `without_metric` in every round spends the whole budget. Less noise costs more."""
    without_metric = make_mechanism(PER_EXAMPLE).event.noise_multiplier
    for multiplier in (without_metric, 0.9 * without_metric):
        metrics = {"share": "noised", "noise_multiplier": multiplier}
        with pytest.raises(PrivacyError, match=r"settings of orchard .*metrics.noise_multiplier: 3 metrics at"):
            make_mechanism(PER_EXAMPLE, metrics=metrics, client=VALIDATION_ROSTER)


@pytest.mark.lengthy
@pytest.mark.parametrize(("epochs", "steps"), [(1, 2), (3, 6)])  # an epoch has two steps, as each samples half the rows
def test_dp_sgd_spends_nearly_what_was_agreed(epochs: int, steps: int):
    total_steps = 6
    mechanism = make_mechanism(DP_SGD, rounds=total_steps // steps, train={"local_epochs": epochs})
    assert mechanism.events == (SampledSteps(0.5, mechanism.event.noise_multiplier, steps),)
    assert 0.97 * EPSILON < oracle_epsilon([], [(0.5, mechanism.event.noise_multiplier, total_steps)]) <= EPSILON
    assert mechanism.sensitivity == DP_SGD["clip_norm"]


def test_dp_sgd_without_sampling_is_gaussian():
    mechanism = make_mechanism(DP_SGD | {"sampling_probability": 1.0}, rounds=5, train={"local_epochs": 4})
    assert isinstance(mechanism, DpSgdMechanism)
    assert mechanism.event.steps == 4
    total_steps = 5 * 4
    assert EPSILON * (1 - 1e-6) < gaussian_epsilon([mechanism.event.noise_multiplier] * total_steps) <= EPSILON


@pytest.mark.parametrize(("rate", "epochs", "steps"), [(0.4, 1, 2), (0.3, 1, 3), (1.0, 1, 1), (0.1, 5, 50)])
def test_dp_sgd_steps_follow_from_epochs_and_rate(
    monkeypatch: pytest.MonkeyPatch, rate: float, epochs: int, steps: int
):
    """A round has round(epochs / rate) steps. Python rounds 2.5 to 2."""
    calibrations = []

    def calibrate(*arguments):
        calibrations.append(arguments)
        return 1.0

    monkeypatch.setattr(dp_sgd, "_calibrate_sampled", calibrate)
    mechanism = make_mechanism(DP_SGD | {"sampling_probability": rate}, rounds=7, train={"local_epochs": epochs})
    assert mechanism.events == (SampledSteps(rate, 1.0, steps),)
    assert calibrations == [(EPSILON, DELTA, rate, 7 * steps)]


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("privacy", "sections"),
    [(PRIVATE, {}), (PER_EXAMPLE, {"metrics": NOISED, "client": VALIDATION_ROSTER}), (DP_SGD, {})],
    ids=["client", "example with a metric", "dp-sgd"],
)
def test_budget_equal_to_epsilon_pays_for_every_round(privacy: dict[str, Any], sections: dict[str, Any]):
    agreed = settings(privacy, **sections)
    site_settings = client_settings("birch", agreed)
    mechanism = mechanism_of(agreed, "birch")
    state = Bucket(Clock())
    site_settings = site_settings.model_copy(
        update={"budget": site_settings.budget.model_copy(update={"epsilon": EPSILON})}
    )
    Ledger(state, "data").open(agreed.privacy.unit, agreed.privacy.adjacency, nonce=bytes(32))
    for round_ in range(agreed.rounds):
        account = RoundAccount(site_settings, state, agreed, round_, mechanism)
        account.check(parent=Bucket(Clock()))
        model_digest = f"{round_:064x}"
        account.charge(model_digest)
    assert 0.97 * EPSILON < account.spent()["epsilon_federation"] <= EPSILON


def test_without_privacy_there_is_no_mechanism():
    assert mechanism_of(federation_settings(), "birch") is None


@pytest.mark.parametrize("privacy", [PRIVATE, PER_EXAMPLE])
def test_unknown_client_is_refused(privacy: dict[str, Any]):
    with pytest.raises(SettingsError, match="client: expected one of birch, got 'nobody'"):
        mechanism_of(settings(privacy), "nobody")


# Sensitivity.


ROUNDING_FACTOR = 1 + 2**-10
FOUR_STEPS = {"local_epochs": 4, "learning_rate": 1.5}
FOUR_STEP_SENSITIVITY = 4 * 1.5 * 2 / 50 * ROUNDING_FACTOR  # steps · η · 2/n, as the test below explains


@pytest.mark.parametrize(
    ("privacy", "train", "sensitivity"),
    [
        (PRIVATE | {"clip_norm": 0.3}, {}, 2 * 0.3),
        (PRIVATE | {"clip_norm": 0.3}, {"local_epochs": 7, "batch_size": 3, "momentum": 0.9}, 2 * 0.3),
        (PER_EXAMPLE | {"clip_norm": 0.3}, {}, 0.1 * 0.3 / 50),
        (PER_EXAMPLE | {"clip_norm": 0.3, "adjacency": "replace-one"}, {}, 2 * 0.1 * 0.3 / 50),
        (PER_EXAMPLE, FOUR_STEPS, FOUR_STEP_SENSITIVITY),
        (PER_EXAMPLE | {"adjacency": "replace-one"}, FOUR_STEPS, 2 * FOUR_STEP_SENSITIVITY),
    ],
    ids=["client", "client, long training", "example", "replaced", "several steps", "several steps, replaced"],
)
def test_sensitivity_matches_its_formula(privacy: dict[str, Any], train: dict[str, Any], sensitivity: float):
    """With the clip norm C, the learning rate η (by default 0.1) and n = 50 rows, the sensitivity is:

    - 2C for the unit "client";
    - ηC/n for the unit "example" and one step;
    - steps · η · 2/n for several steps, where 2 bounds a row's gradient. A relative 2⁻¹⁰ is added for rounding.

    The adjacency "replace-one" doubles the last two values.
    """
    mechanism = make_mechanism(privacy, train=train)
    assert isinstance(mechanism, OrnsteinUhlenbeckMechanism)
    assert mechanism.sensitivity == pytest.approx(sensitivity, rel=1e-12)
    _, statement = mechanism.release({"w": np.zeros(1000)}, normals=np.zeros)
    assert sensitivity < statement["sensitivity"] < sensitivity * (1 + 1e-6)  # padded for rounding


def test_sensitivity_uses_each_declared_row_count():
    agreed = federation_settings(privacy=PER_EXAMPLE)  # alder has 100, birch 50, cedar 7
    sensitivities = [mechanism_of(agreed, client).sensitivity for client in agreed.roster]
    assert sensitivities == pytest.approx([0.1 / 100, 0.1 / 50, 0.1 / 7])


@pytest.mark.parametrize("learning_rate", [2.0001, 40.0])
def test_learning_rate_above_the_convex_bound_is_refused(learning_rate: float):
    make_mechanism(PER_EXAMPLE, train={"local_epochs": 2, "learning_rate": 2.0})
    with pytest.raises(PrivacyError, match=r"settings of orchard .*learning_rate: expected at most .* = 2, got"):
        make_mechanism(PER_EXAMPLE, train={"local_epochs": 2, "learning_rate": learning_rate})
    # A single step clips each example's gradient, so it needs no such bound.
    make_mechanism(PER_EXAMPLE, train={"local_epochs": 1, "learning_rate": learning_rate})


# Several full-batch steps are allowed only if the loss is known to be convex.


class CustomLinear(nn.Linear):
    """A subclass, which could compute anything."""


@pytest.mark.filterwarnings("ignore::FutureWarning")  # the old weight_norm is deprecated
@pytest.mark.parametrize(
    "model",
    [
        lambda: nn.Sequential(nn.Linear(2, 3)),
        lambda: nn.Sequential(nn.Linear(2, 4), nn.ReLU(), nn.Linear(4, 3)),
        lambda: nn.Conv1d(2, 3, 1),
        lambda: nn.Bilinear(2, 2, 3),
        lambda: CustomLinear(2, 3),
        lambda: parametrizations.weight_norm(nn.Linear(2, 3)),
        lambda: nn.utils.weight_norm(nn.Linear(2, 3)),
        lambda: nn.utils.spectral_norm(nn.Linear(2, 3)),
    ],
    ids=["sequential", "hidden", "conv", "bilinear", "subclass", "weight_norm", "old weight_norm", "spectral_norm"],
)
def test_possibly_non_convex_model_is_refused(model: Any):
    with pytest.raises(
        UnsupportedModel, match=r'supported only for one torch.nn.Linear .* local_epochs = 1, or .*"dp-sgd"'
    ):
        require_convex_loss(model(), own_loss=False)


def test_convexity_requires_the_default_loss():
    require_convex_loss(nn.Linear(2, 3), own_loss=False)
    require_convex_loss(nn.Linear(2, 3, bias=False), own_loss=False)
    with pytest.raises(UnsupportedModel, match="with cross entropy"):
        require_convex_loss(nn.Linear(2, 3), own_loss=True)


Rows = tuple[torch.Tensor, torch.Tensor]
DECLARED = 6  # the number of examples that the site declares
MAX_GRADIENT_NORM = 2.0  # of one row, as derived in test_one_step_sensitivity_bound_is_tight
LEARNING_RATE = 2.0  # the largest learning rate that is allowed
STEPS = 12


def linear_model(seed: int = 0, bias: bool = True, scale: float = 1.0) -> nn.Linear:
    torch.manual_seed(seed)
    model = nn.Linear(4, 3, bias)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(scale)
    return model


def flat_update(rows: Rows, model: nn.Linear | None = None, steps: int = STEPS) -> np.ndarray[Any, Any]:
    difference = full_batch_steps(
        model or linear_model(), *rows, learning_rate=LEARNING_RATE, steps=steps, declared=DECLARED
    )
    return np.concatenate([tensor.ravel() for tensor in difference.values()])


def some_rows(generator: np.random.Generator, count: int = DECLARED) -> Rows:
    scale = generator.choice([0.1, 1.0, 100.0], (count, 1))
    inputs = torch.tensor(scale * generator.standard_normal((count, 4)), dtype=torch.float32)
    return inputs, torch.tensor(generator.integers(3, size=count))


def without_first_row(rows: Rows) -> Rows:
    inputs, classes = rows
    return inputs[1:], classes[1:]


def replace_first_row(rows: Rows, other: Rows) -> Rows:
    inputs, classes = rows
    other_inputs, other_classes = other
    return torch.cat([other_inputs[:1], inputs[1:]]), torch.cat([other_classes[:1], classes[1:]])


@pytest.mark.lengthy
def test_neighbours_end_no_further_apart_than_the_sensitivity(generator: np.random.Generator):
    bounds = {
        adjacency: make_mechanism(
            PER_EXAMPLE | {"adjacency": adjacency},
            train={"learning_rate": LEARNING_RATE, "local_epochs": STEPS},
            client=[{"id": "birch", "examples": DECLARED}],
        ).sensitivity
        for adjacency in ("add-or-remove", "replace-one")
    }
    for seed in range(40):
        # Every fourth model has no bias, and every second one has large weights.
        model_options = {"seed": seed, "bias": seed % 4 > 0, "scale": 20.0 if seed % 2 else 1.0}
        rows = some_rows(generator)
        other = some_rows(generator)
        update = flat_update(rows, linear_model(**model_options))
        after_removal = flat_update(without_first_row(rows), linear_model(**model_options))
        assert np.linalg.norm(update - after_removal) <= bounds["add-or-remove"]
        after_replacement = flat_update(replace_first_row(rows, other), linear_model(**model_options))
        assert np.linalg.norm(update - after_replacement) <= bounds["replace-one"]


def test_one_step_sensitivity_bound_is_tight():
    """A row x of norm 1 with a confident, wrong prediction p has the largest gradient.

    With the one-hot label y, the gradient's norm is ‖p − y‖ · ‖(x, 1)‖ = √2 · √2 = 2.
    """
    model = linear_model(scale=0.0)
    with torch.no_grad():
        model.weight[0, 0] = 100.0
    rows = torch.tensor([[1.0, 0.0, 0.0, 0.0]]), torch.tensor([1])
    assert np.linalg.norm(flat_update(rows, model, steps=1)) == pytest.approx(
        LEARNING_RATE * MAX_GRADIENT_NORM / DECLARED, rel=1e-12
    )


def test_sensitivity_holds_with_large_weights():
    inputs = torch.ones(6, 64)
    classes = torch.arange(6)
    torch.manual_seed(0)
    model = nn.Linear(64, 10)
    with torch.no_grad():
        model.weight *= 1000.0
    options = {"learning_rate": LEARNING_RATE, "steps": STEPS, "declared": 10**5}
    update = full_batch_steps(model, inputs, classes, **options)
    neighbour = full_batch_steps(model, inputs[1:], classes[1:], **options)
    differences = [update[name] - neighbour[name] for name in update]
    squared_distance = sum(float(np.sum(difference**2)) for difference in differences)
    distance = math.sqrt(squared_distance)
    sensitivity = STEPS * LEARNING_RATE * MAX_GRADIENT_NORM / options["declared"]
    assert 0.5 < distance / sensitivity <= 1 + 1e-9


def test_a_frozen_bias_is_not_released_and_so_gets_no_noise(generator: np.random.Generator):
    model = linear_model()
    model.bias.requires_grad = False
    rows = some_rows(generator)
    assert full_batch_steps(model, *rows, learning_rate=LEARNING_RATE, steps=STEPS, declared=DECLARED).keys() == {
        "weight"
    }


@pytest.mark.parametrize("row", [[1.0, 0.0], [0.7, 0.7]], ids=["finite", "beyond float64"])
def test_overflowing_weights_are_refused_for_any_rows(row: list[float]):
    """Only the second row's output overflows. A refusal that depended on the rows would reveal something about them."""
    model = nn.Linear(2, 3, dtype=torch.float64)
    with torch.no_grad():
        model.weight[0] = 1.7e308
    rows = (torch.tensor([row], dtype=torch.float64), torch.zeros(1, dtype=torch.long))
    with pytest.raises(InvalidTensorFile, match=r"weights have the norm inf: .* float64 rounding"):
        full_batch_steps(model, *rows, learning_rate=LEARNING_RATE, steps=STEPS, declared=DECLARED)


@pytest.mark.lengthy
@pytest.mark.parametrize(("declared", "width"), [(6, 1), (1000, 1), (1000, 256), (50, 2048)])
def test_weights_are_refused_before_rounding_breaks_dp(declared: int, width: int, generator: np.random.Generator):
    """The weights double repeatedly. Training must refuse them before rounding error exceeds the sensitivity.

    With one input, the risk is in the update: from 2⁵² on, float64 rounds a weight to an integer, so one row's small
    effect can change it by 1. With many inputs, the weights are made orthogonal to the first `width - 1` rows, so that
    the outputs for those rows are pure rounding error.
    """
    classes = torch.ones(declared, dtype=torch.long)
    if width == 1:
        inputs = torch.ones(declared, 1, dtype=torch.float64)
        weights = torch.ones(2, 1, dtype=torch.float64)
    else:
        inputs = torch.nn.functional.normalize(torch.tensor(generator.standard_normal((declared, width))))
        basis = torch.linalg.qr(inputs[: width - 1].T).Q
        direction = torch.tensor(generator.standard_normal(width))
        direction -= basis @ (basis.T @ direction)
        weights = torch.stack([direction, -direction])
    steps = 2
    learning_rate = 1.0
    options = {"learning_rate": learning_rate, "steps": steps, "declared": declared}
    rounding_allowance = 2**-10
    bound = steps * learning_rate * MAX_GRADIENT_NORM / declared * (1 + rounding_allowance)
    last_exponent = 52
    distances = []
    refused = []
    for exponent in range(last_exponent + 1):
        scale = 1.5 * 2.0**exponent  # midway between two powers of two, where floats are evenly spaced
        model = nn.Linear(width, 2, bias=False, dtype=torch.float64)
        with torch.no_grad():
            model.weight.copy_(scale * weights)
        try:
            update = full_batch_steps(model, inputs, classes, **options)
            neighbour = full_batch_steps(model, inputs[1:], classes[1:], **options)
            distances.append(np.linalg.norm(update["weight"] - neighbour["weight"]))
        except InvalidTensorFile:
            refused.append(exponent)
    assert max(distances) <= bound
    first_refused = refused[0]
    assert refused == list(range(first_refused, last_exponent + 1))
    assert 15 < first_refused < 45


def test_rows_are_clipped_to_unit_norm(generator: np.random.Generator):
    inputs, classes = some_rows(generator)
    lengths = inputs.norm(dim=1, keepdim=True)
    assert (lengths > 1).any()
    assert (lengths < 1).any()
    scaled = torch.where(lengths > 1, inputs / lengths, inputs)
    assert flat_update((inputs, classes)) == pytest.approx(flat_update((scaled, classes)), abs=1e-6)
    assert flat_update((inputs, classes)) != pytest.approx(flat_update((inputs / lengths, classes)), abs=1e-3)


def test_steps_match_plain_gradient_descent(generator: np.random.Generator):
    inputs, classes = some_rows(generator, 4)
    inputs /= inputs.norm(dim=1, keepdim=True)
    model = linear_model()
    weight = model.weight.detach().double().numpy()
    bias = model.bias.detach().double().numpy()
    initial_weights = np.concatenate([weight.ravel(), bias])
    x = inputs.double().numpy()
    y = np.eye(3)[classes.numpy()]
    for _ in range(STEPS):
        scores = x @ weight.T + bias
        residuals = np.exp(scores) / np.exp(scores).sum(axis=1, keepdims=True) - y
        weight = weight - LEARNING_RATE / DECLARED * residuals.T @ x
        bias = bias - LEARNING_RATE / DECLARED * residuals.sum(axis=0)
    assert flat_update((inputs, classes)) == pytest.approx(
        np.concatenate([weight.ravel(), bias]) - initial_weights, abs=1e-5
    )


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_row_that_is_not_finite_counts_as_zeros(generator: np.random.Generator, value: float):
    inputs, classes = some_rows(generator)
    inputs[0] = 0.0
    with_zero_row = flat_update((inputs, classes))
    inputs[0, 2] = value
    assert (flat_update((inputs, classes)) == with_zero_row).all()


def test_ignored_targets_do_not_amplify_one_row():
    """Cross entropy ignores targets of −100 and averages over the rest, so one labelled row could get all weight."""
    inputs = torch.eye(4).repeat(250, 1)
    unlabelled = torch.full((1000,), -100)
    one_label = unlabelled.clone()
    one_label[0] = 1

    def train(classes):
        difference = full_batch_steps(
            linear_model(), inputs, classes, learning_rate=LEARNING_RATE, steps=STEPS, declared=1000
        )
        return np.concatenate([tensor.ravel() for tensor in difference.values()])

    sensitivity = STEPS * LEARNING_RATE * MAX_GRADIENT_NORM / len(inputs)
    assert 0 < np.linalg.norm(train(unlabelled) - train(one_label)) <= sensitivity


@pytest.mark.parametrize(
    ("inputs", "targets"),
    [
        (torch.ones(5, 4), torch.full((5, 3), 1e4)),  # soft labels: the gradient grows with their size
        (torch.ones(5, 4), torch.ones(5)),
        (torch.ones(5, 7, 4), torch.ones(5, 3).long()),
        (torch.ones(5, 4), torch.ones(5, 3).long()),
        (torch.ones(4), torch.tensor(1)),
    ],
    ids=["class probabilities", "numbers", "sequences", "several classes", "one example"],
)
def test_targets_whose_gradients_have_no_bound_are_refused(inputs: torch.Tensor, targets: torch.Tensor):
    with pytest.raises(UnsupportedModel, match="one row of numbers and one class per example"):
        flat_update((inputs, targets))


# Settings that contradict each other.

NEEDS_FULL_BATCH = 'train: unit "example" of this mechanism takes full-batch steps'


@pytest.mark.parametrize(
    ("privacy", "sections", "problem"),
    [
        (PER_EXAMPLE, {"train": {"batch_size": 8}}, NEEDS_FULL_BATCH),
        (PER_EXAMPLE, {"train": {"momentum": 0.5}}, NEEDS_FULL_BATCH),
        (PER_EXAMPLE, {"train": {"gradient_clip": 1.0}}, NEEDS_FULL_BATCH),
        (PER_EXAMPLE, {"train": {"proximal_mu": 0.1}}, NEEDS_FULL_BATCH),
        (PER_EXAMPLE, {"train": {"optimizer": "adam"}}, NEEDS_FULL_BATCH),
        (DP_SGD, {"train": {"batch_size": 8}}, "privacy.sampling_probability sets the batch"),
        (DP_SGD, {"train": {"gradient_clip": 1.0}}, "privacy.clip_norm clips"),
        (PRIVATE | {"adjacency": "add-or-remove"}, {}, 'privacy.adjacency: unit "client" .* expected "replace-one"'),
        (DP_SGD | {"unit": "client"}, {}, "privacy.unit: expected 'example', got"),
        (DP_SGD | {"adjacency": "replace-one"}, {}, "privacy.adjacency: expected 'add-or-remove', got"),
        (DP_SGD | {"sampling_probability": 0.0}, {}, "sampling_probability: .* greater than 0"),
        (PER_EXAMPLE | {"theta": -1.0}, {}, "theta: .*greater than or equal to 0"),
        (PER_EXAMPLE | {"time": 0.0}, {}, "time: .*greater than 0"),
        (PER_EXAMPLE | {"debias": "some"}, {}, "debias: "),
        (PER_EXAMPLE | {"noise_multiplier": 0.5}, {}, "privacy.noise_multiplier: .*sampling_probability"),
        (PER_EXAMPLE | {"seed": 1}, {}, "privacy.seed: no such field"),  # nothing seeds the noise
        ({"mechanism": "none"}, {"metrics": NOISED, "client": VALIDATION_ROSTER}, 'metrics.share: "noised" works with'),
        (
            PRIVATE,
            {"metrics": NOISED, "client": VALIDATION_ROSTER},
            'metrics.share: "noised" works with .* unit "example" only',
        ),
        (
            DP_SGD,
            {"metrics": NOISED, "client": VALIDATION_ROSTER},
            'metrics.share: "noised" works with .*"ornstein-uhlenbeck"',
        ),
        (PER_EXAMPLE, {"metrics": NOISED}, r"metrics.share: .* validation_examples .* missing for \['birch'\]"),
        (
            PER_EXAMPLE,
            {"metrics": {"share": "noised"}, "client": VALIDATION_ROSTER},
            "metrics.noise_multiplier: is required with",
        ),
        (PER_EXAMPLE, {"metrics": {"share": "open", "noise_multiplier": 9.0}}, 'is required with share = "noised"'),
        (PER_EXAMPLE, {"metrics": {"noise_multiplier": 9.0}}, 'is required with share = "noised"'),
    ],
)
def test_contradictory_settings_are_refused(privacy: dict[str, Any], sections: dict[str, Any], problem: str):
    with pytest.raises(SettingsError, match=problem):
        settings(privacy, **sections)


def test_default_adjacency_depends_on_the_unit():
    assert settings(PER_EXAMPLE).privacy.adjacency == "add-or-remove"
    assert settings(PER_EXAMPLE | {"adjacency": "replace-one"}).privacy.adjacency == "replace-one"
    assert settings(PRIVATE).privacy.adjacency == "replace-one"
    assert settings(DP_SGD).privacy.adjacency == "add-or-remove"


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"theta": 3e3, "time": 1.0}, "theta and time"),
        ({"epsilon": 1e-3, "clip_norm": 1e300}, "noise"),
        ({"epsilon": 1e-4}, "epsilon: expected a number from 0.001 to 1e"),
        ({"epsilon": 1e21}, "epsilon: expected a number from 0.001 to 1e"),
    ],
)
def test_unsatisfiable_parameters_are_refused(changes: dict[str, Any], named: str):
    with pytest.raises(PrivacyError, match=f"settings of orchard cannot be satisfied: {named}"):
        make_mechanism(PRIVATE | changes)


def test_excessive_metric_noise_is_refused():
    with pytest.raises(PrivacyError, match="settings of orchard cannot be satisfied: noise_multiplier"):
        make_mechanism(PER_EXAMPLE, metrics={"share": "noised", "noise_multiplier": 1e300}, client=VALIDATION_ROSTER)


@pytest.mark.parametrize("debias", ["exact", "optimal"])
def test_noise_estimate_counts_only_the_clients_sampled_per_round(debias: str):
    privacy = PRIVATE | {"debias": debias}
    one_of_four_clients = federation_settings(tuple("abcd"), quorum=1, privacy=privacy, round={"sample": 1})
    single_client = federation_settings(("a",), quorum=1, privacy=privacy)
    expected = estimate_noise_level(single_client, dimension=1000)
    sampled = estimate_noise_level(one_of_four_clients, dimension=1000)
    assert expected is not None
    assert sampled is not None
    assert sampled.noise == pytest.approx(expected.noise)
