"""Privacy accounting agrees with exact formulas and with dp-accounting's privacy loss distribution (PLD) accountant."""

import math
from pathlib import Path

import dp_accounting
import pytest
from dp_accounting.pld import PLDAccountant
from mpmath import mp

from fedbucket.client.privacy.accounting import GaussianRelease, SampledSteps, compose, epsilon
from fedbucket.protocol.privacy import sampled_loss
from fedbucket.protocol.privacy.guarantee import gaussian_delta, gaussian_epsilon
from fedbucket.protocol.privacy.sampled_loss import calibrate_multiplier, calibrate_sampled, share_accountant_cache


def pld_epsilon(events, delta, relation=dp_accounting.NeighboringRelation.ADD_OR_REMOVE_ONE):
    accountant = PLDAccountant(relation)
    for event in events:
        accountant.compose(event)
    return accountant.get_epsilon(delta)


def poisson(probability, multiplier, steps):
    step = dp_accounting.PoissonSampledDpEvent(probability, dp_accounting.GaussianDpEvent(multiplier))
    return dp_accounting.SelfComposedDpEvent(step, steps)


def exact_delta(mu, epsilon):
    """Return δ(ε) of μ-Gaussian DP, computed with 60 digits."""
    mp.dps = 60
    mu = mp.mpf(mu)
    epsilon = mp.mpf(epsilon)
    return mp.ncdf(mu / 2 - epsilon / mu) - mp.exp(epsilon) * mp.ncdf(-mu / 2 - epsilon / mu)


@pytest.mark.parametrize(
    ("rounds", "multiplier", "expected"),
    [(20, 4, 4.98331), (20, 10, 1.76006), (100, 10, 4.37718), (100, 5, 9.99726), (1, 3.7306, 1.00001)],
)
def test_epsilon_matches_reference_values(rounds, multiplier, expected):
    assert epsilon([GaussianRelease(multiplier)] * rounds, 1e-5) == pytest.approx(expected, abs=5e-6)


@pytest.mark.lengthy
@pytest.mark.parametrize("multipliers", [[4.0] * 20, [0.7, 3.0, 11.0], [2.0, 2.0, 9.5, 30.0]])
@pytest.mark.parametrize("delta", [1e-3, 1e-8])
def test_composition_matches_the_pld_accountant(multipliers, delta):
    exact = epsilon([GaussianRelease(multiplier) for multiplier in multipliers], delta)
    assert exact == pytest.approx(
        pld_epsilon([dp_accounting.GaussianDpEvent(multiplier) for multiplier in multipliers], delta), rel=1e-6
    )


def test_the_renyi_accountant_is_never_below_the_exact_one():
    accountant = dp_accounting.rdp.RdpAccountant()
    accountant.compose(dp_accounting.SelfComposedDpEvent(dp_accounting.GaussianDpEvent(4.0), 20))
    assert accountant.get_epsilon(1e-5) == pytest.approx(5.37773, abs=5e-6)
    assert accountant.get_epsilon(1e-5) > epsilon([GaussianRelease(4.0)] * 20, 1e-5)


@pytest.mark.parametrize("target", [0.05, 1.0, 8.0, 60.0])
@pytest.mark.parametrize("delta", [1e-3, 1e-5, 1e-9])
def test_calibration_matches_the_analytic_gaussian(target, delta):
    assert calibrate_multiplier(target, delta, 1) == pytest.approx(
        dp_accounting.get_sigma_gaussian(target, delta), rel=2e-9
    )


@pytest.mark.parametrize("mu", [1e-4, 0.01, 0.3, 1.0, 5.0, 40.0, 1e3])
@pytest.mark.parametrize("share", [0.0, 0.1, 0.5, 1.0])
def test_the_curve_is_exact_for_tiny_and_huge_mu(mu, share):
    tested_epsilon = share * (mu * mu / 2 + 6 * mu)  # up to six standard deviations above the mean privacy loss
    assert gaussian_delta(mu, tested_epsilon) == pytest.approx(float(exact_delta(mu, tested_epsilon)), rel=1e-9)


@pytest.mark.parametrize("mu", [1e-3, 0.03, 0.5, 3.0, 20.0, 1e3, 1e6])
@pytest.mark.parametrize("delta", [1e-2, 1e-5, 1e-12])
def test_epsilon_inverts_the_curve(mu, delta):
    spent = gaussian_epsilon(mu, delta)
    if spent == 0:
        assert gaussian_delta(mu, 0.0) <= delta
    else:
        tolerance = 1e-6 if mu < 1e4 else 1e-2
        assert float(exact_delta(mu, spent)) == pytest.approx(delta, rel=tolerance)


def test_large_delta_or_no_events_give_zero_epsilon():
    assert gaussian_epsilon(1e-3, 0.01) == 0.0
    assert epsilon([], 1e-5) == 0.0


def test_composition_adds_the_squares():
    """`compose` returns μ of Gaussian DP. A release with the noise multiplier z adds 1/z² to μ²."""
    assert compose([2.0, 4.0]) == pytest.approx(math.sqrt(1 / 4 + 1 / 16))
    assert compose([]) == 0.0
    assert compose([1e-200]) == pytest.approx(1e200)


@pytest.mark.parametrize("target", [0.001, 0.01, 0.5, 3.0, 8.0, 50.0, 1e12])
@pytest.mark.parametrize("rounds", [1, 30, 10_000])
@pytest.mark.parametrize("delta", [1e-3, 1e-5, 1e-10])
def test_a_calibrated_sequence_ends_just_within_its_budget(target, rounds, delta):
    spent = epsilon([GaussianRelease(calibrate_multiplier(target, delta, rounds))] * rounds, delta)
    assert target * (1 - 1e-7) < spent <= target


@pytest.mark.lengthy
@pytest.mark.parametrize(("multiplier", "expected"), [(1.0, 9.97), (2.0, 3.36)])
def test_sampled_steps_match_the_pld_accountant(multiplier, expected):
    spent = epsilon([SampledSteps(0.1, multiplier, 10)] * 20, 1e-5)
    assert spent == pytest.approx(expected, abs=5e-3)
    # A Poisson sample can exceed the largest supported batch. Each of the 200 steps reserves 1e-12 of δ for that.
    reserved_delta = 200 * 1e-12
    assert spent == pytest.approx(pld_epsilon([poisson(0.1, multiplier, 200)], 1e-5 - reserved_delta), rel=2e-4)


@pytest.mark.lengthy
@pytest.mark.parametrize("rate", [0.001, 0.1, 0.9])
@pytest.mark.parametrize("multiplier", [0.5, 3.0, 30.0])
def test_discretisation_error_is_small_and_conservative(rate, multiplier):
    # As above, each of the 50 steps reserves 1e-12 of δ for an oversized sample.
    reference = pld_epsilon([poisson(rate, multiplier, 50)], 1e-5 - 50e-12)
    spent = epsilon([SampledSteps(rate, multiplier, 50)], 1e-5)
    rounding_margin = 1 + 1e-9
    assert reference <= spent * rounding_margin <= 1.0002 * reference


@pytest.mark.lengthy
def test_sampled_steps_and_releases_are_composed_together():
    events = [SampledSteps(0.1, 1.0, 10), GaussianRelease(5.0), SampledSteps(0.1, 1.0, 10), GaussianRelease(3.0)]
    gaussian = dp_accounting.GaussianDpEvent(1 / compose([5.0, 3.0]))
    assert epsilon(events, 1e-5) == pytest.approx(pld_epsilon([gaussian, poisson(0.1, 1.0, 20)], 1e-5), rel=2e-4)
    assert epsilon(events, 1e-5) == epsilon(events[::-1], 1e-5)


@pytest.mark.lengthy
@pytest.mark.parametrize("multiplier", [1 / 9.9, 1 / 10.1, 1e-3, 1e-6])
def test_composition_with_a_nearly_noiseless_release(multiplier):
    """Above μ = 1/multiplier = 10, `epsilon` accounts for the release separately from the sampled steps."""
    release_only = epsilon([GaussianRelease(multiplier)], 1e-5)
    steps_only = epsilon([SampledSteps(0.1, 1.0, 10)], 1e-5)
    both = epsilon([GaussianRelease(multiplier), SampledSteps(0.1, 1.0, 10)], 1e-5)
    assert release_only < both < 1.1 * (release_only + steps_only)
    if multiplier < 1 / 10:  # basic composition (Dwork, Roth 2014, theorem 3.16), with half of δ for each kind
        half_delta = 5e-6
        release_part = gaussian_epsilon(1 / multiplier, half_delta)
        steps_part = epsilon([SampledSteps(0.1, 1.0, 10)], half_delta)
        assert both == release_part + steps_part


def test_full_sampling_equals_gaussian_releases():
    """Sixteen releases with the noise multiplier 8 cost as much as one with 8 / √16 = 2."""
    assert epsilon([SampledSteps(1.0, 8.0, 16)], 1e-5) == epsilon([GaussianRelease(2.0)], 1e-5)
    assert calibrate_sampled(2.0, 1e-5, 1.0, 16) == calibrate_multiplier(2.0, 1e-5, 16)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("target", "probability", "steps"), [(8.0, 0.1, 200), (1.0, 0.5, 10), (2.0, 0.9, 1), (0.5, 0.01, 1000)]
)
def test_calibrated_steps_end_just_within_their_budget(target, probability, steps):
    multiplier = calibrate_sampled(target, 1e-5, probability, steps)
    assert epsilon([SampledSteps(probability, multiplier, steps)], 1e-5) <= target
    # Calibration is accurate to 0.1 %, so a multiplier that is 0.11 % smaller must exceed the budget.
    assert epsilon([SampledSteps(probability, multiplier / 1.0011, steps)], 1e-5) > target


@pytest.mark.lengthy
def test_huge_budget_gets_the_smallest_multiplier():
    assert calibrate_sampled(50.0, 1e-2, 0.001, 1) == 0.2


def test_unreachably_small_budget_is_refused():
    with pytest.raises(ValueError, match="epsilon: expected a value that the accountant can reach in 100000 steps"):
        calibrate_sampled(1e-3, 1e-5, 0.1, 100_000)


BAD = [0, -1.0, math.nan, math.inf, "1"]


@pytest.mark.parametrize("value", BAD)
def test_error_names_the_invalid_argument(value):
    with pytest.raises(ValueError, match="noise_multiplier"):
        GaussianRelease(value)
    with pytest.raises(ValueError, match="noise_multiplier"):
        SampledSteps(0.1, value, 1)
    with pytest.raises(ValueError, match="sampling_probability"):
        SampledSteps(value, 1.0, 1)
    with pytest.raises(ValueError, match="steps"):
        SampledSteps(0.1, 1.0, value)
    with pytest.raises(ValueError, match="noise_multiplier"):
        compose([1.0, value])
    with pytest.raises(ValueError, match="mu"):
        gaussian_epsilon(value, 1e-5)
    with pytest.raises(ValueError, match="delta"):
        epsilon([GaussianRelease(1.0)], value)
    with pytest.raises(ValueError, match="epsilon"):
        calibrate_multiplier(value, 1e-5, 1)
    with pytest.raises(ValueError, match="rounds"):
        calibrate_multiplier(1.0, 1e-5, value)
    with pytest.raises(ValueError, match="sampling_probability"):
        calibrate_sampled(1.0, 1e-5, value, 1)


def test_a_probability_above_one_and_a_delta_of_one_are_refused():
    with pytest.raises(ValueError, match="sampling_probability"):
        SampledSteps(1.1, 1.0, 1)
    with pytest.raises(ValueError, match="delta"):
        gaussian_epsilon(1.0, 1.0)


def test_accountant_results_are_cached_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    event = SampledSteps(0.25, 2.0, 3)
    share_accountant_cache(tmp_path / "accounting.txt")
    try:
        spent = epsilon([event], 1e-5)
        sampled_loss.pld_epsilon.cache_clear()
        monkeypatch.setattr(
            sampled_loss, "_compose_epsilon", lambda *_: pytest.fail("the result should have come from the file")
        )
        assert epsilon([event], 1e-5) == spent
        (tmp_path / "accounting.txt").write_text("torn")  # an incomplete line
        assert sampled_loss._file_cache.find("torn") is None
    finally:
        sampled_loss._file_cache.path = None
