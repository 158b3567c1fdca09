"""A private regression's intervals contain the estimate from the pooled rows, or are withheld with a reason.

An interval that is not withheld is *given*. Most tests use `make_misspecified`, whose model has three coefficients:
the intercept, a skewed `marker`, and `treated`. So `coefficients[1]` is that of `marker`.
"""

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.tables.regression import simulate_rows, simulated_table, true_survival
from benchmarks.tables.regression_coverage import fit_pooled, measure_coverage, summarise
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.methods import choose_method
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.planning.forecast import PlannedFit
from fedbucket.table_models.regression.private_fit.clipped import event_count_noise_sd
from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.table_models.regression.status import FitStatus, Withheld
from fedbucket.table_models.regression.table_model import load_regression
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.tables.rows.columns import Split, person_weights
from tests.support.learners.private_regression import NOISE, fit, make_misspecified
from tests.support.learners.regression import simulate_sites


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("kind", ["binomial", "gaussian", "poisson", "survival"])
def test_intervals_cover_under_misspecification(kind):
    table, rows = make_misspecified(kind)
    coverage = measure_coverage(table, [rows], NOISE, studies=30)
    summary = summarise([coverage])
    assert summary["given"] >= 0.9
    assert summary["coverage"] >= 0.92
    assert min(coverage.by_term().values()) >= 0.85
    assert summary["width"] <= 3  # the median width, relative to the pooled fit's interval
    assert summary.get("bands", 1) >= 0.9  # the coverage of the survival curves' confidence bands, if there are any


@pytest.mark.slow
@pytest.mark.lengthy
def test_outliers_of_a_heavy_tail_are_not_clipped_away(monkeypatch):
    table, rows = make_misspecified("gaussian", 8000, spread=1.2)
    assert measure_coverage(table, [rows], NOISE, studies=20).by_term()["marker"] >= 0.85
    # Control: the coverage is lost if the scores may not be scaled down ("squeezed") along the heavy-tailed term.
    monkeypatch.setattr("fedbucket.table_models.regression.private_fit.clipped_newton._LARGEST_SQUEEZE", 1.0)
    assert measure_coverage(table, [rows], NOISE, studies=10).by_term()["marker"] <= 0.75


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", ["binomial", "gaussian", "poisson", "survival"])
def test_low_noise_fit_matches_the_pooled_fit(kind):
    ridge = 30.0 if kind == "binomial" else 0.0
    table = simulated_table(kind, public_scales=False, interactions=[["age", "sex"]], ridge=ridge)
    rows = simulate_rows(kind, 3000, np.random.default_rng(0))[0]
    private_fit = estimate(fit(table, rows, noise_sd=0.01))
    pooled_fit = fit_pooled(table, [rows])
    for private, pooled in zip(private_fit.coefficients, pooled_fit.coefficients, strict=True):
        assert private.estimate == pytest.approx(pooled.estimate, abs=0.7 * pooled.standard_error), pooled.term
        assert private.standard_error == pytest.approx(pooled.standard_error, rel=0.15), pooled.term


def test_persons_count_by_their_rows_and_errors_are_clustered():
    table, rows = make_misspecified("gaussian", 1500, spread=0.3)
    sizes = np.where(rows.values["y"] > 0, 6, 1)  # weighting persons equally would give other estimates
    persons = np.repeat(np.arange(len(rows)), sizes)
    rows = replace(rows.take(persons), persons=persons, weights=person_weights(persons))
    table = table.model_copy(update={"person": "id"})
    private_fit = estimate(fit(table, rows, noise_sd=0.01))
    pooled_fit = fit_pooled(table, [rows])
    for private, pooled in zip(private_fit.coefficients, pooled_fit.coefficients, strict=True):
        assert private.estimate == pytest.approx(pooled.estimate, abs=0.3 * pooled.standard_error)
        assert private.standard_error == pytest.approx(pooled.standard_error, rel=0.1)


def test_only_the_rare_level_loses_its_interval():
    table, rows = make_misspecified("binomial", spread=0.3)
    rows = replace(rows, values={**rows.values, "treated": (np.arange(len(rows)) < 8).astype(int)})
    results = estimate(fit(table, rows))
    _, marker, treated = results.coefficients
    assert results.withheld is None
    assert marker.withheld is None
    assert marker.low < marker.high
    assert "noise" in treated.withheld
    assert {treated.standard_error, treated.low, treated.ratio_high, treated.p_value} == {None}


@pytest.mark.slow
@pytest.mark.lengthy
def test_reference_level_with_three_events_gets_no_interval():
    table, rows = make_misspecified("binomial", 20_000, spread=0.3)
    order = np.arange(len(rows))
    treated = order >= 700
    # Three of the 700 untreated patients die, and one in 20 of the treated ones.
    died = np.where(treated, order % 20 == 0, order < 3)
    rows = replace(rows, values={**rows.values, "treated": treated.astype(int), "y": died.astype(int)})
    coverage = measure_coverage(table, [rows], NOISE, studies=25)
    _, marker_intervals, treated_intervals = coverage.is_given.sum(axis=0)
    assert marker_intervals == 25
    assert treated_intervals == 0


def as_calendar_years(values):
    return 2015 + np.round(3 * np.log(values))


def as_mostly_zero_amounts(values):
    return np.where(values > 1.5, 5e3 * values, 0.0)


@pytest.mark.lengthy
@pytest.mark.parametrize("marker", [as_calendar_years, as_mostly_zero_amounts], ids=["years", "sparse"])
def test_calendar_years_and_sparse_columns_get_intervals(marker):
    table, rows = make_misspecified("binomial", 8000, spread=0.4)
    rows = replace(rows, values={**rows.values, "marker": marker(rows.values["marker"])})
    private = estimate(fit(table, rows)).coefficients[1]
    pooled = fit_pooled(table, [rows]).coefficients[1]
    assert private.low < pooled.estimate < private.high
    assert private.standard_error < 4 * pooled.standard_error


@pytest.mark.parametrize(("count", "is_expected"), [(300, False), (5000, True)])
def test_the_forecast_tells_whether_intervals_are_given(count, is_expected):
    table = simulated_table("binomial")
    rows = simulate_sites("binomial", [count])[0]
    results = estimate(fit(table, rows))
    assert PlannedFit(ClippedSums(Design(table)), count, NOISE).expects_intervals == is_expected
    assert {coefficient.low is not None for coefficient in results.coefficients} == {is_expected}
    if not is_expected:
        assert "the noise is too large" in results.withheld


@pytest.mark.lengthy
@pytest.mark.parametrize("count", [2500, 20_000])
def test_the_forecast_width_is_that_of_the_intervals(count):
    table, rows = make_misspecified("binomial", count, spread=0.3)
    forecast = PlannedFit(ClippedSums(Design(table)), count, NOISE, rows.values["y"].mean()).width
    assert summarise([measure_coverage(table, [rows], NOISE, studies=4)])["width"] == pytest.approx(forecast, rel=0.25)


def test_the_predicted_risk_matches_the_true_one():
    rows, linear_predictor = simulate_rows("survival", 5000, np.random.default_rng(0))
    predicted = fit(simulated_table("survival"), rows).at_horizon(3.0).outputs(rows.values).mean()
    assert predicted == pytest.approx((1 - true_survival(linear_predictor, 3.0)).mean(), rel=0.1)


@pytest.mark.lengthy
@pytest.mark.parametrize(("void", "is_given"), [((3,), True), ((18, 28), True), (range(23, 29), False)])
def test_intervals_are_withheld_only_after_many_void_rounds(void, is_given):
    """`void` lists the rounds that end without a total.

    Rounds 0 to 2 learn the ranges, round 3 counts the totals, and rounds 4 to 28 fit the model.
    """
    table, rows = make_misspecified("binomial", spread=0.3)
    learner = choose_method(StudyParameters(table, rounds=25, rows=len(rows), noise_sd=NOISE))
    random = np.random.default_rng(0)
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        sd = learner.study.noise_at(planned.share)
        total = Total(random.normal(learner.row_sum(round_, state, Split(rows, rows)), sd), sd)
        state = learner.advance(round_, state, None if round_ in void else total)
    results = estimate(RegressionModel(table, state))
    pooled = fit_pooled(table, [rows]).coefficients[1]
    if is_given:
        assert results.coefficients[1].low < pooled.estimate < results.coefficients[1].high
    else:
        assert "was not completed" in results.withheld


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", ["binomial", "poisson", "survival"])
@pytest.mark.parametrize(
    ("rows_per_person", "first_rows", "has_missing_inputs"),
    [(1, 3000, True), (1, 4000, True), (2, 4000, True), (2, 3000, False), (2, 4000, False)],
)
def test_a_table_that_grows_after_the_totals_gets_a_warning(kind, rows_per_person, first_rows, has_missing_inputs):
    """The rounds for ranges and totals see only `first_rows` of the 4,000 rows. Later rounds see all of them."""
    table, rows = make_misspecified(kind, 4000)
    table = table.model_copy(update={"method": 2})  # method 2 counts the rows that are used and left out
    random = np.random.default_rng(0)
    if has_missing_inputs:
        rows.values["marker"][::3] = np.nan
    if rows_per_person > 1:
        table = table.model_copy(update={"person": "id"})
        persons = np.arange(len(rows)) // rows_per_person
        rows = replace(rows, persons=persons, weights=person_weights(persons))
    study = StudyParameters(table, rounds=10, rows=4000, noise_sd=NOISE)
    learner = learner_for(study)
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        if planned.kind in ("ranges", "totals"):
            current = rows.take(slice(first_rows))
        else:
            current = rows
        exact = learner.row_sum(round_, state, Split(current, rows.take(slice(0))))
        sd = study.noise_at(planned.share)
        noise = sd * random.standard_normal(len(exact))
        state = learner.advance(round_, state, Total(exact + noise, sd))
    notes = estimate(RegressionModel(table, state)).notes
    has_grown = first_rows < len(rows)
    warns_of_rows = any("number of rows changed" in note for note in notes)
    warns_of_outcome = any("outcome was counted in" in note for note in notes)
    if table.person:
        assert not warns_of_rows
        # The warning compares the persons counted for the outcome with those fitted, so missing inputs trigger it too.
        person_counts_differ = has_grown or has_missing_inputs
        assert warns_of_outcome == person_counts_differ
    else:
        assert warns_of_rows == has_grown
        assert not warns_of_outcome


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", ["binomial", "poisson", "survival"])
def test_stated_noise_of_the_event_count_matches_its_spread(kind):
    table = simulated_table(kind)
    random = np.random.default_rng(0)
    rows = simulate_rows(kind, 500, random)[0]
    study = StudyParameters(table, rounds=25, rows=500, noise_sd=NOISE)
    learner = learner_for(study)
    state = learner.initial_state()
    sd = study.noise_at(learner.plan[0].share)
    exact = learner.row_sum(0, state, Split(rows, rows.take(slice(0))))
    cases = []
    for _ in range(400):
        noise = sd * random.standard_normal(len(exact))
        advanced = learner.advance(0, state, Total(exact + noise, sd))
        # Element 1 of the counts is the number of events, or the total of a count outcome.
        cases.append(advanced["model.counts"][1])
    assert np.std(cases) == pytest.approx(event_count_noise_sd(study), rel=0.1)


@pytest.mark.parametrize(
    ("codes", "cause"),
    [
        ([Withheld.OUTLIERS] * 3, "very far from the rest"),
        ([Withheld.DEPENDS_ON_WITHHELD, Withheld.LONG_TAIL, Withheld.LONG_TAIL], "long tail"),
        ([Withheld.TOO_WIDE, Withheld.TOO_WIDE, Withheld.LONG_TAIL], "the noise is too large"),
    ],
)
def test_a_converged_fit_without_intervals_names_the_cause(codes, cause):
    model = fit(*make_misspecified("poisson"))
    state = {**model.state, "model.withheld": np.array(codes, float)}
    assert cause in estimate(replace(model, state=state)).withheld


@pytest.mark.parametrize(
    ("changes", "codes"),
    [
        ({}, []),
        ({"model.withheld": [Withheld.GIVEN, Withheld.NO_INFORMATION, Withheld.GIVEN]}, ["excess-noise"]),
        ({"model.status": [FitStatus.UNSETTLED]}, ["not-converged"]),
    ],
    ids=["all intervals given", "a shrunk slope", "not settled"],
)
def test_a_loaded_model_warns_of_unreliable_coefficients(changes, codes):
    table, rows = make_misspecified("binomial")
    state = dict(fit(table, rows, noise_sd=0.01).state)
    state |= {name: np.array(values, float) for name, values in changes.items()}
    model = load_regression(TableModelFile(table, state, privacy=""), "the model")
    assert [notice.code for notice in model.notices] == codes
