"""Without noise, ten fitting rounds give what statsmodels gives on the pooled rows, or a named problem."""

import re
from dataclasses import replace

import numpy as np
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf

from benchmarks.tables.regression import fit_sites, simulated_table
from fedbucket.learners.regression.design import Design
from fedbucket.learners.regression.estimates import estimate
from fedbucket.learners.sums.wide_sums import narrow, widen
from fedbucket.protocol.errors import TaskError
from tests.support.learners.regression import TERMS, assert_equals_reference, pool, simulate_sites

FAMILIES = {"gaussian": sm.families.Gaussian, "binomial": sm.families.Binomial, "poisson": sm.families.Poisson}


def unbounded(kind, **more):
    table = simulated_table(kind, public_scales=False, **more)
    target = table.columns["y"]
    if target.kind == "numeric":
        target = target.model_copy(update={"range": None})
    return table.model_copy(update={"columns": {**table.columns, "y": target}})


def fit(table, sites, rounds=10):
    return fit_sites(table, sites, 0.0, np.random.default_rng(0), rounds)


def coefficients(table, sites):
    return [each.model_dump() for each in estimate(fit(table, sites)).coefficients]


def glm(family, frame, terms=TERMS, **options):
    exposure = frame["years"] if family == "poisson" else None
    return smf.glm(f"y ~ {terms}", frame, family=FAMILIES[family](), exposure=exposure).fit(tol=1e-13, **options)


def changed(sites, **columns):
    return [replace(rows, values={**rows.values, **{n: f(rows.values) for n, f in columns.items()}}) for rows in sites]


@pytest.mark.parametrize("family", FAMILIES)
def test_a_glm_with_interactions_equals_statsmodels(family):
    sites = simulate_sites(family)
    table = unbounded(family, interactions=[["age", "stage"], ["age", "weight"]])
    reference = glm(family, pool(sites), f"{TERMS} + age:C(stage) + age:weight")
    assert_equals_reference(coefficients(table, sites), reference)


@pytest.mark.parametrize("family", FAMILIES)
def test_standard_errors_are_clustered_by_person(family):
    sites = [replace(rows, persons=np.arange(len(rows)) // 5) for rows in simulate_sites(family)]
    frame = pool(sites)
    reference = glm(family, frame, cov_type="cluster", cov_kwds={"groups": np.arange(len(frame)) // 5})
    table = unbounded(family).model_copy(update={"person": "patient"})
    assert_equals_reference(coefficients(table, sites), reference)


def test_rows_that_lack_an_input_are_left_out_and_counted():
    sites = changed(simulate_sites("binomial"), weight=lambda own: np.where(own["age"] > 75, np.nan, own["weight"]))
    frame = pool(sites)
    results = estimate(fit(unbounded("binomial"), sites))
    assert_equals_reference(results.model_dump()["coefficients"], glm("binomial", frame))
    assert f"left out ({frame['weight'].isna().sum()} rows)" in " ".join(results.notes)


@pytest.mark.parametrize("ties", ["efron", "breslow"])
def test_cox_regression_with_ties_equals_statsmodels_stratified_by_site(ties):
    sites = changed(simulate_sites("survival"), years=lambda own: np.ceil(own["years"] * 2) / 2)
    frame = pool(sites)
    reference = smf.phreg(f"years ~ {TERMS}", frame, status=frame["y"], strata=frame["site"], ties=ties).fit()
    assert_equals_reference(coefficients(unbounded("survival", ties=ties), sites), reference)


def test_curves_equal_kaplan_meier_and_greenwood_where_times_lie_on_the_grid():
    sites = changed(simulate_sites("survival"), years=lambda own: np.ceil(own["years"]))
    frame = pool(sites)
    points = estimate(fit(unbounded("survival"), sites)).curves
    assert len(points) == 15
    for point in points:
        rows = frame[frame["stage"] == point.group]
        reference = sm.SurvfuncRight(rows["years"], rows["y"])
        at = list(reference.surv_times).index(point.time)
        survival = reference.surv_prob[at]
        error = reference.surv_prob_se[at]
        assert (point.survival, point.low) == pytest.approx((survival, survival * np.exp(-1.959964 * error / survival)))


@pytest.mark.parametrize(
    ("change", "rounds", "expected"),
    [
        ({"weight": lambda own: 2 * own["age"] + 1}, 10, "Collinear terms.*: age, weight\\."),
        ({"weight": lambda own: 0 * own["age"] + 70}, 10, "Collinear terms.*: weight\\."),
        ({"y": lambda own: (own["age"] > 60).astype(np.int32)}, 10, "Separation.*age"),
        ({"y": lambda own: np.where(own["stage"] == 2, 0, own["y"])}, 10, "Separation.* stage: 3 grow"),
        ({"y": lambda own: 0 * own["y"]}, 10, "no events"),
        ({}, 2, "not converged after 2"),
    ],
)
def test_a_failed_fit_is_named_and_has_no_coefficients(change, rounds, expected):
    results = estimate(fit(unbounded("binomial"), changed(simulate_sites("binomial"), **change), rounds))
    assert not results.coefficients
    assert re.search(expected, results.problem), results.problem


def test_a_ridge_penalty_gives_estimates_despite_separation():
    sites = changed(simulate_sites("binomial"), y=lambda own: np.where(own["stage"] == 2, 0, own["y"]))
    found = {each["term"]: each["estimate"] for each in coefficients(unbounded("binomial", ridge=1.0), sites)}
    assert -5 < found["stage: 3"] < -1


def test_wide_sums_keep_every_digit_of_large_and_small_values():
    values = np.array([1e30 / 3, -1e9 / 7, 1e-12 / 3, 0.0])
    np.testing.assert_allclose(narrow(widen(values) + widen(2 * values)), 3 * values, rtol=1e-15)


@pytest.mark.parametrize("value", [1e37, -np.inf, np.nan])
def test_a_sum_that_could_wrap_is_refused(value):
    with pytest.raises(TaskError, match="could wrap around"):
        widen(np.array([1.0, value]))


@pytest.mark.parametrize("family", FAMILIES)
def test_robust_errors_and_fit_statistics_equal_statsmodels(family):
    sites = simulate_sites(family)
    results = estimate(fit(unbounded(family, robust=True), sites))
    reference = glm(family, pool(sites), cov_type="HC0")
    assert_equals_reference([each.model_dump() for each in results.coefficients], reference)
    expected = [reference.llf, reference.deviance, reference.aic, reference.pearson_chi2 / reference.df_resid]
    assert [results.log_likelihood, results.deviance, results.aic, results.dispersion] == pytest.approx(expected, 1e-6)


def test_robust_errors_of_a_cox_model_are_those_of_clusters_of_one_row():
    sites = simulate_sites("survival")
    robust = estimate(fit(unbounded("survival", robust=True), sites))
    persons = [replace(rows, persons=np.arange(len(rows))) for rows in sites]
    clustered = coefficients(unbounded("survival").model_copy(update={"person": "id"}), persons)
    assert [each.standard_error for each in robust.coefficients] == pytest.approx(
        [each["standard_error"] for each in clustered]
    )
    frame = pool(sites)
    reference = smf.phreg(f"years ~ {TERMS}", frame, status="y", strata="site", ties="efron").fit()
    assert robust.aic == pytest.approx(2 * (len(reference.params) - reference.llf))


@pytest.mark.parametrize(("shape", "robust", "warns"), [(0.3, False, True), (0.3, True, False), (1e6, False, False)])
def test_overdispersed_counts_get_a_warning_unless_the_errors_are_robust(shape, robust, warns):
    random = np.random.default_rng(0)
    sites = changed(
        simulate_sites("poisson"),
        y=lambda v: random.poisson(v["years"] * random.gamma(shape, 3 / shape, len(v["y"]))) * 1.0,
    )
    notes = estimate(fit(unbounded("poisson", robust=robust), sites)).notes
    assert notes[0].startswith("Warning: The counts are overdispersed") == warns


def with_sites(family, sites):
    table = unbounded(family, site_effects=[str(index) for index in range(len(sites))])
    return table, [Design(table).at_site(rows, str(index)) for index, rows in enumerate(sites)]


@pytest.mark.parametrize("family", FAMILIES)
def test_site_effects_equal_a_category_of_sites(family):
    sites = simulate_sites(family)
    table, placed = with_sites(family, sites)
    reference = glm(family, pool(sites), f"{TERMS} + C(site)")
    assert_equals_reference(coefficients(table, placed), reference)
    predicted = replace(fit(table, placed), site="1").outputs(sites[1].values)[:, -1]
    np.testing.assert_allclose(predicted, reference.fittedvalues[300:500], rtol=1e-6)


@pytest.mark.parametrize("barren", [0, 2])
def test_a_site_without_events_has_no_effect_of_its_own_and_changes_no_other_coefficient(barren):
    sites = simulate_sites("binomial")
    sites[barren] = changed([sites[barren]], y=lambda values: 0 * values["y"])[0]
    results = estimate(fit(*with_sites("binomial", sites)))
    frame = pool(sites)
    reference = glm("binomial", frame[frame["site"] != barren], f"{TERMS} + C(site)")
    found = {each.term: each for each in results.coefficients}
    assert "site: 2" not in found
    assert (found["age"].estimate, found["age"].standard_error) == pytest.approx(
        (reference.params["age"], reference.bse["age"])
    )
    assert any(note.startswith("No estimate exists for") for note in results.notes)


def test_a_logarithm_is_a_term_and_rows_without_one_are_left_out():
    sites = changed(simulate_sites("binomial"), creatinine=lambda v: np.where(v["age"] > 75, 0.0, v["creatinine"]))
    table = unbounded(
        "binomial", inputs=["log(creatinine)", "creatinine", "sex"], interactions=[["log(creatinine)", "sex"]]
    )
    frame = pool(sites).query("creatinine > 0").assign(logged=lambda rows: np.log(rows["creatinine"]))
    model = fit(table, sites)
    found = [
        each.model_dump() | {"term": each.term.replace("log(creatinine)", "logged")}
        for each in estimate(model).coefficients
    ]
    assert_equals_reference(found, glm("binomial", frame, "creatinine + logged * C(sex)"))
    assert (np.isnan(model.outputs(sites[0].values)[:, 1]) == (sites[0].values["age"] > 75)).all()
