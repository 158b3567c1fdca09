"""DP-SGD and the single full-batch step: sampling, noise, optimizers and settings."""

import math
from dataclasses import replace
from random import Random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from fedbucket.client.privacy.audit import audit
from fedbucket.client.privacy.secret_slots import count_slots
from fedbucket.networks.pytorch.per_example.clipped_sum import UnsupportedModel
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.privacy.dp_sgd import DpSgd, dp_sgd
from fedbucket.networks.pytorch.privacy.one_step import one_step
from tests.support.neural.clipped import clipped_gradient_sum, ordered_slots
from tests.support.neural.position_search import adversarial_case

SETTINGS = DpSgd(
    clip_norm=0.5,
    noise_multiplier=1.0,
    sampling_probability=0.25,
    steps=1,
    learning_rate=0.8,
    declared_examples=40,
)


def zero_noise(count):
    return np.zeros(count)


def sample_all(count):
    """Return uniform draws of 0, with which Poisson sampling takes every example."""
    return np.zeros(count)


def sample_none(count):
    """Return the largest uniform draws below 1, with which Poisson sampling takes no example."""
    return np.full(count, 1 - 2.0**-53)


def network():
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def batch(generator, size=12):
    x = torch.tensor(generator.standard_normal((size, 6)), dtype=torch.float32)
    return x, torch.tensor(generator.integers(3, size=size))


def flat(difference):
    return np.concatenate([tensor.ravel() for tensor in difference.values()])


def run(model, x, y, settings, normals=zero_noise, uniforms=sample_all):
    return dp_sgd(model, functional.cross_entropy, x, y, settings, normals=normals, uniforms=uniforms)


def test_step_divides_by_the_expected_batch_size(generator):
    x, y = batch(generator)
    total = clipped_gradient_sum(network(), functional.cross_entropy, x, y, SETTINGS.clip_norm).tensors
    difference = run(network(), x, y, SETTINGS)
    expected_batch_size = SETTINGS.sampling_probability * SETTINGS.declared_examples
    for name, gradient in total.items():
        expected_step = -SETTINGS.learning_rate * gradient.numpy() / expected_batch_size
        assert difference[name] == pytest.approx(expected_step, abs=1e-6)


def test_example_is_sampled_below_the_probability(generator):
    x, y = batch(generator, 5)

    def uniforms(count):
        return np.resize([0.1, 0.25, 0.2499, 0.9, 0.0], count)

    drawn = run(network(), x, y, SETTINGS, uniforms=uniforms)
    # The draws of rows 0, 2 and 4 are strictly below the sampling probability of 0.25.
    chosen = run(network(), x[[0, 2, 4]], y[[0, 2, 4]], SETTINGS)
    assert flat(drawn) == pytest.approx(flat(chosen), abs=1e-7)


def test_every_step_draws_its_own_sample_and_noise(generator):
    drawn = {"uniforms": 0, "normals": 0}

    def counted(name, values):
        def source(count):
            drawn[name] += count
            return values(count)

        return source

    x, y = batch(generator)
    settings = replace(SETTINGS, steps=7)
    run(network(), x, y, settings, counted("normals", zero_noise), counted("uniforms", sample_all))
    parameters = sum(parameter.numel() for parameter in network().parameters())
    slots = count_slots(SETTINGS.declared_examples, SETTINGS.sampling_probability)  # positions in a padded batch
    # A step draws one uniform per declared example for sampling, and two per slot to shuffle the slots.
    assert drawn == {"uniforms": 7 * (SETTINGS.declared_examples + 2 * slots), "normals": 7 * parameters}


@pytest.mark.parametrize("rate", [0.5, 1.0])
def test_row_bound_holds_for_adversarial_weights(monkeypatch, rate):
    """Both neighbouring data sets get the same random draws, because removing the last row shifts no other row."""

    def sum_before_noise(model, x, y, settings):
        recorded = []

        def record_sum(total, noise_sd, normals):
            recorded.extend(total)
            return np.zeros_like(total)  # a zero gradient leaves the model unchanged for the next run

        monkeypatch.setattr("fedbucket.networks.pytorch.privacy.dp_sgd.release", record_sum)
        run(model, x, y, settings, uniforms=np.random.default_rng(3).random)
        return np.array(recorded)

    torch.manual_seed(2)
    for layer in ("layer norm", "tied weights", "linear"):
        model, x, y = adversarial_case(Random(7), layer, scale=1e9)
        settings = replace(SETTINGS, clip_norm=1.0, sampling_probability=rate, declared_examples=len(x))
        with_last_row = sum_before_noise(model, x, y, settings)
        without_last_row = sum_before_noise(model, x[:-1], y[:-1], settings)
        assert np.linalg.norm(with_last_row - without_last_row) <= settings.clip_norm, layer


def test_empty_step_has_the_accounted_noise(normals):
    model = nn.Linear(100, 100, bias=False)
    sd = 0.5  # clip_norm · noise_multiplier
    settings = replace(SETTINGS, learning_rate=10.0)
    difference = run(model, torch.zeros(5, 100), torch.zeros(5).long(), settings, normals, sample_none)
    expected_batch_size = settings.sampling_probability * settings.declared_examples
    step_sd = settings.learning_rate * sd / expected_batch_size
    assert difference["weight"].std() == pytest.approx(step_sd, rel=0.02)
    assert abs(difference["weight"].mean()) < 4 * step_sd / 100  # four standard errors of a mean of 100² weights


def test_the_noise_grows_with_its_multiplier(generator):
    def noise(multiplier):
        settings = replace(SETTINGS, noise_multiplier=multiplier)
        return flat(run(network(), *batch(generator), settings, normals=np.ones, uniforms=sample_none))

    assert noise(6.0) == pytest.approx(6 * noise(1.0), rel=1e-4)


@pytest.mark.parametrize(
    ("settings", "reference"),
    [
        ({"momentum": 0.9}, lambda parameters: torch.optim.SGD(parameters, lr=0.8, momentum=0.9)),
        ({"optimizer": "adam"}, lambda parameters: torch.optim.Adam(parameters, lr=0.8)),
    ],
)
def test_optimizer_sees_only_the_noised_gradient(generator, settings, reference):
    x, y = batch(generator)
    difference = flat(run(network(), x, y, replace(SETTINGS, steps=4, **settings)))
    model = network()
    start = torch.nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    optimizer = reference(model.parameters())
    for _ in range(4):
        total = clipped_gradient_sum(model, functional.cross_entropy, x, y, SETTINGS.clip_norm).tensors
        for name, parameter in model.named_parameters():
            parameter.grad = (total[name] / 10).float()  # 10 is the expected batch size
        optimizer.step()
    moved = torch.nn.utils.parameters_to_vector(model.parameters()).detach() - start
    assert difference == pytest.approx(moved.numpy(), abs=1e-5)


def test_proximal_term_pulls_towards_the_initial_weights():
    """Only step 1 has noise. The other two steps each shrink its effect by a factor 1 - learning_rate · proximal_mu."""
    model = nn.Linear(50, 1, bias=False)
    noise_by_step = iter([1.0, 0.0, 0.0])

    def next_noise(count):
        return np.full(count, next(noise_by_step))

    settings = replace(SETTINGS, steps=3, proximal_mu=0.5)
    pulled = run(model, torch.zeros(1, 50), torch.zeros(1).long(), settings, next_noise, sample_none)
    first_step = -0.8 * 0.5 / 10  # -learning_rate · the noise's standard deviation / the expected batch size
    shrinkage_per_step = 1 - settings.learning_rate * settings.proximal_mu
    assert pulled["weight"] == pytest.approx(first_step * shrinkage_per_step**2, rel=1e-5)


def test_difference_equals_the_change_of_the_model(generator, normals):
    model = network()
    before = {name: parameter.detach().clone() for name, parameter in model.named_parameters()}
    difference = run(model, *batch(generator), replace(SETTINGS, steps=3), normals)
    for name, parameter in model.named_parameters():
        assert difference[name].dtype == np.float64
        trained = parameter.detach().double().numpy()
        initial = before[name].double().numpy()
        assert (difference[name] == trained - initial).all()


def test_frozen_parameters_stay_and_are_not_released(generator, normals):
    model = network()
    model[0].requires_grad_(requires_grad=False)
    before = model[0].weight.clone()
    assert set(run(model, *batch(generator), SETTINGS, normals)) == {"2.weight", "2.bias"}
    assert (model[0].weight == before).all()


def test_all_randomness_comes_from_the_sources(generator):
    x, y = batch(generator)

    def result(seed):
        model = network()  # built first, because it seeds torch itself
        torch.manual_seed(seed)
        np.random.seed(seed)
        sources = np.random.default_rng(5)
        return flat(run(model, x, y, replace(SETTINGS, steps=3), sources.standard_normal, sources.random))

    assert (result(0) == result(1)).all()


def test_a_model_learns_under_noise(generator, normals):
    x = torch.tensor(generator.standard_normal((400, 6)), dtype=torch.float32)
    y = (x[:, 0] > 0).long()
    model = network()
    settings = replace(SETTINGS, steps=60, learning_rate=2.0, declared_examples=400, sampling_probability=0.2)
    run(model, x, y, settings, normals, generator.random)
    is_correct = model(x).argmax(dim=1) == y
    assert is_correct.float().mean() > 0.9


@pytest.mark.lengthy
def test_audited_epsilon_is_within_the_claim():
    """One full-batch step with a noise multiplier of 1/2 has ε = 9.997 at δ = 1e-5.

    The audit tries to detect one row, the canary, from the change of the model's only weight.
    """
    sources = np.random.default_rng(11)
    settings = replace(SETTINGS, sampling_probability=1.0, noise_multiplier=0.5)
    x = torch.tensor([[1.0]])
    y = torch.zeros(1)
    own_model = OwnModel()  # shared by all trials, so that the check for vectorisation runs only once

    def weight_change(canary_present):
        model = nn.Linear(1, 1, bias=False)
        rows = slice(0, 1) if canary_present else slice(0, 0)
        difference = dp_sgd(
            model,
            lambda output, target: -10 * output.sum(),  # the canary's gradient exceeds the clip norm
            x[rows],
            y[rows],
            settings,
            normals=sources.standard_normal,
            uniforms=sources.random,
            own_model=own_model,
        )
        return float(difference["weight"][0, 0])

    result = audit(weight_change, trials=1000, delta=1e-5)
    assert 7 < result.epsilon <= 9.998


def test_one_step_is_the_clipped_sum_over_the_declared_number(generator):
    x, y = batch(generator)
    model = network()
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    update = one_step(
        model,
        functional.cross_entropy,
        x,
        y,
        learning_rate=2.0,
        clip_norm=0.5,
        declared_examples=16,
        slots=ordered_slots(12),
    )
    total = clipped_gradient_sum(model, functional.cross_entropy, x, y, 0.5).tensors
    for name, gradient in total.items():
        assert update[name].dtype == np.float64
        assert update[name] == pytest.approx(-2.0 / 16 * gradient.numpy(), rel=1e-12)
    for name, tensor in model.state_dict().items():
        assert (tensor == before[name]).all(), name


def test_more_examples_than_declared_are_refused(generator):
    x, y = batch(generator, 41)
    with pytest.raises(ValueError, match="inputs: expected at most the 40 declared examples"):
        run(network(), x, y, SETTINGS)
    options = {"learning_rate": 1.0, "clip_norm": 1.0}
    with pytest.raises(ValueError, match="inputs: expected at most the 40 declared examples"):
        one_step(network(), functional.cross_entropy, x, y, declared_examples=40, slots=ordered_slots(41), **options)


def test_batch_statistics_are_refused(generator):
    with pytest.raises(UnsupportedModel, match="GroupNorm"):
        run(nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3)), *batch(generator), SETTINGS)


@pytest.mark.parametrize(
    "bad",
    [
        {"clip_norm": 0.0},
        {"noise_multiplier": math.nan},
        {"sampling_probability": 0.0},
        {"sampling_probability": 1.5},
        {"steps": 0},
        {"learning_rate": math.inf},
        {"declared_examples": 1.5},
        {"optimizer": "lbfgs"},
        {"momentum": 1.0},
        {"momentum": -0.1},
        {"proximal_mu": -1.0},
    ],
)
def test_a_bad_setting_is_refused_by_its_name(bad):
    (name,) = bad.keys()
    with pytest.raises(ValueError, match=name):
        replace(SETTINGS, **bad)


def test_momentum_requires_sgd():
    with pytest.raises(ValueError, match="momentum"):
        replace(SETTINGS, optimizer="adam", momentum=0.5)
