"""The accountant of sampled steps agrees with dp-accounting's own, and its calibration just meets the budget."""

import math

import dp_accounting
import pytest
from dp_accounting.pld import PLDAccountant

from fedbucket.protocol.privacy import sampled_loss
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon
from fedbucket.protocol.privacy.sampled_loss import (
    calibrate_multiplier,
    calibrate_sampled,
    choose_coarse_interval,
    pld_epsilon,
    share_accountant_cache,
)

DELTA = 1e-5


def reference_epsilon(mu, sampled, delta, interval):
    accountant = PLDAccountant(value_discretization_interval=interval)
    if mu:
        accountant.compose(dp_accounting.GaussianDpEvent(1 / mu))
    for rate, multiplier, steps in sampled:
        accountant.compose(dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(multiplier)), steps)
    return accountant.get_epsilon(delta)


@pytest.mark.parametrize("mu", [0.0, 0.5])
def test_each_step_reserves_its_overflow_from_delta(mu):
    sampled = ((0.1, 2.0, 30), (0.5, 4.0, 20))
    expected = reference_epsilon(mu, sampled, 1e-9 - 50 * 1e-12, interval=0.01)
    assert pld_epsilon(mu, sampled, 1e-9, interval=0.01) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("delta", [1e-12, 2e-12])
def test_no_epsilon_holds_if_overflows_use_up_delta(delta):
    assert pld_epsilon(0.0, ((0.1, 2.0, 2),), delta) == math.inf


@pytest.mark.parametrize(
    ("mu", "rate", "interval"),
    [(0.0, 0.4, 1e-3), (0.0, 0.3, 3e-4), (0.0, 0.09, 1e-4), (0.0, 0.02, 1e-4), (0.02, 0.4, 3e-4)],
)
def test_grid_is_the_coarsest_that_resolves_every_loss(mu, rate, interval):
    """The grid decides the last digits of ε, on which all parties must agree. One step's loss has an sd near q/z."""
    sampled = ((rate, 10.0, 3),)
    assert pld_epsilon(mu, sampled, DELTA) == pld_epsilon(mu, sampled, DELTA, interval)


@pytest.mark.parametrize(
    ("sampled", "interval"),
    [
        (((0.1, 3.0, 5),), 0.028 * 0.1 * math.sqrt(math.exp(1 / 9) - 1)),
        (((0.5, 0.5, 5),), 0.01),
        (((0.1, 3.0, 5), (0.5, 0.1, 5)), 0.04),
        (((0.5, 0.01, 5),), 4.0),
    ],
)
def test_coarse_grid_is_accurate_unless_the_noise_is_tiny(sampled, interval):
    assert choose_coarse_interval(0.0, sampled) == pytest.approx(interval)


def test_unsampled_calibration_ends_just_below_its_budget():
    multiplier = calibrate_multiplier(2.0, DELTA, rounds=16)
    assert 2.0 * (1 - 1e-8) < gaussian_epsilon(4 / multiplier, DELTA) < 2.0 * (1 - 1e-10)
    assert calibrate_sampled(2.0, DELTA, 1.0, 16) == multiplier


def test_sampled_calibration_ends_just_within_its_budget():
    multiplier = calibrate_sampled(0.5, DELTA, 0.5, 10)
    assert pld_epsilon(0.0, ((0.5, multiplier, 10),), DELTA) <= 0.5
    assert pld_epsilon(0.0, ((0.5, multiplier / 1.0011, 10),), DELTA) > 0.5


def calibrate_against(monkeypatch, needed, epsilon=1.0, rate=0.1):
    """Calibrate with an accountant that needs this multiplier, or 2 % more on the coarsest grid."""

    def fake_epsilon(mu, sampled, delta, interval):
        ((_, multiplier, _),) = sampled
        return mu + epsilon * needed / multiplier * (1 + 20 * (interval or 0))

    monkeypatch.setattr(sampled_loss, "pld_epsilon", fake_epsilon)
    return calibrate_sampled(epsilon, DELTA, rate, 100)


@pytest.mark.parametrize("needed", [0.01, 0.2, 0.21, 1.0, 3.7, 4.0, 55.0, 9e5])
def test_search_finds_the_smallest_multiplier_from_any_distance(monkeypatch, needed):
    smallest = max(needed, 0.2)
    assert smallest <= calibrate_against(monkeypatch, needed) <= 1.001 * smallest


def test_search_ends_at_the_multipliers_of_earlier_versions(monkeypatch):
    """Ledgers store the multiplier, and refuse to resume a charged round with another one."""
    assert calibrate_sampled(0.5, DELTA, 0.5, 10) == pytest.approx(11.389769300255058, rel=1e-11)
    assert calibrate_against(monkeypatch, 1.0) == pytest.approx(1.0005121428004125, rel=1e-11)
    assert calibrate_against(monkeypatch, 55.0) == pytest.approx(55.00390837738079, rel=1e-11)
    assert calibrate_against(monkeypatch, 0.21) == pytest.approx(0.2100824572675483, rel=1e-11)
    assert calibrate_against(monkeypatch, 9e5, epsilon=1e4) == pytest.approx(900846.5045280543, rel=1e-11)


def test_tiny_samples_still_get_the_smallest_multiplier(monkeypatch):
    assert calibrate_against(monkeypatch, 0.01, rate=1e-9) == 0.2


def test_search_gives_up_above_a_million(monkeypatch):
    with pytest.raises(ValueError, match="accountant can reach"):
        calibrate_against(monkeypatch, 1.1e6)


def test_shared_cache_answers_only_the_same_complete_query(tmp_path):
    def compute(steps, mu=0.0, delta=DELTA, interval=0.01):
        pld_epsilon.cache_clear()
        return pld_epsilon(mu, ((0.5, 4.0, steps),), delta, interval)

    expected = {steps: compute(steps) for steps in (1, 2)}
    file = tmp_path / "accounting.txt"
    try:
        share_accountant_cache(tmp_path / "removed" / "accounting.txt")
        assert compute(1) == expected[1]
        share_accountant_cache(file)
        assert compute(1) == expected[1]
        query, _ = file.read_text().split("\t")
        file.write_text(f"{query}\t7.5\n")
        assert compute(1) == 7.5
        assert compute(2) == expected[2]
        assert compute(1, mu=0.5) != 7.5
        assert compute(1, delta=1e-6) != 7.5
        assert compute(1, interval=0.02) != 7.5
        file.write_text(f"{query}\t7.5")  # another process is still writing
        assert compute(1) == expected[1]
    finally:
        share_accountant_cache(None)
        pld_epsilon.cache_clear()
