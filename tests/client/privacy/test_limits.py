"""The accountant, the lattice and the mechanisms at the limits of their ranges."""

import math
from functools import partial

import numpy as np
import pytest
from dp_accounting import get_epsilon_gaussian, get_sigma_gaussian

from fedbucket.client.privacy import noise
from fedbucket.client.privacy.accounting import (
    GaussianRelease,
    SampledSteps,
    epsilon,
    epsilon_of_repeated,
    epsilon_without_masks,
)
from fedbucket.client.privacy.clipping import clip_l2
from fedbucket.client.privacy.lattice import (
    check_fits_lattice,
    lattice_step,
    padded_sensitivity,
    release,
    rounding_slack,
)
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.ou import OrnsteinUhlenbeck
from fedbucket.client.privacy.secret_slots import count_slots
from fedbucket.protocol.masking.numbers import masked_bound
from fedbucket.protocol.privacy.sampled_loss import choose_coarse_interval, pld_epsilon
from tests.support.data.tables import PRIVACY, table_settings
from tests.support.federations.masked import masked_settings
from tests.support.settings import PRIVATE

DELTA = 1e-5
DP_SGD = {"mechanism": "dp-sgd", "epsilon": 4.0, "delta": DELTA, "clip_norm": 2.0, "sampling_probability": 1.0}
SIGMA = get_sigma_gaussian(4.0, DELTA)
HONEST = 3  # of five sites with a quorum of four


def test_repeated_events_are_counted():
    repeated = [(SampledSteps(0.5, 8.0, 2), 3), (SampledSteps(1.0, 6.0, 4), 2), (GaussianRelease(6.0), 1)]
    assert epsilon_of_repeated(repeated, DELTA) == pytest.approx(pld_epsilon(0.5, ((0.5, 8.0, 6),), DELTA))


def test_nearly_noiseless_release_is_composed_with_half_of_delta():
    expected = get_epsilon_gaussian(1 / 10.1, DELTA / 2) + pld_epsilon(0.0, ((0.5, 8.0, 2),), DELTA / 2)
    assert epsilon([GaussianRelease(1 / 10.1), SampledSteps(0.5, 8.0, 2)], DELTA) == pytest.approx(expected)


def test_release_at_the_largest_mu_is_composed_with_all_of_delta():
    repeated = [(GaussianRelease(1 / 10), 1), (SampledSteps(0.5, 0.2, 1), 1)]
    steps = ((0.5, 0.2, 1),)
    expected = pld_epsilon(10.0, steps, DELTA, choose_coarse_interval(10.0, steps))
    assert epsilon_of_repeated(repeated, DELTA, is_coarse=True) == expected


def test_failed_masks_leave_one_share_of_the_noise():
    assert epsilon_without_masks([GaussianRelease(4.0, 2)], DELTA) == pytest.approx(get_epsilon_gaussian(8**0.5, DELTA))
    assert epsilon_without_masks([GaussianRelease(4.0), SampledSteps(0.5, 8.0, 2)], DELTA) is None
    own_steps = ((0.5, 4.0, 2),)
    expected = pld_epsilon(0.0, own_steps, DELTA, choose_coarse_interval(0.0, own_steps))
    assert epsilon_without_masks([SampledSteps(0.5, 8.0, 2, shared_by=4)], DELTA) == expected
    expected = pld_epsilon(0.5, own_steps, DELTA, choose_coarse_interval(0.5, own_steps))
    assert epsilon_without_masks([SampledSteps(0.5, 8.0, 2, shared_by=4), GaussianRelease(4.0, 4)], DELTA) == expected


def test_delta_is_checked_even_without_events():
    with pytest.raises(ValueError, match="delta"):
        epsilon([], 1.0)


@pytest.mark.parametrize("invalid", [-1, math.nan, "1"])
@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        (padded_sensitivity, {"sensitivity": 1.0, "noise_multiplier": 1.0, "dimension": 1}),
        (rounding_slack, {"dimension": 1, "noise_sd": 1.0}),
        (count_slots, {"declared_examples": 9, "sampling_probability": 0.5}),
        (OrnsteinUhlenbeck(theta=1.0, time=1.0, sigma=1.0).noise_multiplier, {"sensitivity": 1.0}),
        (partial(epsilon_of_repeated, []), {"delta": DELTA}),
    ],
)
def test_each_invalid_argument_is_refused_by_its_name(function, arguments, invalid):
    assert function(**arguments) >= 0
    for name in arguments:
        with pytest.raises(ValueError, match=f"{name}: expected"):
            function(**arguments | {name: invalid})


def test_zero_update_has_the_norm_zero():
    assert clip_l2({"weight": np.zeros(2)}, 0.5).norm == 0


def test_clipped_update_keeps_a_margin_for_rounding():
    clipped = clip_l2({"weight": np.array([0.0, -5.0])}, 2.0)
    assert clipped.tensors["weight"].tolist() == [0, -2 * (1 - 2**-40)]


def test_noise_is_shared_by_at_least_one_site():
    with pytest.raises(ValueError, match="shared_by"):
        GaussianRelease(1.0, shared_by=0)
    with pytest.raises(ValueError, match="shared_by"):
        SampledSteps(0.5, 1.0, 1, shared_by=0)


@pytest.mark.parametrize(("limit", "beyond"), [(2.0**-900, 2.0**-900.1), (2.0**900, 2.0**900.1)])
def test_lattice_exists_up_to_the_limits_of_the_noise(limit, beyond):
    assert lattice_step(limit) == limit * 2**-30
    with pytest.raises(ValueError, match="noise_sd"):
        lattice_step(beyond)


def test_checked_values_leave_half_the_lattice_spare():
    check_fits_lattice(2.0**31, noise_sd=1.0)
    with pytest.raises(ValueError, match="noise_sd"):
        check_fits_lattice(2.0**31 + 1, noise_sd=1.0)
    assert release(np.array([2.0**32 - 1]), 1.0, np.zeros) == 2.0**32 - 1
    with pytest.raises(ValueError, match="difference"):
        release(np.array([2.0**32]), 1.0, np.zeros)


def test_padding_ends_where_rounding_is_as_large_as_the_sensitivity():
    assert padded_sensitivity(3.0, 2.0**26, dimension=16) == 6.0
    with pytest.raises(ValueError, match="noise_multiplier"):
        padded_sensitivity(3.0, 2.0**27, dimension=16)


def test_extreme_draws_are_symmetric_and_within_their_bound(monkeypatch):
    monkeypatch.setattr(noise, "_random_words", lambda _: np.array([2**63 - 1, -(2**63), 0, -1]))
    monkeypatch.setattr(noise, "system_uniforms", np.zeros)
    highest, lowest, *nearest_zero = noise.system_normals(4)
    assert highest == -lowest
    assert math.erfc(highest / math.sqrt(2)) / 2 == pytest.approx(2.0**-107, rel=1e-9, abs=0)
    assert highest < noise.LARGEST_NORMAL < highest + 0.2
    assert nearest_zero[0] == -nearest_zero[1] > 0


@pytest.mark.parametrize(("tail", "refined"), [(2**-10.1, 1), (2**-9.9, 0)])
def test_draws_get_extra_bits_beyond_the_tail_probability(monkeypatch, tail, refined):
    requests = []
    monkeypatch.setattr(noise, "_random_words", lambda _: np.array([int((0.5 - tail) * 2**64)]))
    monkeypatch.setattr(noise, "system_uniforms", lambda count: requests.append(count) or np.zeros(count))
    assert math.erfc(noise.system_normals(1)[0] / math.sqrt(2)) / 2 == pytest.approx(tail)
    assert sum(requests) == refined


def test_share_of_a_weighted_update_has_its_part_of_the_noise():
    mechanism = mechanism_of(masked_settings(rounds=4, privacy=PRIVACY), "birch")
    released, statement = mechanism.release_share({"weight": np.array([0.0, 0.01])}, np.ones)
    sd = 0.1 * SIGMA * math.sqrt(4 / HONEST)  # weighting by the 50 examples cancels the mean's 1/50
    assert released["weight"] == pytest.approx([sd, sd + 50 * 0.01])
    assert statement["sensitivity"] == pytest.approx(0.1)
    assert mechanism.noise_sd(2) == pytest.approx(sd / 50)


def test_share_is_clipped_if_the_unit_is_a_client():
    settings = masked_settings(privacy=PRIVATE, strategy={"name": "fedavg", "weights": "uniform"})
    released, _ = mechanism_of(settings, "birch").release_share({"weight": np.array([30.0, -40.0])}, np.zeros)
    assert released["weight"] == pytest.approx([0.6, -0.8])


def test_sampled_round_shares_its_noise_among_the_honest_sites():
    settings = masked_settings(privacy=PRIVACY)
    # Copying skips the validation, which would run the accountant.
    privacy = settings.privacy.model_copy(update={"sampling_probability": 0.25, "noise_multiplier": 3.0})
    mechanism = mechanism_of(settings.model_copy(update={"privacy": privacy}), "birch")
    assert mechanism.events == (SampledSteps(0.25, 3.0, 1, shared_by=HONEST),)


@pytest.mark.parametrize(("is_masked", "shared_by"), [(True, HONEST), (False, 1)])
def test_table_sum_has_the_noise_of_its_share_of_the_budget(is_masked, shared_by):
    mechanism = mechanism_of(table_settings("abcde", quorum=4, masked=is_masked), "a")
    released, statement = mechanism.release({"sum": np.array([0.0, 5.0])}, np.ones)
    sd = SIGMA / math.sqrt(statement["share"] * shared_by)
    assert released["sum"] == pytest.approx([sd, sd + 5], rel=1e-5)
    assert 1 + 1e-10 < statement["noise_multiplier"] * math.sqrt(statement["share"]) / SIGMA < 1 + 1e-8


def test_noise_of_a_table_sum_allows_for_rounding_every_element():
    mechanism = mechanism_of(table_settings("abcde", quorum=4, masked=True), "a")
    multiplier = mechanism.event.own_multiplier
    padded = padded_sensitivity(mechanism.sensitivity, multiplier, mechanism.planned.size)
    assert mechanism.noise_sd(1) == pytest.approx(multiplier * padded, rel=1e-12)


def test_dp_sgd_spreads_its_budget_over_all_steps():
    mechanism = mechanism_of(masked_settings(rounds=4, privacy=DP_SGD, train={"local_epochs": 9}), "birch")
    assert mechanism.event.steps == 9
    assert mechanism.event.noise_multiplier == pytest.approx(math.sqrt(4 * 9) * SIGMA)
    assert mechanism.whole_step.event == SampledSteps(1.0, mechanism.event.noise_multiplier, 1)


@pytest.mark.parametrize(("value", "outcome"), [(0.01, None), (1e9, "is clipped"), (np.nan, "counts as 0")])
def test_masked_dp_sgd_weights_and_bounds_its_update(caplog, value, outcome):
    settings = masked_settings(privacy=DP_SGD)
    released, _ = mechanism_of(settings, "birch").release_share(
        {"weight": np.array([value, -value, *[0] * 898])}, np.ones
    )
    bounded = 0 if math.isnan(value) else min(value, masked_bound(settings, 50, elements=1))
    assert released["weight"][:3] == pytest.approx([50 * bounded, -50 * bounded, 0])
    assert [outcome in message for message in caplog.messages] == ([True] if outcome else [])
