"""Numbers are rounded to the precision that their intervals support."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedbucket.learners.results import rounding
from fedbucket.learners.results.flow import add_counts
from fedbucket.learners.results.intervals import estimate_from_bounds, estimate_from_sd
from fedbucket.protocol.privacy.rounding import format_spent


def plain(text):
    return text.replace("\N{NO-BREAK SPACE}", " ").replace("\N{MINUS SIGN}", "-")


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ((1.6843, 1.4612, 1.9238), "1.68 (1.46 to 1.92)"),
        ((1.00042, 1.00011, 1.00073), "1.0004 (1.0001 to 1.0007)"),
        ((0.0312, 0.0204, 0.0477), "0.031 (0.020 to 0.048)"),
        ((0.21, 0.0004, 97.3), "0.21 (0.0004 to 97.30)"),
        ((24.61, 15.22, 39.78), "24.6 (15.2 to 39.8)"),
        ((3.2e9, 0.4, 2.5e19), "3.2e+09 (0.40 to 2.5e+19)"),
        ((-0.003, -0.05, 0.04), "0.00 (-0.05 to 0.04)"),
    ],
)
def test_a_ratios_decimals_depend_on_its_size_and_interval(numbers, expected):
    assert plain(rounding.format_ratio(estimate_from_bounds(*numbers))) == expected


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ((6.7953, 5.1, 8.49), "6.8 (5.1 to 8.5)"),
        ((-12345.6, -14012.0, -10679.2), "-12,300 (-14,000 to -10,700)"),
        ((0.004312, 0.00391, 0.004714), "0.00431 (0.00391 to 0.00471)"),
    ],
)
def test_an_estimate_is_rounded_to_two_significant_digits_of_the_interval_width(numbers, expected):
    assert plain(rounding.format_estimate(estimate_from_bounds(*numbers))) == expected


@given(st.floats(1e-12, 1e12), st.floats(1e-6, 10), st.sampled_from([rounding.format_estimate, rounding.format_ratio]))
def test_rounding_error_is_within_half_the_interval(value, relative_margin, formatter):
    estimate = estimate_from_bounds(value, value / (1 + relative_margin), value * (1 + relative_margin))
    text = plain(formatter(estimate))  # as in "1,200 (1,100 to 1,300)"
    for separator in (",", "(", ")", "to "):
        text = text.replace(separator, "")
    shown_value, shown_low, shown_high = (float(word) for word in text.split())
    assert shown_low < shown_high
    assert [shown_value, shown_low, shown_high] == pytest.approx(
        [value, *estimate.ends], abs=(estimate.high - estimate.low) / 2
    )


@pytest.mark.parametrize(
    ("count", "expected"),
    [
        (estimate_from_sd(11143.2, 34), "11,140 ± 70"),
        (estimate_from_sd(1053.7, 2.3), "1,054 ± 5"),
        (estimate_from_sd(11143.2, 49), "11,100 ± 100"),
        (estimate_from_sd(1.2, 2.3).within(0), "0 to 6"),
        (estimate_from_sd(-9, 2.3).within(0), "0 to 3"),  # clipping at 0 leaves a width of one standard error
        (estimate_from_sd(11143, 0), "11,143"),
        (estimate_from_sd(0, 0), "0"),
        (estimate_from_sd(1, 0), "1†"),
        (estimate_from_sd(4, 0), "4†"),
        (estimate_from_sd(5, 0), "5"),
    ],
)
def test_counts_are_rounded_and_small_exact_counts_marked(count, expected):
    """The margin is that of a 95% interval. "†" marks an exact count from 1 to 4, which could identify someone."""
    assert plain(rounding.format_count(count, with_margin=True)) == expected


@pytest.mark.parametrize(("share", "expected"), [(0.384, "38"), (0.004, "<1"), (0.0, "0"), (0.997, ">99"), (1, "100")])
def test_a_percentage_is_whole_and_never_rounds_to_none_or_all(share, expected):
    assert rounding.format_percent(share, sign=False) == expected


@pytest.mark.parametrize(("p", "expected"), [(0.281, "0.28"), (0.0661, "0.066"), (0.0002, "<0.001"), (0.999, ">0.99")])
def test_a_p_value_has_three_decimals_below_a_tenth(p, expected):
    assert rounding.format_p(p) == expected


def test_a_computed_epsilon_is_rounded_up():
    assert [format_spent(epsilon) for epsilon in (6.11, 6.2)] == ["6.2", "6.2"]
    assert [format_spent(epsilon) for epsilon in (0, 0.02944, 0.1)] == ["0.0", "0.0295", "0.1"]


def test_total_covers_despite_parts_clipped_at_zero(generator):
    """The total's 95% interval contains the true total, although `within(0)` raises negative counts to 0."""
    counts = np.array([0, 0, 0, 3, 900])
    noise = np.array([6.0, 6, 6, 6, 8])
    totals = []
    for _ in range(2000):
        noisy_counts = generator.normal(counts, noise)
        parts = (estimate_from_sd(count, sd).within(0) for count, sd in zip(noisy_counts, noise, strict=True))
        totals.append(add_counts(parts))
    intervals = [total.ends for total in totals]
    coverage = np.mean([low <= counts.sum() <= high for low, high in intervals])
    assert coverage > 0.94
