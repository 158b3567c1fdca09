"""The additive model of amounts: non-negative targets, such as costs, that are predicted with the log link.

The main metric is the ratio of the predicted total to the observed total. Before the fit, the "magnitudes" round
estimates the size of the amounts. After the fit, the "level" rounds scale the predictions to the observed total.

A private sum limits each amount to a *cap*. `classes=0` means that the target is numeric.
"""

from dataclasses import replace

import numpy as np
import onnxruntime
import pandas as pd
import pytest

from fedbucket.comparisons.baselines.additive import fit_sites_without_noise
from fedbucket.learners.results.scores import RATIO
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.settings.tables.table_conflicts import find_conflicts
from fedbucket.reports.content.reader import read_findings
from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states, hostile_state
from fedbucket.table_models.additive.kind import AdditiveKind
from fedbucket.table_models.evaluation.total_sums import SHARE_ABOVE_CAP
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.table_models.use.onnx_export import to_onnx
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, columns_of, table_of, table_settings, write_csv

INPUTS = {"risk": NUMERIC, "size": NUMERIC, "years": NUMERIC}
LOG_LINK = {"method": 2, "link": "log", "site_effects": True}
TABLE = table_of(INPUTS, classes=0, **LOG_LINK)
EXPOSURE_TABLE = table_of(INPUTS, classes=0, **LOG_LINK, exposure_column="years", include={"years": {"above": 0}})


def draw(count, seed=0, unit=100.0, positive=0.3, spread=0.7):
    """Return rows whose amounts are log-normal with probability `positive`, and otherwise zero."""
    generator = np.random.default_rng(seed)
    risk, size = generator.uniform(-1, 1, (2, count))
    years = generator.uniform(0.2, 3, count)
    amounts = unit * years * np.exp(risk + generator.normal(0, spread, count))
    is_positive = generator.random(count) < positive
    return columns_of(risk=risk, size=size, years=years, y=np.where(is_positive, amounts, 0.0))


def fit(sites, table=TABLE, noise_sd=1.2, absent=None, held_out=None):
    """Fit and return the model. `absent` maps a kind of round to the sites that miss those rounds.

    The model is evaluated on the rows `held_out`, or by default on each site's training rows.
    """
    size = sum(rows.weights.sum() for rows in sites.values())
    learner = learner_for(StudyParameters(table, rounds=10, rows=round(size), noise_sd=noise_sd, sites=tuple(sites)))
    state = learner.initial_state()
    generator = np.random.default_rng(0)
    for round_, planned in enumerate(learner.plan):
        missing = tuple((absent or {}).get(planned.kind, ()))
        deviation = learner.study.noise_at(planned.share)
        values = generator.normal(0, deviation, planned.size)
        for site in sorted(sites.keys() - missing):
            values += learner.for_site(site).row_sum(round_, state, Split(sites[site], held_out or sites[site]))
        coverage = 1 - len(missing) / len(sites)
        total = Total(values, deviation, coverage, absent=missing)
        state = learner.advance(round_, state, total if total.coverage else None)  # None is a void round
    return AdditiveKind.load(TableModelFile(table, state, "a test"), "the model")


def measure_ratio(model, rows):
    return model.predictor.outputs(rows.values).sum() / rows.values["y"].sum()


def with_values(rows, **changed):
    return replace(rows, values=rows.values | changed)


@pytest.mark.parametrize(("noise_sd", "unit", "tolerance"), [(1.2, 1e-4, 0.15), (1.2, 1e8, 0.15), (0.0, 100.0, 1e-6)])
def test_predictions_of_mostly_zero_amounts_add_up(noise_sd, unit, tolerance):
    rows = draw(5000, unit=unit, positive=0.15)
    assert measure_ratio(fit({"a": rows}, noise_sd=noise_sd), rows) == pytest.approx(1, abs=tolerance)


@pytest.mark.lengthy
@pytest.mark.parametrize("absent", [{}, {"level": ["a"]}, {"magnitudes": ["b"]}])
def test_site_effect_is_a_factor_despite_missed_rounds(absent):
    sites = {"a": draw(2000, positive=1), "b": draw(2000, seed=1, unit=800, positive=1)}
    model = fit(sites, absent=absent)
    for site, rows in sites.items():
        assert measure_ratio(model.at_site(site), rows) == pytest.approx(1, abs=0.15)


def test_a_person_with_two_equal_rows_counts_as_one_row():
    rows = draw(2000)
    doubled = replace(rows.take(np.repeat(np.arange(2000), 2)), weights=np.full(4000, 0.5))
    expected = fit({"a": rows}).evaluation.metrics[RATIO].ends
    assert fit({"a": doubled}).evaluation.metrics[RATIO].ends == pytest.approx(expected)


@pytest.mark.parametrize("is_personalized", [False, pytest.param(True, marks=pytest.mark.lengthy)])
def test_predictions_and_onnx_are_proportional_to_the_exposure(is_personalized):
    rows = draw(2000, positive=0.8)
    model = fit({"a": rows}, EXPOSURE_TABLE)
    if is_personalized:
        model = model.personalize(pd.DataFrame(rows.values))
    cases = {"risk": np.zeros(5), "size": np.zeros(5), "years": np.array([1, 20, 0, -1, np.nan])}
    predicted = model.predictor.outputs(cases)[:, 0]
    # The true mean for one year: 80 % of the amounts are log-normal, with median 100 and sigma 0.7.
    true_mean = 80 * np.exp(0.7**2 / 2)
    assert predicted[0] == pytest.approx(true_mean, rel=0.25)
    np.testing.assert_allclose(predicted / predicted[0], [1, 20, 0, np.nan, np.nan])
    np.testing.assert_allclose(onnxruntime.InferenceSession(to_onnx(model)).run(None, cases)[0], predicted)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("positive", [0.0, 0.3])
def test_personalised_amounts_are_positive_and_add_up(positive):
    site_rows = draw(500, seed=1, unit=10, positive=positive, spread=1.5)
    model = fit({"a": draw(2000)}).personalize(pd.DataFrame(site_rows.values))
    predicted = model.predictor.outputs(site_rows.values)
    assert predicted.min() > 0
    assert predicted.mean() == pytest.approx(site_rows.values["y"].mean(), abs=0.3)


def test_never_negative_clips_the_identity_link():
    rows = draw(2000, positive=1, spread=0.1)
    cases = {name: rows.values[name] for name in INPUTS}
    assert fit({"a": rows}, table_of(INPUTS, classes=0, method=2)).predictor.outputs(cases).min() < 0
    model = fit({"a": rows}, table_of(INPUTS, classes=0, method=2, never_negative=True))
    assert model.predictor.outputs(cases).min() == 0
    assert onnxruntime.InferenceSession(to_onnx(model)).run(None, cases)[0].min() == 0


def test_no_sum_distinguishes_a_negative_amount_from_zero():
    rows = draw(300)
    refunds = with_values(rows, y=np.where(rows.values["y"] == 0, -50.0, rows.values["y"]))
    learner = learner_for(StudyParameters(TABLE, rounds=2, rows=300, noise_sd=1.0, pair_rounds=3))
    for round_, state in enumerate(honest_states(learner, rows)):
        expected = learner.row_sum(round_, state, Split(rows, rows))
        np.testing.assert_array_equal(learner.row_sum(round_, state, Split(refunds, refunds)), expected)


def test_negative_amounts_get_a_local_note_and_no_refusal(tmp_path):
    ranged = TABLE.columns["y"].model_copy(update={"range": (0.0, 1e4)})
    table = TABLE.model_copy(update={"columns": TABLE.columns | {"y": ranged}})
    fitness = assess(write_csv(tmp_path / "a.csv", table, draw(50, unit=-100, positive=1)), table)
    assert fitness.problems == []
    assert "50\xa0negative values" in " ".join(fitness.notes)


@pytest.mark.parametrize("probes", [8, pytest.param(100, marks=pytest.mark.lengthy)])
def test_row_bound_holds_with_sites_pairs_and_exposure(probes):
    learner = learner_for(
        StudyParameters(EXPOSURE_TABLE, rounds=2, rows=300, noise_sd=1.0, sites=("a", "b"), pair_rounds=3)
    ).for_site("b")
    generator = np.random.default_rng(0)
    for round_, honest in enumerate(honest_states(learner, draw(300))):
        for _ in range(probes):
            row = generate_rows(EXPOSURE_TABLE, 1, generator, extreme=0.3)
            assert np.linalg.norm(learner.row_sum(round_, hostile_state(honest, generator), Split(row, row))) <= 1


@pytest.mark.parametrize("amount", [0.0, 1e30])
def test_a_row_beyond_every_cap_stays_within_the_bound(amount):
    learner = learner_for(StudyParameters(TABLE, rounds=2, rows=300, noise_sd=1.0))
    row = with_values(draw(1), y=np.array([amount]))
    # The model has a log link, so it now predicts e⁴⁰, which is above every cap.
    inflated = {"model.intercept": np.array([40.0]), "model.ceiling": np.array([40.0])}
    for round_, state in enumerate(honest_states(learner, draw(300))):
        if learner.plan[round_].kind in ("level", "evaluation"):
            # A norm near 1 shows that the row is capped, and not dropped.
            assert 0.7 < np.linalg.norm(learner.row_sum(round_, state | inflated, Split(row, row))) <= 1


def test_a_light_tail_gets_a_two_sided_interval_and_no_warning():
    rows = draw(5000, positive=1, spread=0.3)
    model = fit({"a": rows})
    low, high = model.evaluation.metrics[RATIO].ends
    assert 0.9 < low < measure_ratio(model, rows) < high < 1.1
    assert model.warnings == ()


def test_extreme_tail_makes_the_ratio_an_upper_bound():
    rows = draw(4000, spread=3.0)
    model = fit({"a": rows})
    low, high = model.evaluation.metrics[RATIO].ends
    assert low == 0  # the amounts above the cap could make the observed total arbitrarily large
    assert low < measure_ratio(model, rows) < high
    share = np.mean(rows.values["y"] > model.evaluation.capping.cap)
    assert model.evaluation.metrics[SHARE_ABOVE_CAP].value == pytest.approx(share, abs=0.004)
    (warning,) = [text for text in model.warnings if "on average" in text]
    assert "too low" in warning
    assert f"at most {high:.2f}" in warning


@pytest.mark.parametrize("is_earlier_summary", [False, True])
def test_a_result_states_the_upper_bound_once(is_earlier_summary):
    model = fit({"a": draw(4000, spread=3.0)})
    summary = model.results
    if is_earlier_summary:
        summary = {**summary, "notices": [], "model_warnings": ["The predictions may be too low on average."]}
    table = TABLE.model_dump(exclude_unset=True)
    notices = read_findings(table_settings(rounds=16, quorum=3, table=table), summary).notices
    about_total = [notice for notice in notices if "on average" in str(notice) or "over observed" in str(notice)]
    assert sum("at most" in str(notice) for notice in about_total) == 1
    assert len(about_total) == (2 if is_earlier_summary else 1)


@pytest.mark.parametrize(
    ("positive", "options", "warning"),
    [
        (0.01, {"noise_sd": 5.0}, "Too few positive amounts"),
        (0.5, {"absent": {"level": ["a"]}}, "cannot predict"),
        (1.0, {"held_out": draw(1000, unit=200, positive=1)}, "too low on average on held-out rows"),
    ],
)
def test_a_model_with_a_wrong_total_warns(positive, options, warning):
    assert warning in " ".join(fit({"a": draw(3000, positive=positive)}, **options).warnings)


def test_unconfirmed_total_gets_a_warning():
    rows = draw(4000)
    # Eight large amounts make up most of the total.
    amounts = np.zeros(4000)
    amounts[:300] = 1
    amounts[:8] = 2.0 ** np.arange(3, 11)
    rows = with_values(rows, y=amounts)
    model = fit({"a": rows}, noise_sd=2.0, held_out=rows.take(np.arange(4000) % 4 == 0))
    assert measure_ratio(model, rows) < 0.5
    assert "could not confirm" in " ".join(model.warnings)


def test_pooled_baseline_has_site_effects():
    effects = fit_sites_without_noise(TABLE, {"a": draw(500), "b": draw(500, unit=800)}).site_effects
    assert np.exp(effects["b"] - effects["a"]) == pytest.approx(8, rel=0.1)


@pytest.mark.parametrize(
    ("classes", "settings", "path"),
    [
        (2, LOG_LINK, "table.link"),
        (0, LOG_LINK | {"model": "trees"}, "table.link"),
        (0, {"exposure_column": "years"}, "table.exposure_column"),
        (0, LOG_LINK | {"exposure_column": "y"}, "table.exposure_column"),
        # The exposure must be above 0.
        (0, LOG_LINK | {"exposure_column": "years", "include": {"years": {"at_least": 0}}}, "table.include.years"),
    ],
)
def test_conflicting_settings_are_named(classes, settings, path):
    (conflict,) = find_conflicts(table_of(INPUTS, classes, **settings))
    assert conflict.startswith(path)
