"""The fixed-point format, the noise and the norm limits follow "Secure aggregation" in docs/specification/format.md.

The five clients have a quorum of four and one colluder, so any sum holds the noise of three honest clients.
"""

import math

import numpy as np
import pytest
from dp_accounting import get_sigma_gaussian

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.masking.numbers import (
    FixedPoint,
    client_noise_sd,
    fixed_point_of,
    masked_bound,
    max_sum_round_norm,
    max_update_sum_norm,
    mean_noise_sd,
    sum_fixed_point,
)
from fedbucket.protocol.sums import SumRound
from tests.support.data.tables import table_settings
from tests.support.federations.masked import FIVE_CLIENTS, masked_settings
from tests.support.settings import PRIVATE, federation_settings

EXAMPLES = [100, 50, 7, 10, 10]
HONEST = 3
ROUNDS = 3
LEARNING_RATE = 0.1
CLIP_NORM = 3.0
UPDATE_BOUND = LEARNING_RATE * CLIP_NORM  # B for one full-batch step, and also the sensitivity of n·u
EXAMPLE_DP = PRIVATE | {"unit": "example", "epsilon": 4.0, "clip_norm": CLIP_NORM}
DP_SGD = {"mechanism": "dp-sgd", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0, "sampling_probability": 0.25}
NO_DP = {"mechanism": "none"}
QUARTER_OF_BUDGET = SumRound("fit", size=900, share=0.25)


def full_sd(epsilon=4.0):
    """Return zΔ for the rounds of `EXAMPLE_DP`, by dp-accounting's calibration."""
    return get_sigma_gaussian(epsilon, 1e-5) * math.sqrt(ROUNDS) * UPDATE_BOUND


def with_lattice(exponent, epsilon):
    return masked_settings(privacy=EXAMPLE_DP | {"epsilon": epsilon}, secure_aggregation={"lattice": exponent})


def masked_table(**sections):
    return table_settings("abcde", quorum=4, masked=True, **sections)


def documented_norm_limit(signal, sd, members, step, elements):
    noise = sd * math.sqrt(members) * (math.sqrt(elements) + math.sqrt(80 * math.log(2)))
    return 1.01 * (signal + noise + members * step * math.sqrt(elements))


@pytest.mark.parametrize(("dtype", "unsigned", "signed"), [("U32", "<u4", "<i4"), ("U64", "<u8", "<i8")])
def test_format_gives_step_and_types(dtype, unsigned, signed):
    fixed_point = FixedPoint(dtype, exponent=-3)
    assert fixed_point.step == 0.125
    assert fixed_point.unsigned == np.dtype(unsigned)
    assert fixed_point.signed == np.dtype(signed)


@pytest.mark.parametrize(
    "sections",
    [
        {"train": {"optimizer": "adam", "moment_weights": True}},
        {"trainer": "external", "train": {"exact_updates": "local-epochs"}},
    ],
)
def test_step_of_exact_updates_grows_with_the_total_weight(sections):
    assert fixed_point_of(masked_settings(**sections)) == FixedPoint("U64", math.floor(math.log2(sum(EXAMPLES))) - 31)


# The noise dominates the largest sum at a small ε, and the updates at a large ε. One doubling of each is covered.
@pytest.mark.parametrize("epsilon", [0.01, 0.0115, 0.013, 0.015, 0.0175, 0.3, 4.0])
def test_words_are_the_smallest_that_hold_the_largest_sum(epsilon):
    sd = full_sd(epsilon) / math.sqrt(HONEST)
    largest_sum = sum(EXAMPLES) * UPDATE_BOUND + 12 * sd * math.sqrt(5)
    sum_bits = math.ceil(math.log2(largest_sum))
    coarsest = math.floor(math.log2(sd)) - 6

    assert fixed_point_of(with_lattice(None, epsilon)) == FixedPoint("U32", coarsest)
    for exponent, dtype in [(sum_bits - 31, "U32"), (sum_bits - 32, "U64"), (sum_bits - 62, "U64")]:
        assert fixed_point_of(with_lattice(exponent, epsilon)) == FixedPoint(dtype, exponent)
    for exponent in (sum_bits - 63, coarsest + 1):
        with pytest.raises(SettingsError, match="lattice"):
            fixed_point_of(with_lattice(exponent, epsilon))


def test_norm_limit_with_shared_noise():
    settings = masked_settings(privacy=EXAMPLE_DP)
    cohort = EXAMPLES[:4]
    sd = full_sd() / math.sqrt(HONEST)
    expected = documented_norm_limit(sum(cohort) * UPDATE_BOUND, sd, 4, fixed_point_of(settings).step, 900)
    assert max_update_sum_norm(settings, cohort, elements=900) == pytest.approx(expected)


def test_step_and_norm_limit_under_dp_sgd():
    settings = masked_settings(privacy=DP_SGD)

    def bound_sum(cohort, elements):
        return sum(examples * masked_bound(settings, examples, elements) for examples in cohort)

    exponent = math.floor(math.log2(bound_sum(EXAMPLES, elements=1))) - 43
    assert fixed_point_of(settings) == FixedPoint("U64", exponent)
    # The allowance for rounding is tiny beside the bound, so it is compared by itself.
    rounding = max_update_sum_norm(settings, EXAMPLES[:4], elements=900) / 1.01 - bound_sum(EXAMPLES[:4], 900)
    assert rounding == pytest.approx(4 * 2.0**exponent * math.sqrt(900), rel=1e-2)


def test_step_under_dp_sgd_follows_the_bound_of_one_element():
    """With Adam, the bound grows with √d, so two of these learning rates show a bound for any other d."""
    for learning_rate in (0.1, 0.12, 0.14, 0.17):
        settings = masked_settings(privacy=DP_SGD, train={"optimizer": "adam", "learning_rate": learning_rate})
        steps = 4
        largest_sum = sum(EXAMPLES) * steps * learning_rate * 8
        assert fixed_point_of(settings).exponent == math.floor(math.log2(largest_sum)) - 43


@pytest.mark.parametrize(("is_masked", "shared_by"), [(True, HONEST), (False, 1)])
def test_noise_of_the_mean_gradient(is_masked, shared_by):
    make_settings = masked_settings if is_masked else federation_settings
    settings = make_settings(FIVE_CLIENTS, quorum=4, privacy=EXAMPLE_DP)
    cohort = EXAMPLES[:4]
    sd_of_sum = full_sd() * math.sqrt(len(cohort) / shared_by)
    assert mean_noise_sd(settings, cohort) == pytest.approx(sd_of_sum / (LEARNING_RATE * sum(cohort)))


@pytest.mark.parametrize(("is_masked", "shared_by"), [(True, HONEST), (False, 1)])
def test_honest_clients_together_add_the_full_noise_to_a_table_sum(is_masked, shared_by):
    settings = table_settings("abcde", quorum=4, masked=is_masked)
    total_sd = client_noise_sd(settings, QUARTER_OF_BUDGET) * math.sqrt(shared_by)
    assert total_sd == pytest.approx(2 * get_sigma_gaussian(4.0, 1e-5))  # a quarter of μ² is half of μ


def test_step_and_norm_limit_of_a_table_sum():
    settings = masked_table()
    sd = client_noise_sd(settings, QUARTER_OF_BUDGET)
    assert sum_fixed_point(settings, QUARTER_OF_BUDGET) == FixedPoint("U64", math.floor(math.log2(sd)) - 6)
    allowed_rows = 4 * (30 + 20 + 10)  # a table may grow to four times its declared size
    expected = documented_norm_limit(allowed_rows, sd, members=3, step=sd / 64, elements=900)
    assert max_sum_round_norm(settings, QUARTER_OF_BUDGET, [30, 20, 10]) == pytest.approx(expected)


@pytest.mark.parametrize("examples", [10, 800, 10**4, 10**6])
def test_step_of_an_exact_table_sum(examples):
    exponent = max(-32, math.floor(math.log2(1e5 * 5 * examples)) - 61)
    settings = masked_table(privacy=NO_DP, examples=examples)
    assert sum_fixed_point(settings, QUARTER_OF_BUDGET) == FixedPoint("U64", exponent)


def test_without_dp_there_is_no_noise_and_no_limit():
    settings = masked_table(privacy=NO_DP)
    assert client_noise_sd(settings, QUARTER_OF_BUDGET) == 0
    assert mean_noise_sd(masked_settings(), EXAMPLES) == 0
    assert max_sum_round_norm(settings, QUARTER_OF_BUDGET, EXAMPLES) == math.inf
