"""The forecast of the noise follows from the settings, and warns from the documented ratios on."""

import math
from dataclasses import replace

import numpy as np
import pytest
from dp_accounting import get_sigma_gaussian

from fedbucket.client.privacy.noise_level import (
    describe_noise,
    describe_site_noise,
    estimate_noise_level,
    list_noise_warnings,
    list_trained_noise_warnings,
    require_reachable_tolerance,
)
from fedbucket.client.privacy.step_noise import StepNoise, find_step_noise
from fedbucket.protocol.errors import SettingsError
from tests.support.data.tables import table_settings
from tests.support.settings import PRIVATE, federation_settings

ROUNDS = 4
MULTIPLIER = get_sigma_gaussian(8.0, 1e-5) * math.sqrt(ROUNDS)
EXAMPLE_DP = PRIVATE | {"unit": "example"}
DP_SGD = {"mechanism": "dp-sgd", "epsilon": 8.0, "delta": 1e-5, "clip_norm": 2.0, "sampling_probability": 1.0}
UNIFORM = {"name": "fedavg", "weights": "uniform"}
MANY_SITES = [f"site-{number}" for number in range(100)]
STEP_NOISE = StepNoise(multiplier=3.0, clip_norm=2.0, steps=100, clients=4, batch=240)  # the sd is 0.05


def make_settings(privacy, **sections):
    return federation_settings(rounds=ROUNDS, privacy=privacy, **sections)


def find_dimension(settings, ratio):
    """Return the number of weights at which √rounds·signal/noise has this value."""
    level = estimate_noise_level(settings, dimension=1)
    return round(ROUNDS * (level.signal / level.noise / ratio) ** 2)


@pytest.mark.parametrize(
    ("sections", "outsiders", "sites", "examples"),
    [({}, (), 3, 157), ({}, ("birch",), 2, 107), ({"round": {"sample": 2}}, (), 2, 157 * 2 / 3)],
)
def test_noise_of_the_average(sections, outsiders, sites, examples):
    settings = make_settings(EXAMPLE_DP, **sections)
    level = estimate_noise_level(settings, 400, outsiders)
    assert level.signal == pytest.approx(0.1)
    assert level.noise == pytest.approx(0.1 * MULTIPLIER * math.sqrt(400 * sites) / examples, rel=1e-5)
    assert f"all {sites} sites" in describe_noise(settings, 400, outsiders)

    step_noise = find_step_noise(make_settings(DP_SGD, **sections), outsiders)
    assert step_noise.sd == pytest.approx(2.0 * MULTIPLIER * math.sqrt(sites) / examples)


def test_noise_of_whole_sites():
    settings = make_settings(PRIVATE | {"clip_norm": 3.0}, strategy=UNIFORM)
    per_weight = 2 * 3.0 * MULTIPLIER / math.sqrt(3)
    text = describe_site_noise(settings, 400)
    assert f"about {per_weight:.2g} to every weight" in text
    assert f" {per_weight * 20 / 3.0:.0f} times" in text


def test_no_forecast_without_noise_on_weights():
    for settings in (federation_settings(), table_settings()):
        assert describe_noise(settings, 400) is None
        assert list_noise_warnings(settings, 400) == []


@pytest.mark.parametrize(
    ("ratio", "forecast", "verdict"),
    [(2.05, None, None), (1.95, "swamp", "noisy"), (0.205, "swamp", "noisy"), (0.195, "Nothing", "only noise")],
)
@pytest.mark.parametrize("trainer", [None, "external"])
def test_warning_follows_the_ratio_of_signal_to_noise(ratio, forecast, verdict, trainer):
    settings = make_settings(EXAMPLE_DP, trainer=trainer)
    dimension = find_dimension(settings, ratio)
    for list_warnings, word in [(list_noise_warnings, forecast), (list_trained_noise_warnings, verdict)]:
        assert [word in str(notice) for notice in list_warnings(settings, dimension)] == ([True] if word else [])
        assert "Hiding one whole site" not in str(list_warnings(settings, dimension))


@pytest.mark.parametrize(("trainer", "dimension", "warnings"), [("external", 1, 0), ("external", 9, 1), (None, 9, 0)])
def test_own_training_loop_is_warned_once_the_noise_exceeds_the_signal(trainer, dimension, warnings):
    settings = make_settings(PRIVATE | {"epsilon": 30.0}, strategy=UNIFORM, trainer=trainer)
    for list_warnings in (list_noise_warnings, list_trained_noise_warnings):
        assert ["Hiding one whole site" in str(notice) for notice in list_warnings(settings, dimension)] == [
            True
        ] * warnings


@pytest.mark.parametrize(("smaller", "suggested"), [(1, 10), (2, 5), (5, 10), (10, 20), (20, 50)])
def test_suggested_epsilon_is_the_smallest_round_one_without_a_warning(smaller, suggested):
    dimension = find_dimension(make_settings(PRIVATE | {"epsilon": suggested}, clients=MANY_SITES), 0.21)
    (notice,) = list_noise_warnings(make_settings(PRIVATE | {"epsilon": smaller}, clients=MANY_SITES), dimension)
    assert f"from about ε = {suggested} (" in str(notice)


@pytest.mark.parametrize(
    ("privacy", "dimension", "is_advised"),
    [(EXAMPLE_DP, 99_999, False), (EXAMPLE_DP, 100_000, True), (PRIVATE, 100_000, False)],
)
def test_only_large_models_are_advised_to_use_an_adapter(privacy, dimension, is_advised):
    (notice,) = list_noise_warnings(make_settings(privacy), dimension)
    assert ("adapter" in str(notice)) == is_advised


def test_tolerance_must_exceed_the_change_by_noise():
    model = {"weight": np.array([3.0, 0.0]), "bias": np.array([0.0, 4.0])}
    noise = 0.1 * MULTIPLIER * math.sqrt(4 * 3) / 157
    least_change = noise / (5 + ROUNDS * (0.1 + noise))
    require_reachable_tolerance(make_settings(EXAMPLE_DP, stop={"tolerance": 1.001 * least_change}), model)
    with pytest.raises(SettingsError, match="noise alone"):
        require_reachable_tolerance(make_settings(EXAMPLE_DP, stop={"tolerance": 0.999 * least_change}), model)
    with pytest.raises(SettingsError, match="not known in advance"):
        require_reachable_tolerance(make_settings(DP_SGD, stop={"tolerance": 1.0}), model)


def test_any_tolerance_suits_a_study_without_noise_on_weights():
    stop = make_settings(EXAMPLE_DP, stop={"tolerance": 1e-9}).stop
    for settings in (federation_settings(), table_settings()):
        assert require_reachable_tolerance(settings.model_copy(update={"stop": stop}), {}) is None


def test_norm_of_half_precision_weights_does_not_overflow():
    settings = make_settings(EXAMPLE_DP, stop={"tolerance": 1e-9})
    with pytest.raises(SettingsError, match="noise alone"):
        require_reachable_tolerance(settings, {"weight": np.float16([300])})


def test_tolerance_may_equal_the_change_by_noise():
    level = estimate_noise_level(make_settings(EXAMPLE_DP), dimension=2)
    least_change = level.noise / (ROUNDS * (level.signal + level.noise))
    model = {"weight": np.zeros(2)}
    require_reachable_tolerance(make_settings(EXAMPLE_DP, stop={"tolerance": least_change}), model)
    with pytest.raises(SettingsError, match="noise alone"):
        require_reachable_tolerance(
            make_settings(EXAMPLE_DP, stop={"tolerance": math.nextafter(least_change, 0)}), model
        )


def test_dp_sgd_is_warned_from_its_settings():
    (notice,) = list_noise_warnings(make_settings(DP_SGD), dimension=10**6)
    assert "Train fewer weights" in str(notice)


def test_only_the_warning_of_dp_sgd_needs_dp_accounting(monkeypatch):
    monkeypatch.setattr("fedbucket.client.privacy.noise_level.find_spec", lambda name: None)
    assert list_noise_warnings(make_settings(DP_SGD), dimension=10**6) == []
    (notice,) = list_noise_warnings(make_settings(EXAMPLE_DP), dimension=10**6)
    assert "Nothing will be learned" in str(notice)


def test_dp_sgd_has_a_forecast_for_a_single_site():
    step_noise = find_step_noise(make_settings(DP_SGD, clients=["alder"], round={"quorum": 1}))
    assert step_noise.sd == pytest.approx(2.0 * MULTIPLIER / 100)


def test_drift_of_dp_sgd_counts_all_steps_and_the_momentum():
    step_noise = find_step_noise(make_settings(DP_SGD, train={"local_epochs": 9, "momentum": 0.75}))
    assert step_noise.drift == pytest.approx(0.1 * 4 * step_noise.sd * math.sqrt(9 * ROUNDS))
    assert find_step_noise(make_settings(DP_SGD, train={"optimizer": "adam"})).drift is None
    assert "norm of about 1.5 (0.05 per weight)" in STEP_NOISE.describe(900)


@pytest.mark.parametrize(
    ("changes", "dimension", "advice"),
    [
        ({}, None, []),
        ({}, 640_000, []),  # the ratio is 2·√(100/d)/0.05 = 0.5
        ({}, 650_000, ["Train fewer weights"]),
        ({"clip_norm": 20.0}, 160_000, []),  # half of the ratio counts
        ({"clip_norm": 20.0}, 165_000, ["for example to 1"]),
        ({"step_size": 2.0}, None, []),
        ({"step_size": 2.1}, None, ["or the learning rate"]),
    ],
)
def test_warnings_of_dp_sgd(changes, dimension, advice):
    for words, warning in zip(advice, replace(STEP_NOISE, **changes).list_warnings(dimension), strict=True):
        assert words in warning
