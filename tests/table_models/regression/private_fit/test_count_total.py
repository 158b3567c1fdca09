"""A private regression predicts about the observed total, or refuses to predict."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from fedbucket.learners.kinds import kind_of
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.planning.specification import change_section
from fedbucket.table_models.regression.status import Withheld
from fedbucket.table_models.regression.table_model import load_regression
from fedbucket.table_models.sums.learner import Total
from fedbucket.tables.rows.columns import Split, read_split
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import run_draft

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]


def simulate(rows=3000):
    generator = np.random.default_rng(0)
    size = generator.normal(100, 20, rows).round()
    years = generator.uniform(0.5, 1.5, rows).round(2)
    fees = (generator.random(rows) < 0.02) * generator.uniform(20, 40, rows).round()
    columns = {
        "size": size,
        "years": years,
        "ward": np.where(np.arange(rows) % 139 == 0, "rare", "usual"),
        "fees": fees,
        "extras": (generator.random(rows) < 0.035) * generator.lognormal(6.3, 0.9, rows).round(),
        "visits": generator.poisson(years * np.exp((size - 100) / 40)),
        "trips": generator.poisson(np.where(fees > 0, 14, 0.6)),  # the few rows with fees have a third of the total
    }
    columns["died"] = (generator.logistic(size=rows) < (size - 100) / 20 - 3).astype(int)
    columns["survived"] = 1 - columns["died"]
    columns["large"] = (size + generator.normal(0, 0.5, rows) > 120).astype(int)  # nearly separated by its input
    return pd.DataFrame(columns).assign(site=[f"site{index % 3}" for index in range(rows)])


ROWS = simulate()


def draft(folder, target, bound, inputs=("size", "ward"), version=None, rows=ROWS, person=None, **fields):
    sites = [part.drop(columns="site") for _, part in rows.groupby("site")]
    request = RegressionRequest(family="poisson", bounds=(0, bound), inputs=list(inputs), **fields)
    settings = draft_study(folder, sites, request, target=target, person=person).settings
    if version is None:
        return settings
    return settings.model_copy(update={"table": change_section(settings.table, version=version)})


def load(settings, state):
    return load_regression(TableModelFile(settings.table, state, privacy=""), "a model")


def fit_models(folder, *arguments, **options):
    settings = draft(folder, *arguments, **options)
    for seed in range(6):
        yield load(settings, run_draft(settings, folder, seed))


def repeat_level_round(settings, folder, state):
    """Return the state after a level round without noise."""
    kind = kind_of(settings)
    last = len(kind.plan) - 1
    total = 0
    for site in settings.roster:
        training, held_out = read_split(folder / f"{site}.csv", kind.table, per_person=settings.protects_persons)
        total += kind.learner.row_sum(last, state, Split(kind.mark_rows(training, site), held_out))
    return kind.learner.advance(last, state, Total(total, 1e-9))


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("version", [None, 3])
def test_a_total_that_the_noise_hides_is_not_predicted(tmp_path, version):
    for model in fit_models(tmp_path, "extras", bound=20000, version=version):
        with pytest.raises(TaskError, match="cannot predict"):
            model.predict(ROWS)
        assert "cannot predict" in str(model.results["notices"])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("version", [None, 3])
def test_a_withheld_slope_alone_is_no_reason_to_refuse(tmp_path, version):
    for model in fit_models(tmp_path, "visits", bound=20, version=version):
        assert any(reason != Withheld.GIVEN for reason in model.predictor.withheld)
        assert model.predict(ROWS).sum() == pytest.approx(ROWS.visits.sum(), rel=0.2)


def test_clipped_rows_with_high_counts_stay_in_the_total(tmp_path):
    models = fit_models(tmp_path, "trips", bound=30, inputs=["size", "fees"])
    ratios = [model.predict(ROWS).sum() / ROWS.trips.sum() for model in models]
    assert ratios == pytest.approx([1] * 6, abs=0.13)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("options", [{}, {"exposure": "years"}, {"person": "patient"}], ids=str)
def test_the_level_round_corrects_the_published_intercept(tmp_path, options):
    rows = ROWS.assign(patient=np.arange(len(ROWS)) % 999) if "person" in options else ROWS
    settings = draft(tmp_path, "visits", bound=20, rows=rows, **options)
    state = dict(run_draft(settings, tmp_path))
    state["model.coefficients"] = state["model.coefficients"] - 0.5 * np.eye(len(state["model.coefficients"]))[0]
    assert load(settings, state).predict(rows).sum() < 0.7 * rows.visits.sum()
    corrected = load(settings, repeat_level_round(settings, tmp_path, state))
    assert corrected.predict(rows).sum() == pytest.approx(rows.visits.sum(), rel=0.02)


def test_the_intercepts_variance_includes_the_level_rounds_noise(tmp_path):
    settings = draft(tmp_path, "visits", bound=20)
    learner = kind_of(settings).learner
    state = run_draft(settings, tmp_path)
    after = learner.advance(len(learner.plan) - 1, state, Total(np.array([0.0, 50.0]), noise_sd=5.0))
    added = after["model.covariance"] - state["model.covariance"]
    assert added[0, 0] == pytest.approx(0.05**2)  # the prediction has half the weight, so the total is 100
    assert np.count_nonzero(added) == 1


def test_a_void_level_round_leaves_the_fits_own_check(tmp_path):
    settings = draft(tmp_path, "visits", bound=20)
    state = {**run_draft(settings, tmp_path), "level.result": np.zeros(2)}
    assert load(settings, state).predict(ROWS).sum() == pytest.approx(ROWS.visits.sum(), rel=0.2)
    state["model.coefficients"] = state["model.coefficients"] + np.eye(len(state["model.coefficients"]))[0]
    with pytest.raises(TaskError, match="cannot predict"):
        load(settings, state).predict(ROWS)


@pytest.mark.parametrize("version", [None, 3])
def test_an_extreme_input_gets_the_bound_unless_the_exposure_is_long(tmp_path, version):
    model = next(fit_models(tmp_path, "visits", bound=20, exposure="years", version=version))
    extreme, usual, long = model.predict({"size": [900, 100, 100], "ward": ["usual"] * 3, "years": [1, 1, 100]})
    assert extreme == 20
    assert long == pytest.approx(100 * usual)


def test_a_validation_scores_the_same_bounded_counts(tmp_path):
    predictor = replace(next(fit_models(tmp_path, "visits", bound=20)).predictor, site="site0")
    assert predictor.outputs({"size": np.array([900.0]), "ward": np.array([0])}).item() == 20


def draft_logistic(folder, target, rows=ROWS, **scope):
    sites = [part.drop(columns="site") for _, part in rows.groupby("site")]
    return draft_study(folder, sites, RegressionRequest(inputs=["size", "fees"]), target=target, **scope).settings


def measure_rarer_total(model, target):
    rarer = ROWS[target].value_counts().idxmin()
    return model.predict_proba(ROWS)[:, model.classes.index(str(rarer))].sum() / (ROWS[target] == rarer).sum()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("target", "tolerance"), [("died", 0.06), ("survived", 0.06), ("large", 0.15)])
def test_a_logistic_model_predicts_the_total_of_its_rarer_class(tmp_path, target, tolerance):
    settings = draft_logistic(tmp_path, target)
    ratios = [measure_rarer_total(load(settings, run_draft(settings, tmp_path, seed)), target) for seed in range(4)]
    assert ratios == pytest.approx([1] * 4, abs=tolerance)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("target", "shift"), [("died", -0.7), ("died", 0.5), ("survived", 0.7)])
def test_the_level_round_corrects_a_logistic_intercept(tmp_path, target, shift):
    settings = draft_logistic(tmp_path, target)
    state = dict(run_draft(settings, tmp_path))
    state["model.coefficients"] = state["model.coefficients"] + shift * np.eye(len(state["model.coefficients"]))[0]
    assert abs(measure_rarer_total(load(settings, state), target) - 1) > 0.3
    corrected = load(settings, repeat_level_round(settings, tmp_path, state))
    assert measure_rarer_total(corrected, target) == pytest.approx(1, abs=0.06)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("persons", "predicts"), [(60, False), (3000, True)])
def test_a_fit_that_clips_most_persons_does_not_predict(tmp_path, persons, predicts):
    rows = ROWS.assign(patient=np.arange(len(ROWS)) % persons)
    settings = draft_logistic(tmp_path, "died", rows, person="patient")
    for seed in range(4):
        assert ("cannot predict" not in str(load(settings, run_draft(settings, tmp_path, seed)).notices)) == predicts


@pytest.mark.parametrize(("bound", "predicts"), [(30, True), (30000, False)])
def test_a_linear_model_does_not_predict_a_mean_that_the_noise_hides(tmp_path, bound, predicts):
    sites = [part.drop(columns="site") for _, part in ROWS.groupby("site")]
    request = RegressionRequest(family="gaussian", bounds=(0, bound), inputs=["size"])
    settings = draft_study(tmp_path, sites, request, target="visits").settings
    model = load(settings, run_draft(settings, tmp_path))
    assert ("cannot predict" not in str(model.notices)) == predicts
