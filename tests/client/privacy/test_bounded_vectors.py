"""What an example adds to a one-step round, on small cases that can be checked on paper."""

import math

import numpy as np
import pytest
from scipy.stats import binom

from fedbucket.client.privacy.bounded_step import INPUTS, TALLY, build_step, tally_norms
from fedbucket.client.privacy.input_statistics import count_bins, describe_offsets
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.score_sum import sum_scores
from fedbucket.client.privacy.secret_slots import count_slots, draw_round_slots, random_slots, rounding_margin
from fedbucket.protocol.centres import CentredLayer, Centres
from fedbucket.protocol.clipping import BIN_EXPONENTS, STATISTICS, Clipping
from fedbucket.protocol.scales import BINS, KNOTS, MISSING_BIN, ONE_BIN, ZERO_BIN, Column, ScaleSearch
from fedbucket.protocol.scoring import count_score_cells
from tests.support.settings import PRIVATE, federation_settings

CENTRES = Centres(
    layers=(CentredLayer(name="first", centre=(1.0, 1.0), radius=5.0), CentredLayer.at_origin("second", width=1))
)
SEARCH = ScaleSearch(
    layer="scale", queue=(Column(index=2, centre=10.0), Column(index=0)), columns_per_round=2, rounds_left=1
)
PADDING = -1


def uniforms(count):
    return np.random.default_rng(count).random(count)


def assert_close(actual, expected, rtol=1e-9):
    np.testing.assert_allclose(actual, np.array(expected, np.float64), rtol=rtol, strict=True)


def make_histogram(counts):
    return [counts.get(exponent, 0) for exponent in BIN_EXPONENTS]


def test_tally_counts_clipped_examples_and_the_nearest_powers_of_two():
    norms = np.array([0.0, 1.4, 1.5, 2.0, 3.0, 1e30, np.inf, np.nan])
    histogram = make_histogram({-24: 1, 0: 1, 1: 2, 2: 1, 39: 1})
    assert_close(tally_norms(norms, clip_norm=2.0), [2, (1.4 + 1.5 + 2.0) / 2, *histogram])
    assert_close(tally_norms(np.zeros(0), clip_norm=2.0), [0, 0, *make_histogram({})])


def test_step_without_tuning_descends():
    step = build_step({"weight": np.array([3.0, -4.0])}, Clipping(2.0), rate=0.5, slots=16)
    assert_close(step["weight"], [-1.5, 2.0])


@pytest.mark.parametrize(
    ("clipping", "gradient_share", "statistics"),
    [
        (Clipping(5.0, "histogram"), 0.0, make_histogram({3: 1})),
        (Clipping(5.0, "scales", SEARCH), 0.0, [0.6, 0.8]),
        (Clipping(5.0, "step"), 0.97, [math.sqrt(0.03), *[0] * 63]),
        (Clipping(5.0, "step", CENTRES), 0.93, [math.sqrt(0.03), *[0] * 63, 0.2 * 0.6, 0.2 * 0.8]),
    ],
)
def test_clipped_example_adds_a_unit_vector_in_every_phase(clipping, gradient_share, statistics):
    sums = {"weight": np.array([3.0, -4.0]), TALLY: tally_norms(np.array([8.0]), clipping.norm)}
    if clipping.query:
        sums[INPUTS] = np.array([0.6, 0.8])
    step = build_step(sums, clipping, rate=0.5, slots=16)
    assert_close(step["weight"], 0.5 * math.sqrt(gradient_share) * np.array([-0.6, 0.8]))
    assert_close(step[STATISTICS], 0.5 * np.array(statistics))
    margin = 1 - np.linalg.norm(np.concatenate(list(step.values()))) / 0.5
    assert margin == pytest.approx(rounding_margin(16, len(sums[TALLY])), rel=0.002, abs=0)


def test_margin_of_a_step_grows_with_the_input_statistics():
    sums = {TALLY: tally_norms(np.zeros(0), 1.0), INPUTS: np.ones(10_000)}
    step = build_step(sums, Clipping(1.0, "scales", SEARCH), rate=1.0, slots=16)
    assert 1 - step[STATISTICS][0] >= rounding_margin(16, 10_000)


def test_offsets_are_clipped_to_the_radius():
    inside, on_the_edge, outside, overflowing = describe_offsets(
        CENTRES, {"first": 1 + np.array([[0.0, 2.5], [3.0, 4.0], [-6.0, 8.0], [1e200, 0.0]])}, slots=4
    )
    weights = np.sqrt([0.9, 0.9, 0.1, 0.1, 0, 0, 0]) / math.sqrt(2)  # the second layer saw no input
    assert_close(inside, weights * [0, 0.5, 1, 0, 0, 0, 0])
    assert_close(on_the_edge, weights * [0.6, 0.8, 0, 1, 0, 0, 0])
    assert_close(outside, weights * [-0.6, 0.8, 0, 1, 0, 0, 0])
    assert np.isnan(overflowing).any()


@pytest.mark.parametrize("value", [-7.5, 10.0, 14.0, -1e30, 1e30])
def test_bins_keep_the_mean_of_a_value(value):
    shares, _ = count_bins(SEARCH, np.array([[0.0, 0.0, value]])).reshape(2, BINS) * math.sqrt(2)
    assert shares.min() == 0
    assert shares[:ZERO_BIN].sum() == pytest.approx(1)
    assert shares[:ZERO_BIN] @ KNOTS == pytest.approx(np.clip(value - 10, KNOTS[0], KNOTS[-1]), rel=1e-9, abs=1e-20)


def test_special_values_have_their_own_bins_averaged_over_positions():
    inputs = np.array([[0.0, 5.0, np.nan], [1.0, 5.0, np.inf]])
    expected = np.zeros((2, BINS))
    expected[0, MISSING_BIN] = 1
    expected[1, [ZERO_BIN, ONE_BIN]] = 0.5
    assert_close(count_bins(SEARCH, inputs), expected.ravel() / math.sqrt(2))
    assert not count_bins(SEARCH, inputs[:0]).any()


def test_histogram_that_is_too_long_is_shortened(monkeypatch):
    """Only rounding can make it too long, so the counts are inflated here."""
    bincount = np.bincount
    monkeypatch.setattr(np, "bincount", lambda *arguments, **options: 1.5 * bincount(*arguments, **options))
    assert np.linalg.norm(count_bins(SEARCH, np.zeros((1, 3)))) == pytest.approx(1)


@pytest.mark.parametrize(("examples", "slots"), [(1, 16), (16, 16), (17, 32), (100, 112)])
def test_slots_are_the_next_multiple_of_sixteen(examples, slots):
    assert count_slots(examples) == slots


@pytest.mark.parametrize("rate", [1e-15, 0.01, 0.3])
def test_slots_are_the_fewest_that_a_sample_hardly_ever_exceeds(rate):
    for examples in range(1, 1000, 7):
        slots = count_slots(examples, rate)
        assert binom.sf(slots, examples, rate) <= 1e-12
        assert slots == 16 or binom.sf(slots - 16, examples, rate) > 1e-12


@pytest.mark.parametrize(("rows", "assigned"), [(0, 0), (5, 5), (16, 16), (17, 0)])
def test_each_row_gets_one_slot_unless_they_overflow(rows, assigned):
    assert sorted(random_slots(rows, 16, uniforms)) == [PADDING] * (16 - assigned) + list(range(assigned))


def test_slots_hold_the_rows_whose_draw_is_below_the_share():
    draws = np.array([0.9, 0.0, 0.25, 0.24, 0.1])  # the last is for a declared example that does not exist
    slots = draw_round_slots(4, 5, 0.25, lambda count: draws if count == 5 else uniforms(count))
    assert sorted(slots) == [PADDING] * 14 + [1, 3]


def test_rounding_margin_covers_sums_and_norms():
    assert rounding_margin(992, 5000) == 2**-40 + (1000**2 + 5000) * 2**-52
    assert rounding_margin(992, 2**51 - 2**12 - 1000**2) == 0.5
    assert rounding_margin(47_000_000, 1) < 0.5
    with pytest.raises(ValueError, match="47 million"):
        rounding_margin(48_000_000, 1)


def sum_cedars_scores(vectors, sampling_probability=None, source=uniforms):
    """Return the statistics of cedar, which has declared seven examples, in units of one example's largest effect."""
    settings = federation_settings(privacy=PRIVATE | {"unit": "example"})
    privacy = settings.privacy.model_copy(update={"sampling_probability": sampling_probability})
    mechanism = mechanism_of(settings.model_copy(update={"privacy": privacy}), "cedar")
    padded = np.pad(vectors, [(0, 0), (0, count_score_cells(settings) - 2)])
    return sum_scores(padded.__getitem__, len(vectors), mechanism, source)[:2] / mechanism.sensitivity


def test_scores_are_bounded_for_each_example():
    total = sum_cedars_scores([[0.25, 0.0], [0.9, -1.2], [np.nan, 1.0], [1e200, 0.0]])
    assert_close(total, [0.25 + 0.6, -0.8], rtol=2e-7)


def test_scores_of_too_many_examples_are_projected():
    total = sum_cedars_scores([[1.0, 0.0]] * 24 + [[0.0, 1.0]] * 32)
    assert_close(total, [7 * 0.6, 7 * 0.8])
    assert np.linalg.norm(total) < 7 * (1 - 2**-40)


def test_scores_are_truncated_so_that_their_sum_is_exact():
    total = sum_cedars_scores([[0.5 + 2**-25, 3 * 2**-25]])
    assert_close(total, [0.5, 2**-24])


def test_margin_of_the_scores_covers_the_projection_of_all_declared_examples():
    cells = count_score_cells(federation_settings())
    margin = 1 - sum_cedars_scores([[1.0, 0.0]])[0]
    assert margin == pytest.approx(rounding_margin(16, (cells + 8) * 7), rel=0, abs=2 * 2**-52)


def test_scores_are_sampled_like_a_training_round():
    total = sum_cedars_scores([[1.0, 0.0], [0.0, 1.0]], 0.5, lambda count: np.resize([0.7, 0.3], count))
    assert_close(total, [0, 1])
