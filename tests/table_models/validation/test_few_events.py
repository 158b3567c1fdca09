"""A site with few or no events gets valid intervals, and is included in the random-effects summary."""

from collections import defaultdict

import numpy as np
import pytest
from scipy import stats
from statsmodels.stats.meta_analysis import combine_effects
from statsmodels.stats.proportion import proportion_confint

from benchmarks.tables.few_events import RISKS, score_sites
from benchmarks.tables.validation import ALL, make_table, run_study
from fedbucket.learners.results.few_events import estimate_event_ratio, estimate_share, find_poisson_limits
from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.table_models.validation.results import ValidationResults
from tests.support.data.tables import columns_of

RATIO = "observed_over_expected"


def site_with(events):
    """Return 1,000 rows with this many events, all before time 1. The predicted risks add up to 60 expected events."""
    has_event = np.arange(1000) < events
    return columns_of(y=has_event, p=RISKS, t=np.where(has_event, 0.5, 2.0))


def validate(table, sites, epsilon=None):
    results = run_study(table, sites, epsilon, np.random.default_rng(0))
    return ValidationResults(results[ALL], {site: results[site] for site in sites}, groups={}, unit="rows", notes=())


@pytest.mark.parametrize("events", [0, 1, 4, 20, 99])
def test_count_has_exact_poisson_limits(events):
    low = stats.gamma.ppf(0.025, events) if events else 0
    high = stats.gamma.ppf(0.975, events + 1)
    assert find_poisson_limits(events) == pytest.approx((low, high), abs=1e-6)


@pytest.mark.parametrize(("hits", "rows"), [(0, 12), (12, 12), (5, 20), (300, 1000)])
def test_a_proportion_has_wilsons_interval(hits, rows):
    share = estimate_share(estimate_from_sd(hits, 0.0), estimate_from_sd(rows - hits, 0.0))
    assert share.ends == pytest.approx(proportion_confint(hits, rows, method="wilson"), abs=1e-4)


@pytest.mark.lengthy
@pytest.mark.parametrize("noise_sd", [0.0, 4.0])
@pytest.mark.parametrize("mean", [0, 0.2, 1, 5, 20])
def test_intervals_cover_a_small_count_and_its_noise(mean, noise_sd):
    random = np.random.default_rng(0)
    covers = defaultdict(list)
    for events in random.binomial(200, mean / 200, size=150):
        noisy_events = estimate_from_sd(random.normal(events, noise_sd), noise_sd)
        noisy_non_events = estimate_from_sd(random.normal(200 - events, noise_sd), noise_sd)
        ratio = estimate_event_ratio(noisy_events, estimate_from_sd(57.0, 0.0), 200)  # 57 expected events in 200 rows
        share = estimate_share(noisy_events, noisy_non_events)
        covers["ratio"].append(ratio.low <= mean / 57 <= ratio.high)
        covers["share"].append(share.low <= mean / 200 <= share.high)
    assert np.mean(covers["ratio"]) >= 0.91
    assert np.mean(covers["share"]) >= 0.91


@pytest.mark.parametrize("section", [{}, {"time": "t", "horizon": 1.0}], ids=["binary", "survival"])
@pytest.mark.parametrize("few_events", [4, 0])
def test_summary_with_a_failing_site_matches_statsmodels(few_events, section):
    """The model predicts 60 events at each site, but one site has only `few_events`."""
    events = np.array([58, 60, 62, few_events])
    results = validate(make_table(is_class=True, **section), {f"site-{count}": site_with(count) for count in events})
    ratio = results.sites[f"site-{few_events}"].figures[RATIO]
    pooled = results.summarise(RATIO)
    low, high = find_poisson_limits(few_events)
    assert ratio.value == pytest.approx(few_events / 60, abs=5e-3)
    assert ratio.ends == pytest.approx((low / 60, high / 60), abs=5e-3)
    corrected = np.maximum(events, 0.5)  # a continuity correction, so that zero events have a logarithm
    variances = 1 / corrected  # of the logarithm of a Poisson count
    expected = combine_effects(np.log(corrected / 60), variances, method_re="dl")  # DerSimonian and Laird
    assert pooled.sites == 4
    assert np.log(pooled.mean.value) == pytest.approx(expected.mean_effect_re, abs=0.01)
    assert pooled.i_squared == pytest.approx(expected.i2, abs=0.01)


def test_private_summary_includes_a_site_without_events():
    results = validate(
        make_table(is_class=True), {f"site-{events}": site_with(events) for events in (58, 60, 62, 0)}, epsilon=4.0
    )
    assert results.sites["site-0"].figures[RATIO].high < 0.4
    assert results.summarise(RATIO).i_squared > 0.5
    # An AUC needs events, so the summary of the AUC does leave this site out.
    fields = results.to_fields()
    assert list(fields["validation"]["not_in_summary"]["auc"]) == ["site-0"]
    auc_table = next(table for table in fields["tables"] if table["name"] == "auc-by-site")
    assert "It lacks site-0." in auc_table["notes"][0]


def test_no_summary_if_a_site_is_withheld_for_large_errors():
    random = np.random.default_rng(0)
    sites = {}
    for site, (rows, shift) in {"a": (9000, 0), "b": (9000, 0), "c": (9000, 0), "off": (250, 1e4)}.items():
        predicted = random.normal(size=rows)
        sites[site] = columns_of(y=predicted + random.normal(size=rows), p=predicted + shift)
    results = validate(make_table(is_class=False), sites, epsilon=4.0)
    mean_error = results.sites["off"].figures["mean_error"]
    assert "privacy clips them" in mean_error
    assert results.summarise("mean_error") is None


@pytest.mark.lengthy
@pytest.mark.parametrize(("is_survival", "epsilon"), [(False, None), (True, None), (False, 4.0), (True, 4.0)])
def test_every_figure_covers_with_three_events(is_survival, epsilon):
    trials = defaultdict(list)
    for name, covers in score_sites(3, is_survival, epsilon, runs=12):
        trials[name].append(covers)
    assert None not in trials[RATIO]  # None marks a withheld figure
    for name, outcomes in trials.items():
        is_covered_or_withheld = [covers is not False for covers in outcomes]
        assert np.mean(is_covered_or_withheld) >= 0.9, name
