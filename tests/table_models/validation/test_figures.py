"""Exact validation figures match scikit-learn and statsmodels, and the intervals of private figures cover them.

The columns are the outcome `y`, the prediction `p`, the follow-up time `t` and the group `g`. A withheld figure is a
string that gives the reason.
"""

from collections import defaultdict

import numpy as np
import pytest
from statsmodels.stats.meta_analysis import combine_effects

from benchmarks.tables.validation import (
    ALL,
    compute_exact,
    cover_random_effects,
    make_table,
    run_study,
    score_sampling,
    score_study,
)
from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.learners.results.pooling import pool
from fedbucket.table_models.validation.presentation import present_validation
from fedbucket.table_models.validation.results import ValidationResults
from fedbucket.tables.rows.columns import join_columns
from tests.support.data.tables import columns_of, table_settings

NO_PRIVACY = None  # the ε of an exact study
TABLES = {
    "classes": lambda **options: make_table(is_class=True, **options),
    "values": lambda **options: make_table(is_class=False, **options),
    "survival": lambda **options: make_table(is_class=True, time="t", horizon=1.0, **options),
}


def make_rows(outcome, rows, seed):
    """Return skewed rows whose predictions are miscalibrated. The seed also shifts their distribution."""
    random = np.random.default_rng(seed)
    x = random.gamma(2, size=rows) - 2 + seed / 3  # a skewed input with the mean seed / 3
    g = random.integers(2, size=rows)
    if outcome == "values":
        observed = 500 + 40 * x + 30 * random.standard_t(6, rows)
        predicted = 505 + 35 * x
        return columns_of(y=observed, p=predicted, t=np.zeros_like(x), g=g)
    predicted_risk = 1 / (1 + np.exp(1 - x))  # the logistic function of x − 1
    event_time = random.exponential(np.exp(1 - x / 2))  # earlier for a larger x
    censoring_time = random.uniform(0, 4, rows)
    if outcome == "survival":
        y = event_time <= censoring_time
    else:
        true_risk = predicted_risk ** (1 + seed / 4)  # the larger the seed, the more the prediction overestimates
        y = random.random(rows) < true_risk
    follow_up = np.minimum(event_time, censoring_time)
    return columns_of(y=y, p=predicted_risk.round(3), t=follow_up.round(2), g=g)


def sites_of(outcome, *sizes):
    return {f"site-{seed}": make_rows(outcome, rows, seed) for seed, rows in enumerate(sizes)}


@pytest.mark.parametrize("outcome", TABLES)
def test_exact_figures_overall_by_site_and_by_group(outcome):
    table = TABLES[outcome](by="g")
    sites = sites_of(outcome, 900, 60, 300)
    pooled = join_columns(list(sites.values()))
    groups = {f"group {level}": pooled.take(pooled.values["g"] == level) for level in (0, 1)}
    subsets = {ALL: pooled, **sites, **groups}
    results = run_study(table, sites, NO_PRIVACY, np.random.default_rng(0))
    for name, rows in subsets.items():
        assert results[name].rows.value == pytest.approx(len(rows))
        for figure, exact in compute_exact(table, rows).items():
            tolerance = 1e-3 if figure == "auc" else 1e-6  # the AUC is computed from binned predictions
            assert results[name].figures[figure].value == pytest.approx(exact, rel=1e-6, abs=tolerance), (name, figure)


def test_r2_of_a_site_stays_precise_beside_a_site_with_larger_values():
    sites = sites_of("values", 1000, 1000)
    for column in ("y", "p"):
        sites["site-1"].values[column] *= 10
    results = run_study(TABLES["values"](), sites, NO_PRIVACY, np.random.default_rng(0))
    assert results["site-0"].figures["r2"].width < 0.25


def test_pooled_r2_interval_is_capped_at_one():
    results = run_study(TABLES["values"](), sites_of("values", 100, 100), NO_PRIVACY, np.random.default_rng(0))
    overall = results.pop(ALL)
    summary = ValidationResults(overall, results, groups={}, unit="rows", notes=()).summarise("r2")
    assert summary.mean.high == 1


@pytest.mark.parametrize(
    "squeeze",
    [
        pytest.param(lambda p: 1 - (1 - p) * 1e-9, id="near 1"),
        pytest.param(lambda p: p * 1e-9, id="near 0"),
        pytest.param(lambda p: 0.3 + p / 100, id="near 0.3"),
    ],
)
def test_auc_is_exact_for_tightly_clustered_predictions(squeeze):
    sites = sites_of("classes", 900, 300)
    sites["site-1"].values["p"] = squeeze(sites["site-1"].values["p"])
    results = run_study(TABLES["classes"](), sites, NO_PRIVACY, np.random.default_rng(0))
    for name, rows in {**sites, ALL: join_columns(list(sites.values()))}.items():
        exact = compute_exact(TABLES["classes"](), rows)["auc"]
        assert results[name].figures["auc"].value == pytest.approx(exact, abs=1e-3)


def test_rmse_interval_matches_the_bootstrap():
    rows = make_rows("values", 2000, 0)
    random = np.random.default_rng(0)
    low, high = run_study(TABLES["values"](), {"a": rows}, NO_PRIVACY, random)[ALL].figures["rmse"].ends
    squared_errors = np.square(rows.values["y"] - rows.values["p"])
    resamples = random.choice(squared_errors, size=(500, len(rows)))
    bootstrap_rmses = np.sqrt(resamples.mean(axis=1))
    bootstrap_width = 2 * 1.96 * bootstrap_rmses.std()  # of a normal 95% interval
    assert high - low == pytest.approx(bootstrap_width, rel=0.25)


def test_site_concordance_is_harrells_c():
    sites = sites_of("survival", 200, 80)
    results = run_study(TABLES["survival"](), sites, NO_PRIVACY, np.random.default_rng(0))
    for name, rows in sites.items():
        y = rows.values["y"]
        p = rows.values["p"]
        t = rows.values["t"]
        # A pair is comparable if its first row has an event before the second row's time, or at its censoring time.
        # It counts 1 if the first row has the higher prediction, and 1/2 for a tie.
        ends_earlier = t[:, None] < t
        ends_at_censoring = (t[:, None] == t) & (y == 0)
        is_comparable = (y[:, None] == 1) & (ends_earlier | ends_at_censoring)
        is_higher = p[:, None] > p
        is_tied = p[:, None] == p
        credit = np.select([is_higher, is_tied], [1.0, 0.5], default=0.0)
        exact = credit[is_comparable].mean()
        assert results[name].figures["concordance"].value == pytest.approx(exact)


def test_a_site_with_one_class_gets_a_reason_instead_of_an_auc():
    sites = sites_of("classes", 400, 200)
    sites["site-1"] = sites["site-1"].take(sites["site-1"].values["y"] == 0)
    figures = run_study(TABLES["classes"](), sites, NO_PRIVACY, np.random.default_rng(0))["site-1"].figures
    assert isinstance(figures["auc"], str)
    assert isinstance(figures["sensitivity_at_0.5"], str)
    assert figures["specificity_at_0.5"].value > 0.5


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("outcome", TABLES)
def test_intervals_cover_the_noise_and_the_sampling(outcome):
    trials = defaultdict(list)
    table = TABLES[outcome]()
    noise_trials = score_study(table, sites_of(outcome, 3000, 150, 800), epsilon=4.0, runs=40)
    population = make_rows(outcome, rows=20000, seed=1)
    sampling_trials = score_sampling(table, population, size=500, runs=100)
    # `covers` is whether an interval contains the true value, or None if the figure was withheld.
    for kind, covers in (*noise_trials, *sampling_trials):
        trials[kind].append(covers)
    for kind, verdicts in trials.items():
        reported = [covers for covers in verdicts if covers is not None]
        assert len(reported) > 0.3 * len(verdicts), kind
        assert np.mean(reported) >= 0.9, kind


def test_the_random_effects_summary_is_dersimonian_and_lairds():
    values = np.array([0.1, 0.9, 0.4, -0.3])
    errors = np.array([0.1, 0.3, 0.2, 0.15])
    expected = combine_effects(values, errors**2, "dl")
    summary = pool(list(map(estimate_from_sd, values, errors, strict=True)), "identity")
    assert (summary.mean.value, summary.tau_squared, summary.i_squared) == pytest.approx(
        (expected.mean_effect_re, expected.tau2, expected.i2)
    )
    assert pool([estimate_from_sd(0.7, 0.1)], "logit") is None  # one site is too few
    coverage = cover_random_effects(sites=4, spread=0.4, runs=500)
    assert coverage > 0.92


@pytest.mark.parametrize("epsilon", [NO_PRIVACY, 4.0])
def test_an_outcome_that_is_mostly_zero_needs_a_range(epsilon, generator):
    """The outcome's scale is learned from its first and last deciles, which are both 0 here."""
    claims = generator.gamma(4, 250, 5000)
    claims[generator.random(5000) >= 0.04] = 0
    sites = {"insurer": columns_of(y=claims, p=claims / 2, t=np.zeros_like(claims), g=np.zeros(5000, int))}
    table = TABLES["values"]()
    figures = run_study(table, sites, epsilon, generator)[ALL].figures
    assert all("`range`" in reason for reason in figures.values())

    bounded = table.columns["y"].model_copy(update={"range": (0.0, 4000.0)})
    table = table.model_copy(update={"columns": table.columns | {"y": bounded}})
    mae = run_study(table, sites, epsilon, generator)[ALL].figures["mae"]
    exact_mae = claims.mean() / 2  # each prediction is half of the claim
    assert mae.low < exact_mae < mae.high


def test_a_site_without_error_is_pooled_like_a_very_precise_one():
    others = [estimate_from_sd(0.7, 0.05), estimate_from_sd(0.8, 0.05)]
    exact = pool([estimate_from_sd(0.5, 0.0), *others], "logit")
    precise = pool([estimate_from_sd(0.5, 1e-4), *others], "logit")
    assert exact.tau_squared == pytest.approx(precise.tau_squared, rel=1e-2)


@pytest.mark.parametrize(("sigma", "is_withheld"), [(0.1, False), (1.5, True)])
def test_private_rmse_is_withheld_for_a_long_tail(sigma, is_withheld, generator):
    costs = generator.lognormal(5, sigma, 10_000)
    predictions = np.full(len(costs), costs.mean())
    sites = {"insurer": columns_of(y=costs, p=predictions, t=np.zeros_like(costs), g=np.zeros(len(costs), int))}
    figures = run_study(TABLES["values"](), sites, epsilon=2.0, generator=generator)[ALL].figures
    assert isinstance(figures["rmse"], str) == is_withheld
    assert figures["mae"].low < np.abs(costs - predictions).mean() < figures["mae"].high


def test_a_withheld_rmse_gets_a_notice(generator):
    table = TABLES["values"]()
    overall = run_study(table, sites_of("values", 500), NO_PRIVACY, generator)[ALL]
    overall = overall._replace(figures={**overall.figures, "rmse": "the reason"})
    summary = ValidationResults(overall, sites={}, groups={}, unit="rows", notes=()).to_fields()
    settings = table_settings(rounds=1, table=table.model_dump(mode="json", exclude_unset=True))
    (notice,) = present_validation(settings, summary).notices
    assert "root mean squared error is withheld overall: the reason" in str(notice)


@pytest.mark.parametrize(("bias", "has_caveat"), [(0, True), (100, False)])
def test_range_over_sites_has_a_caveat_if_the_intervals_overlap(bias, has_caveat, generator):
    table = TABLES["values"]()
    sites = sites_of("values", 200, 200)
    sites["site-1"].values["p"] += bias
    results = run_study(table, sites, NO_PRIVACY, generator)
    overall = results.pop(ALL)
    summary = ValidationResults(overall, results, groups={}, unit="rows", notes=()).to_fields()
    settings = table_settings(rounds=1, table=table.model_dump(mode="json", exclude_unset=True))
    _, mean_error_range = present_validation(settings, summary).context
    mentions_overlap = "intervals overlap" in mean_error_range
    assert mentions_overlap == has_caveat


def test_range_over_sites_counts_the_sites_that_have_the_figure(generator):
    table = TABLES["values"]()
    results = run_study(table, sites_of("values", 200, 200), NO_PRIVACY, generator)
    overall = results.pop(ALL)
    results["small"] = overall._replace(figures={**overall.figures, "r2": "the reason"})
    summary = ValidationResults(overall, results, groups={}, unit="rows", notes=()).to_fields()
    settings = table_settings(rounds=1, table=table.model_dump(mode="json", exclude_unset=True))
    r2_range, mean_error_range = present_validation(settings, summary).context
    assert "2 of 3 sites" in r2_range
    assert "of 3 sites" not in mean_error_range


def test_private_rmse_interval_starts_no_lower_than_that_of_the_mae(generator):
    """The true RMSE is never below the MAE, so the lower end of its interval is raised to that of the MAE."""
    sites = sites_of("values", 1000, 1000)
    figures = run_study(TABLES["values"](), sites, epsilon=2.0, generator=generator)[ALL].figures
    assert figures["rmse"].low == figures["mae"].low
    assert figures["rmse"].low > 0


def test_private_intervals_allow_for_clipped_outliers(generator):
    predictions = generator.normal(size=20_000)
    outcomes = predictions + generator.normal(size=len(predictions))
    outcomes[:40] += 16
    mean_square = np.mean((outcomes - predictions) ** 2)
    rows = columns_of(y=outcomes, p=predictions, t=np.zeros_like(outcomes), g=np.zeros(len(outcomes), int))
    figures = run_study(TABLES["values"](), {"bank": rows}, epsilon=2.0, generator=generator)[ALL].figures
    exact_r2 = 1 - mean_square / outcomes.var()
    assert figures["r2"].low < exact_r2 < figures["r2"].high
    assert figures["rmse"].low < np.sqrt(mean_square) < figures["rmse"].high
