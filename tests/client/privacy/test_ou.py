"""The Ornstein-Uhlenbeck mechanism: its transition, its calibration, and the scaling of its release.

The process dX = −θX dt + σ dW starts at a client's difference u. After time t, X is normal with mean a·u and standard
deviation s, where a = e^(−θt) is the contraction and s² = σ²(1 − e^(−2θt)) / (2θ). Debiasing divides X by a.
"""

import math

import dp_accounting
import numpy as np
import pytest
from dp_accounting.rdp import rdp_privacy_accountant
from mpmath import mp
from scipy.stats import kstest, norm

from fedbucket.client.privacy.accounting import GaussianRelease, epsilon
from fedbucket.client.privacy.lattice import release
from fedbucket.client.privacy.ou import OrnsteinUhlenbeck, calibrate, release_scale
from fedbucket.protocol.privacy.sampled_loss import calibrate_multiplier


def euler_maruyama(process, start, steps, paths, generator):
    """Simulate `paths` paths of the process in discrete steps, and return their end points."""
    step = process.time / steps
    x = np.full(paths, start)
    for _ in range(steps):
        drift = -process.theta * x * step
        diffusion = process.sigma * math.sqrt(step) * generator.standard_normal(paths)
        x += drift + diffusion
    return x


def test_a_contracted_release_follows_the_exact_transition(normals):
    process = OrnsteinUhlenbeck(theta=1.0, time=0.7, sigma=2.0)
    u = 3.0
    released = process.contraction * release(np.full(50_000, u), process.debiased_sd, normals)
    contraction = math.exp(-0.7)  # e^(−θt)
    unit_variance = (1 - math.exp(-2 * 0.7)) / 2  # (1 − e^(−2θt)) / 2θ, the variance for σ = 1
    transition = norm(loc=contraction * u, scale=2.0 * math.sqrt(unit_variance))
    assert kstest(released, transition.cdf).pvalue > 0.01


def test_euler_maruyama_converges_to_the_transition(generator):
    process = OrnsteinUhlenbeck(theta=1.0, time=1.0, sigma=1.0)
    start = 1.0
    exact_cdf = norm(process.contraction * start, process.noise_sd).cdf
    assert kstest(euler_maruyama(process, start, steps=256, paths=20_000, generator=generator), exact_cdf).pvalue > 0.01
    # Four steps are too coarse, which shows that the test can detect a wrong distribution.
    assert kstest(euler_maruyama(process, start, steps=4, paths=20_000, generator=generator), exact_cdf).pvalue < 1e-6


@pytest.mark.parametrize("theta", [0.0, 1e-9, 0.3, 2.0])
def test_consecutive_transitions_compose(theta):
    first = OrnsteinUhlenbeck(theta, time=0.4, sigma=1.5)
    second = OrnsteinUhlenbeck(theta, time=1.1, sigma=1.5)
    both = OrnsteinUhlenbeck(theta, time=1.5, sigma=1.5)
    assert first.contraction * second.contraction == pytest.approx(both.contraction, rel=1e-14)
    variance = (second.contraction * first.noise_sd) ** 2 + second.noise_sd**2
    assert math.sqrt(variance) == pytest.approx(both.noise_sd, rel=1e-14)


def test_noise_multiplier_grows_with_time():
    early = OrnsteinUhlenbeck(theta=1.0, time=0.25, sigma=3.0)
    late = OrnsteinUhlenbeck(theta=1.0, time=0.5, sigma=3.0)
    assert late.noise_multiplier(2.0) > early.noise_multiplier(2.0)


def test_after_a_long_time_the_stationary_law_is_reached():
    """The stationary standard deviation is σ/√(2θ), which equals σ at θ = 0.5."""
    assert OrnsteinUhlenbeck(theta=0.5, time=200.0, sigma=3.0).noise_sd == pytest.approx(3.0, rel=1e-14)


@pytest.mark.parametrize("theta", [5e-324, 1e-300, 1e-17, 1e-9, 1e-3, 1.0, 30.0])
def test_noise_is_accurate_for_any_theta(theta):
    time = 0.25
    sigma = 2.0
    mp.dps = 400  # decimal digits of precision for the reference values
    process = OrnsteinUhlenbeck(theta, time, sigma)
    exponent = 2 * mp.mpf(theta) * mp.mpf(time)
    # Both variances are for σ = 1.
    noise_variance = -mp.expm1(-exponent) / (2 * mp.mpf(theta))
    debiased_variance = mp.expm1(exponent) / (2 * mp.mpf(theta))
    assert process.noise_sd == pytest.approx(float(sigma * mp.sqrt(noise_variance)), rel=1e-14)
    assert process.debiased_sd == pytest.approx(float(sigma * mp.sqrt(debiased_variance)), rel=1e-14)


def test_without_reversion_it_is_brownian_motion():
    process = OrnsteinUhlenbeck(theta=0.0, time=0.25, sigma=2.0)
    assert process.contraction == 1.0
    assert process.noise_sd == 1.0
    assert process.debiased_sd == 1.0
    assert calibrate(noise_multiplier=3.0, sensitivity=2.0, theta=0.0, time=0.25).sigma == 3.0 * 2.0 / math.sqrt(0.25)


@pytest.mark.parametrize("theta", [0.0, 1e-12, 1.0, 4.0])
@pytest.mark.parametrize("multiplier", [0.3, 3.2876, 100.0])
def test_calibration_gives_the_multiplier_that_was_asked_for(theta, multiplier):
    assert calibrate(multiplier, 0.02, theta, 0.7).noise_multiplier(0.02) == pytest.approx(multiplier, rel=1e-14)


def test_calibration_matches_the_worked_example():
    """The example has ε = 8, δ = 1e-5, 30 rounds and sensitivity 2, and the default θ = 1 and t = 0.25."""
    multiplier = calibrate_multiplier(8.0, 1e-5, 30)
    process = calibrate(multiplier, 2.0)
    assert math.sqrt(30) / multiplier == pytest.approx(1.6660, abs=1e-4)  # the Gaussian DP parameter μ of all rounds
    assert multiplier == pytest.approx(3.2876, abs=1e-4)
    assert process.sigma == pytest.approx(11.545, abs=1e-3)
    assert process.contraction == pytest.approx(0.7788, abs=1e-4)
    assert process.noise_sd == pytest.approx(5.1208, abs=1e-4)
    one_round = GaussianRelease(process.noise_multiplier(2.0))
    assert epsilon([one_round] * 30, 1e-5) == pytest.approx(8.0, abs=1e-7)


@pytest.mark.parametrize(
    ("mistake", "claim"),
    [
        ("the stationary sd in place of s/a", 6.18),
        ("half of the sensitivity", 3.55),
        ("the contraction forgotten", 10.86),
    ],
)
def test_wrong_multiplier_gives_a_different_epsilon(mistake, claim):
    """The correct claim is ε = 8, as in the worked example."""
    sensitivity = 2.0
    process = calibrate(calibrate_multiplier(8.0, 1e-5, 30), sensitivity)
    multiplier = {
        "the stationary sd in place of s/a": process.sigma / math.sqrt(2 * process.theta) / sensitivity,
        "half of the sensitivity": process.noise_multiplier(sensitivity / 2),
        "the contraction forgotten": process.noise_sd / sensitivity,
    }[mistake]
    assert epsilon([GaussianRelease(multiplier)] * 30, 1e-5) == pytest.approx(claim, abs=5e-3)


def test_renyi_divergence_matches_the_paper():
    """See Balle et al., "Privacy Amplification by Mixing and Diffusion Mechanisms" (2019), section 5."""
    process = OrnsteinUhlenbeck(theta=0.8, time=0.6, sigma=4.0)
    sensitivity = 1.5
    orders = [1.5, 2.0, 8.0, 64.0]
    rho_squared = process.sigma**2 / 2  # the paper writes σ as √2·ρ
    growth = math.expm1(2 * process.theta * process.time)

    def renyi_divergence(order):
        return order * process.theta * sensitivity**2 / (2 * rho_squared * growth)

    paper = [renyi_divergence(order) for order in orders]
    accountant = rdp_privacy_accountant.RdpAccountant(orders)
    accountant.compose(dp_accounting.GaussianDpEvent(process.noise_multiplier(sensitivity)))
    expected, _ = rdp_privacy_accountant.compute_epsilon(orders, paper, 1e-5)
    assert accountant.get_epsilon(1e-5) == pytest.approx(expected, rel=1e-9)


def test_the_scale_is_one_or_the_contraction():
    process = OrnsteinUhlenbeck(theta=1.0, time=0.25, sigma=2.0)
    public = {"dimension": 10, "clients": 3, "update_bound": 1.0}
    assert release_scale("exact", process, **public) == 1.0
    assert release_scale("none", process, **public) == process.contraction


def test_the_optimal_scale_has_the_least_error(generator):
    process = OrnsteinUhlenbeck(theta=1.0, time=0.25, sigma=0.7)
    dimension = 50
    clients = 4
    bound = 2.0
    u = generator.standard_normal(dimension)
    u *= bound / np.linalg.norm(u)
    noise = process.debiased_sd * generator.standard_normal((20_000, clients, dimension)).mean(axis=1)
    best = release_scale("optimal", process, dimension=dimension, clients=clients, update_bound=bound)

    def error(scale):
        estimates = scale * (u + noise)
        squared_errors = np.square(estimates - u).sum(axis=1)
        return squared_errors.mean()

    assert 0 < best < 1
    assert error(best) < error(best * 1.1)
    assert error(best) < error(best / 1.1)
    sensitivity = 0.3  # arbitrary, because it cancels out
    squared_noise_norm = dimension * process.noise_multiplier(sensitivity) ** 2 * sensitivity**2
    noise_to_signal = squared_noise_norm / (clients * bound**2)
    assert best == pytest.approx(1 / (1 + noise_to_signal))


def bad_values(*names):
    """Return the (name, value) pairs that must be refused. Only theta may be 0."""
    values = [0, -1.0, math.nan, math.inf, "1", None, True]
    return [(name, value) for name in names for value in values if (name, value) != ("theta", 0)]


@pytest.mark.parametrize(("name", "value"), bad_values("theta", "time", "sigma"))
def test_a_bad_parameter_is_refused_by_its_name(name, value):
    with pytest.raises(ValueError, match=f"{name}.*expected.*got"):
        OrnsteinUhlenbeck(**{"theta": 1.0, "time": 0.25, "sigma": 1.0, name: value})


@pytest.mark.parametrize(("name", "value"), bad_values("noise_multiplier", "sensitivity", "theta", "time"))
def test_calibration_refuses_a_bad_value_by_its_name(name, value):
    with pytest.raises(ValueError, match=f"{name}.*expected.*got"):
        calibrate(**{"noise_multiplier": 1.0, "sensitivity": 1.0, "theta": 1.0, "time": 0.25, name: value})


def test_vanishing_contraction_is_refused():
    """The debiased variance contains e^(2θt), and e^800 overflows a float64."""
    assert math.isfinite(OrnsteinUhlenbeck(theta=1.0, time=350.0, sigma=1.0).debiased_sd)
    with pytest.raises(ValueError, match="theta and time"):
        OrnsteinUhlenbeck(theta=1.0, time=400.0, sigma=1.0)


@pytest.mark.parametrize(
    "bad", [{"debias": "exactly"}, {"dimension": 0}, {"clients": 2.5}, {"update_bound": math.nan}, {"dimension": True}]
)
def test_the_scale_refuses_a_bad_value_by_its_name(bad):
    arguments = {"debias": "optimal", "dimension": 10, "clients": 3, "update_bound": 1.0, **bad}
    (name,) = bad
    with pytest.raises(ValueError, match=name):
        release_scale(mechanism=OrnsteinUhlenbeck(theta=1.0, time=0.25, sigma=2.0), **arguments)
