"""The checks, the rounding and the tails of the privacy curve, at their limits."""

import math

import pytest
from dp_accounting import get_sigma_gaussian
from mpmath import mp

from fedbucket.protocol.privacy import checks
from fedbucket.protocol.privacy.guarantee import gaussian_delta, gaussian_epsilon, gaussian_mu, release_multiplier
from fedbucket.protocol.privacy.noise import noise_sd
from fedbucket.protocol.privacy.rounding import format_spent, round_epsilon
from fedbucket.protocol.privacy.sensitivity import (
    example_sensitivity,
    one_step_sensitivity,
    output_perturbation_sensitivity,
    softmax_sensitivity,
)
from tests.support.settings import PRIVATE, federation_settings

TINY = math.ulp(0.0)
STEP = {"learning_rate": 0.1, "declared_examples": 9, "adjacency": "replace-one"}


@mp.workdps(60)
def exact_delta(mu, epsilon):
    """Return δ(ε) by Balle and Wang (ICML 2018), theorem 8."""
    shift = mp.mpf(epsilon) / mu
    return float(mp.ncdf(mu / 2 - shift) - mp.exp(epsilon) * mp.ncdf(-mu / 2 - shift))


@pytest.mark.parametrize(
    ("require", "valid", "invalid"),
    [
        (checks.require_positive, [TINY, 1e308], [0]),
        (checks.require_non_negative, [0, 1e308], [-TINY]),
        (checks.require_inside_unit_interval, [TINY, 0.999], [0, 1]),
        (checks.require_probability, [TINY, 1], [0, 1.001]),
        (checks.require_positive_integer, [1, 10**30], [0, 1.0]),
    ],
)
def test_check_accepts_exactly_its_range(require, valid, invalid):
    assert [require("size", value) for value in valid] == valid
    for value in [*invalid, math.inf, math.nan, True, "1", None]:
        with pytest.raises(ValueError, match="size: expected"):
            require("size", value)


@pytest.mark.parametrize("invalid", [-1, math.nan, "1"])
@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        (gaussian_delta, {"mu": 1.0, "epsilon": 1.0}),
        (release_multiplier, {"mu": 1.0, "rounds": 1}),
        (example_sensitivity, {"clip_norm": 1.0, "adjacency": "replace-one"}),
        (one_step_sensitivity, STEP | {"clip_norm": 1.0}),
        (output_perturbation_sensitivity, STEP | {"lipschitz": 1.0, "smoothness": 1.0, "steps": 1}),
    ],
)
def test_each_invalid_argument_is_refused_by_its_name(function, arguments, invalid):
    assert function(**arguments) > 0
    for name in arguments:
        with pytest.raises(ValueError, match=f"{name}: expected"):
            function(**arguments | {name: invalid})


@pytest.mark.parametrize(
    ("epsilon", "rounded", "text"),
    [
        (0.0, 0.0, "0.0"),
        (0.012301, 0.0124, "0.0124"),
        (0.09991, 0.1, "0.1"),
        (0.1, 0.1, "0.1"),
        (0.1231, 0.124, "0.2"),
        (4.00000001, 4.0, "4.0"),
        (4.00000015, 4.0, "4.1"),
        (4.0000015, 4.01, "4.1"),
        (1231.0, 1240.0, "1231.0"),
        (math.inf, math.inf, "inf"),
    ],
)
def test_epsilon_is_rounded_up_except_for_a_tiny_excess(epsilon, rounded, text):
    assert round_epsilon(epsilon) == rounded
    assert format_spent(epsilon) == text


@pytest.mark.parametrize(("mu", "epsilon"), [(1, 0), (20, 100), (1, 30), (1, 35), (1, 36.5), (30, 630), (36, 648)])
def test_curve_is_exact_in_the_far_tail(mu, epsilon):
    assert gaussian_delta(mu, epsilon) == pytest.approx(exact_delta(mu, epsilon), rel=2e-11, abs=0)


def test_delta_is_zero_where_rounding_hides_it():
    assert gaussian_delta(1e-20, 0.0) == 0


@pytest.mark.parametrize(
    ("epsilon", "delta"), [(0.001, 0.9), (0.001, 0.99), (1.0, 0.9), (1.0, 0.5), (1.0, 1e-200), (1000.0, 1e-200)]
)
def test_calibration_holds_for_an_extreme_delta(epsilon, delta):
    mu = gaussian_mu(epsilon, delta)
    assert exact_delta(mu, epsilon) == pytest.approx(delta, rel=1e-9, abs=0)
    assert gaussian_epsilon(mu, delta) == pytest.approx(epsilon)


def test_epsilon_outside_the_supported_range_is_refused():
    for epsilon in (0.000999, 1.001e12):
        with pytest.raises(ValueError, match="epsilon"):
            gaussian_mu(epsilon, 1e-5)


def test_noise_follows_the_analytic_gaussian_mechanism():
    settings = federation_settings(rounds=9, privacy=PRIVATE | {"clip_norm": 5.0})
    assert noise_sd(settings, 100) == pytest.approx(get_sigma_gaussian(8.0, 1e-5) * math.sqrt(9) * 2 * 5.0)


def test_noise_of_sampled_rounds_has_the_stated_multiplier():
    settings = federation_settings(privacy=PRIVATE | {"unit": "example"})
    # Copying skips the validation, which would run the accountant.
    sampled = settings.privacy.model_copy(update={"sampling_probability": 0.25, "noise_multiplier": 3.0})
    sensitivity = 0.1 / (0.25 * 100)  # ηC/(qn)
    assert noise_sd(settings.model_copy(update={"privacy": sampled}), 100) == pytest.approx(3.0 * sensitivity)


def test_softmax_sensitivity_has_its_allowance_up_to_the_most_examples():
    examples = 2**20
    exact = 3 * 0.5 * 2 / examples  # EηL/n
    assert softmax_sensitivity(0.5, 3, examples, "add-or-remove") == pytest.approx(
        exact * (1 + 2**-10), rel=1e-12, abs=0
    )
    with pytest.raises(ValueError, match="examples"):
        softmax_sensitivity(0.5, 3, examples + 1, "add-or-remove")
