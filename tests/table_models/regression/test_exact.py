"""An exact regression matches statsmodels on the pooled rows after ten fitting rounds, or names its problem.

*Exact* means without DP noise. `simulate_sites` returns three sites, with 300, 200 and 150 rows.
"""

import re
from dataclasses import replace

import numpy as np
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf

from benchmarks.tables.regression import fit_sites, simulated_table
from fedbucket.protocol.errors import TaskError
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.table_model import RegressionTableModel
from fedbucket.table_models.sums.wide_sums import narrow, widen
from tests.support.learners.regression import TERMS, assert_equals_reference, pool, simulate_sites

FAMILIES = {"gaussian": sm.families.Gaussian, "binomial": sm.families.Binomial, "poisson": sm.families.Poisson}


def table_without_ranges(kind, **more):
    table = simulated_table(kind, public_scales=False, **more)
    target = table.columns["y"]
    if target.kind == "numeric":
        target = target.model_copy(update={"range": None})
    return table.model_copy(update={"columns": {**table.columns, "y": target}})


def fit(table, sites, rounds=10):
    return fit_sites(table, sites, noise_sd=0.0, random=np.random.default_rng(0), rounds=rounds)


def coefficients(table, sites):
    return [coefficient.model_dump() for coefficient in estimate(fit(table, sites)).coefficients]


def fit_statsmodels(family, frame, terms=TERMS, **options):
    exposure = frame["years"] if family == "poisson" else None
    return smf.glm(f"y ~ {terms}", frame, family=FAMILIES[family](), exposure=exposure).fit(tol=1e-13, **options)


def with_columns(sites, **columns):
    """Return the sites with replaced columns, each computed by a function of the site's values."""
    new_sites = []
    for rows in sites:
        new_values = {name: compute(rows.values) for name, compute in columns.items()}
        new_sites.append(replace(rows, values={**rows.values, **new_values}))
    return new_sites


@pytest.mark.parametrize("family", FAMILIES)
def test_a_glm_with_interactions_equals_statsmodels(family):
    sites = simulate_sites(family)
    table = table_without_ranges(family, interactions=[["age", "stage"], ["age", "weight"]])
    reference = fit_statsmodels(family, pool(sites), f"{TERMS} + age:C(stage) + age:weight")
    assert_equals_reference(coefficients(table, sites), reference)


@pytest.mark.parametrize("family", FAMILIES)
def test_standard_errors_are_clustered_by_person(family):
    rows_per_person = 5
    sites = []
    for rows in simulate_sites(family):
        site_persons = np.arange(len(rows)) // rows_per_person
        sites.append(replace(rows, persons=site_persons))
    frame = pool(sites)
    persons = np.arange(len(frame)) // rows_per_person
    reference = fit_statsmodels(family, frame, cov_type="cluster", cov_kwds={"groups": persons})
    table = table_without_ranges(family).model_copy(update={"person": "patient"})
    assert_equals_reference(coefficients(table, sites), reference)


def test_rows_that_lack_an_input_are_left_out_and_counted():
    sites = with_columns(
        simulate_sites("binomial"), weight=lambda values: np.where(values["age"] > 75, np.nan, values["weight"])
    )
    frame = pool(sites)
    results = estimate(fit(table_without_ranges("binomial"), sites))
    assert_equals_reference(results.model_dump()["coefficients"], fit_statsmodels("binomial", frame))
    assert f"left out ({frame['weight'].isna().sum()} rows)" in " ".join(results.notes)


@pytest.mark.parametrize("ties", ["efron", "breslow"])
def test_stratified_cox_with_ties_matches_statsmodels(ties):
    def round_up_to_half_years(values):
        return np.ceil(values["years"] * 2) / 2

    sites = with_columns(simulate_sites("survival"), years=round_up_to_half_years)  # rounding creates ties
    frame = pool(sites)
    reference = smf.phreg(f"years ~ {TERMS}", frame, status=frame["y"], strata=frame["site"], ties=ties).fit()
    assert_equals_reference(coefficients(table_without_ranges("survival", ties=ties), sites), reference)


def test_curves_match_kaplan_meier_and_greenwood():
    # The curves are estimated at whole years. With times in whole years too, they equal the Kaplan-Meier estimate.
    sites = with_columns(simulate_sites("survival"), years=lambda values: np.ceil(values["years"]))
    frame = pool(sites)
    points = estimate(fit(table_without_ranges("survival"), sites)).curves
    assert len(points) == 15  # 3 stages at 5 times
    for point in points:
        rows = frame[frame["stage"] == point.group]
        reference = sm.SurvfuncRight(rows["years"], rows["y"])
        index = list(reference.surv_times).index(point.time)
        survival = reference.surv_prob[index]
        error = reference.surv_prob_se[index]
        z_95 = 1.959964
        log_margin = z_95 * error / survival  # the 95% interval is computed on the log scale
        assert point.low == pytest.approx(survival * np.exp(-log_margin))
        assert point.survival == pytest.approx(survival)


@pytest.mark.parametrize(
    ("change", "rounds", "expected"),
    [
        ({"y": lambda values: (values["age"] > 60).astype(np.int32)}, 10, "Separation.*age"),
        ({"y": lambda values: np.zeros_like(values["y"])}, 10, "no events"),
        ({}, 2, "not converged after 2"),
    ],
)
def test_a_failed_fit_is_named_and_has_no_coefficients(change, rounds, expected):
    results = estimate(
        fit(table_without_ranges("binomial"), with_columns(simulate_sites("binomial"), **change), rounds)
    )
    assert not results.coefficients
    assert re.search(expected, results.problem), results.problem


@pytest.mark.parametrize(
    ("weight", "withheld"),
    [
        (lambda values: 2 * values["age"] + 1, {"age", "weight"}),
        (lambda values: np.full_like(values["age"], 70), {"weight"}),
    ],
)
def test_only_collinear_terms_lack_an_estimate(weight, withheld):
    terms = coefficients(table_without_ranges("binomial"), with_columns(simulate_sites("binomial"), weight=weight))
    assert {term["term"] for term in terms if term["estimate"] is None} - {"(intercept)"} == withheld


def test_a_ridge_penalty_gives_estimates_despite_separation():
    def without_events_in_stage_3(values):
        is_stage_3 = values["stage"] == 2  # levels are coded from 0
        return np.where(is_stage_3, 0, values["y"])

    sites = with_columns(simulate_sites("binomial"), y=without_events_in_stage_3)
    estimates = {
        row["term"]: row["estimate"] for row in coefficients(table_without_ranges("binomial", ridge=1.0), sites)
    }
    assert -5 < estimates["stage: 3"] < -1


def test_wide_sums_keep_every_digit_of_large_and_small_values():
    """`widen` splits each value into fixed-point digits that can be added up, and `narrow` joins them again."""
    values = np.array([1e30 / 3, -1e9 / 7, 1e-12 / 3, 0.0])
    wide_sum = widen(values) + widen(2 * values)
    np.testing.assert_allclose(narrow(wide_sum), 3 * values, rtol=1e-15)


@pytest.mark.parametrize("value", [1e37, -np.inf, np.nan])
def test_a_sum_that_could_wrap_is_refused(value):
    with pytest.raises(TaskError, match="could wrap around"):
        widen(np.array([1.0, value]))


@pytest.mark.parametrize("family", FAMILIES)
def test_robust_errors_and_fit_statistics_equal_statsmodels(family):
    sites = simulate_sites(family)
    results = estimate(fit(table_without_ranges(family, robust=True), sites))
    reference = fit_statsmodels(family, pool(sites), cov_type="HC0")
    assert_equals_reference([coefficient.model_dump() for coefficient in results.coefficients], reference)
    expected = [reference.llf, reference.deviance, reference.aic, reference.pearson_chi2 / reference.df_resid]
    assert [results.log_likelihood, results.deviance, results.aic, results.dispersion] == pytest.approx(
        expected, rel=1e-6
    )


@pytest.mark.lengthy
def test_robust_cox_errors_equal_single_row_clusters():
    sites = simulate_sites("survival")
    robust = estimate(fit(table_without_ranges("survival", robust=True), sites))
    one_row_per_person = [replace(rows, persons=np.arange(len(rows))) for rows in sites]
    clustered = coefficients(table_without_ranges("survival").model_copy(update={"person": "id"}), one_row_per_person)
    robust_errors = [coefficient.standard_error for coefficient in robust.coefficients]
    clustered_errors = [coefficient["standard_error"] for coefficient in clustered]
    assert robust_errors == pytest.approx(clustered_errors)
    frame = pool(sites)
    reference = smf.phreg(f"years ~ {TERMS}", frame, status="y", strata="site", ties="efron").fit()
    assert robust.aic == pytest.approx(2 * (len(reference.params) - reference.llf))


@pytest.mark.parametrize(("shape", "robust", "warns"), [(0.3, False, True), (0.3, True, False), (1e6, False, False)])
def test_overdispersion_warns_unless_errors_are_robust(shape, robust, warns):
    random = np.random.default_rng(0)

    def draw_counts(values):
        # The rates have the mean 3. A small shape spreads them widely, and a huge one gives plain Poisson counts.
        rates = random.gamma(shape, 3 / shape, len(values["y"]))
        return random.poisson(values["years"] * rates).astype(float)

    sites = with_columns(simulate_sites("poisson"), y=draw_counts)
    notes = estimate(fit(table_without_ranges("poisson", robust=robust), sites)).notes
    assert notes[0].startswith("Warning: The counts are overdispersed") == warns


def with_sites(family, sites, **options):
    """Return a schema with site effects, and each site's rows marked with that site."""
    rows_by_site = {str(index): rows for index, rows in enumerate(sites)}
    table = table_without_ranges(family, site_effects=list(rows_by_site), **options)
    marked_rows = [Design(table).at_site(rows, site) for site, rows in rows_by_site.items()]
    return table, marked_rows


def test_an_unknown_site_does_not_keep_the_previous_intercept():
    table, sites = with_sites("binomial", simulate_sites("binomial"))
    model = RegressionTableModel(fit(table, sites), "", is_fitted=True)
    elsewhere = model.at_site("0").at_site("unknown")
    assert elsewhere.predictor.site is None
    assert [notice.code for notice in elsewhere.notices] == ["mean-intercept"]


@pytest.mark.lengthy
@pytest.mark.parametrize("family", FAMILIES)
def test_site_effects_equal_a_category_of_sites(family):
    sites = simulate_sites(family)
    table, placed = with_sites(family, sites)
    reference = fit_statsmodels(family, pool(sites), f"{TERMS} + C(site)")
    assert_equals_reference(coefficients(table, placed), reference)
    model = replace(fit(table, placed), site="1")
    predicted = model.outputs(sites[1].values)[:, -1]  # the mean outcome, or the probability of the event
    np.testing.assert_allclose(predicted, reference.fittedvalues[300:500], rtol=1e-6)  # the rows of site 1


@pytest.mark.parametrize("eventless", [0, 2])
def test_site_without_events_is_left_out_of_the_fit(eventless):
    sites = simulate_sites("binomial")
    sites[eventless] = with_columns([sites[eventless]], y=lambda values: np.zeros_like(values["y"]))[0]
    results = estimate(fit(*with_sites("binomial", sites)))
    frame = pool(sites)
    reference = fit_statsmodels("binomial", frame[frame["site"] != eventless], f"{TERMS} + C(site)")
    by_term = {coefficient.term: coefficient for coefficient in results.coefficients}
    # Site 2 is compared with the reference, site 0. That has no estimate if either of them lacks events.
    assert "site: 2" not in by_term
    assert (by_term["age"].estimate, by_term["age"].standard_error) == pytest.approx(
        (reference.params["age"], reference.bse["age"])
    )
    assert any(note.startswith("No estimate exists for") for note in results.notes)


@pytest.mark.parametrize(("robust", "warns"), [(False, True), (True, False)])
def test_site_without_events_warns_of_understated_dispersion(robust, warns):
    sites = with_columns(simulate_sites("poisson"), y=lambda values: 2 * values["y"])  # doubles the dispersion
    sites[0] = with_columns([sites[0]], y=lambda values: np.zeros_like(values["y"]))[0]
    results = estimate(fit(*with_sites("poisson", sites, robust=robust)))
    # The site without events adds degrees of freedom but nothing to Pearson's χ², so the estimate looks normal.
    assert results.dispersion < 1.2
    assert results.notes[0].startswith("Warning: The dispersion may be understated") == warns


def test_aic_counts_a_site_without_rows_and_says_so():
    sites = simulate_sites("poisson")
    # A row with a missing input is left out, so site 2 has no usable row.
    sites[2] = with_columns([sites[2]], weight=lambda values: np.full_like(values["weight"], np.nan))[0]
    results = estimate(fit(*with_sites("poisson", sites)))
    reference = fit_statsmodels("poisson", pool(sites[:2]), f"{TERMS} + C(site)")
    assert results.aic == pytest.approx(reference.aic + 2)  # AIC adds 2 for the parameter of the empty site
    assert any("count every term as a parameter" in note for note in results.notes)


def test_log_term_leaves_out_non_positive_rows():
    sites = with_columns(
        simulate_sites("binomial"), creatinine=lambda values: np.where(values["age"] > 75, 0.0, values["creatinine"])
    )
    table = table_without_ranges(
        "binomial", inputs=["log(creatinine)", "creatinine", "sex"], interactions=[["log(creatinine)", "sex"]]
    )
    positive = pool(sites).query("creatinine > 0")
    frame = positive.assign(logged=np.log(positive["creatinine"]))
    model = fit(table, sites)
    renamed = [
        coefficient.model_dump() | {"term": coefficient.term.replace("log(creatinine)", "logged")}
        for coefficient in estimate(model).coefficients
    ]
    assert_equals_reference(renamed, fit_statsmodels("binomial", frame, "creatinine + logged * C(sex)"))
    risks = model.outputs(sites[0].values)[:, 1]
    has_zero_creatinine = sites[0].values["age"] > 75
    np.testing.assert_array_equal(np.isnan(risks), has_zero_creatinine)
