"""A regression promises and states only what its rows can give."""

import numpy as np
import pytest
from scipy.stats import binomtest

from benchmarks.tables.draft_warnings import fit
from benchmarks.tables.ragged_coverage import make_life_table, measure_curves, measure_few_events
from fedbucket.protocol.settings import Table, validate
from fedbucket.table_models.regression.curves import CurveLearner
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.output.notes import list_warnings
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.planning.sparse_inputs import warn_of_sparse_inputs
from fedbucket.table_models.sums.learner import StudyParameters, run_in_memory
from fedbucket.tables.rows.columns import Columns, Split
from tests.support.data.site_tables import draft_study, join_notices, write_columns
from tests.support.ui.command_line import fedbucket


def fit_curve(deaths, last_visit, **section):
    table = make_life_table(**section).table
    rows = Columns({"days": np.minimum(deaths, last_visit), "died": 1 * (deaths <= last_visit)}, np.ones(len(deaths)))
    learner = CurveLearner(StudyParameters(table, 1, rows=len(deaths), noise_sd=0.0))
    return RegressionModel(table, run_in_memory(learner, Split(rows, rows.take(slice(0)))))


@pytest.mark.parametrize("noise_sd", [0, 5])
@pytest.mark.parametrize(
    "design", ["400 days", "up to 500 days", "1300 days", "600 days, with dropouts", "400 to 1825 days"]
)
def test_a_curve_ends_with_its_follow_up(design, noise_sd):
    shares = measure_curves(design, noise_sd, runs=40)
    assert shares["too_late"] <= 0.05
    assert shares["too_early"] <= 0.05


@pytest.mark.parametrize(("last_visit", "warnings"), [(1300, 1), (1500, 0)])
def test_a_horizon_at_the_end_of_the_grid_stays(last_visit, warnings):
    model = fit_curve(np.arange(1.0, 3000, 10), last_visit, horizon=1500)
    assert estimate(model).curves[-1].time == 1500
    assert join_notices(list_warnings(model)).count("may end before days = 1500") == warnings


@pytest.mark.parametrize(("last_visit", "warnings"), [(1400, 1), (1500, 0), (1200, 0), (400, 0)])
def test_an_omitted_last_time_is_named(last_visit, warnings):
    model = fit_curve(np.arange(1.0, 3000, 10), last_visit)
    assert join_notices(list_warnings(model)).count("Survival is not given at days = 1500") == warnings


def test_survival_is_uncertain_before_the_first_event():
    first = estimate(fit_curve(np.linspace(400, 3000, 48), 1500)).curves[0]
    assert first.survival == 1
    assert first.low == pytest.approx(binomtest(48, 48).proportion_ci().low)


def test_few_events_get_wilsons_lower_limit():
    first = estimate(fit_curve(np.r_[100.0, 200.0, np.linspace(400, 3000, 46)], 1500)).curves[0]
    assert first.low == pytest.approx(binomtest(46, 48).proportion_ci(method="wilson").low, rel=1e-4)


@pytest.mark.lengthy
@pytest.mark.parametrize("events", [4, 7])
def test_a_band_covers_the_truth_with_few_events(events):
    assert measure_few_events(50, events, runs=500) >= 0.95


def test_a_sparse_input_is_not_said_to_be_constant():
    columns = {"arrears": {"kind": "numeric"}, "loss": {"kind": "numeric"}}
    content = {"version": 2, "task": "regression", "target": "loss", "model": "glm", "glm": {"family": "gaussian"}}
    table = validate(Table, content | {"columns": columns}, "the test")
    rows = Columns({"arrears": np.r_[8.0, np.zeros(3999)], "loss": np.arange(4000.0)}, np.ones(4000))
    assert "is 0 in over 99.9" in join_notices(warn_of_sparse_inputs(table, rows, "data-doubt"))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("divisors", "named"), [((30.44, 1, 1), ["a"]), ((1, 1, 30.44), ["c"]), ((1, 2, 4), [])])
def test_the_result_names_a_site_in_months(tmp_path, divisors, named):
    generator = np.random.default_rng(0)
    files = []
    for site, divisor in zip("abc", divisors, strict=True):
        deaths = generator.exponential(1500, 1200)
        columns = {"arm": np.arange(1200) % 2, "days": np.minimum(deaths, 1800) / divisor, "died": 1 * (deaths < 1800)}
        files.append(write_columns(tmp_path / f"{site}.csv", columns))
    warnings = join_notices(list_warnings(fit(files, RegressionRequest(time="days", event="died"))))
    assert [site for site in "abc" if f"The site {site} has" in warnings] == named


@pytest.mark.lengthy
@pytest.mark.parametrize("is_private", [True, False])
def test_new_and_check_warn_of_a_sparse_input(tmp_path, is_private):
    generator = np.random.default_rng(0)
    columns = {
        "arrears": generator.binomial(1, 0.04, 3000) * generator.integers(1, 900, 3000),
        "claims": generator.binomial(1, 0.3, 3000) * generator.lognormal(6, 1.2, 3000).round(),
        "children": generator.poisson(0.5, 3000),
        "rare": generator.binomial(1, 0.05, 3000),
        "bad": generator.integers(0, 2, 3000),
    }
    study = draft_study(tmp_path, [columns], RegressionRequest(private=is_private), target="bad")
    study.trial.write()
    checked = fedbucket("check", "study/clients/site0.toml", cwd=tmp_path).stdout
    for output in (join_notices(study.notices), checked):
        assert ("Intervals for 'arrears' and 'claims' may be" in output) == is_private
    assert study.precision is None


@pytest.mark.lengthy
def test_a_group_that_ends_within_the_first_step_is_told_so(tmp_path):
    deaths = np.linspace(1, 3000, 400)
    last_visits = np.tile([2000, 400], 200)
    columns = {"arm": ["a", "b"] * 200, "days": np.minimum(deaths, last_visits), "died": 1 * (deaths <= last_visits)}
    write_columns(tmp_path / "a.csv", columns)
    options = ["--time", "days", "--event", "died", "--group", "arm", "--input", "", "--steps", 4, "--no-privacy"]
    fedbucket("new", "study", "--from", "a.csv", *options, cwd=tmp_path)
    screen = fedbucket("run", "study/federation.toml", cwd=tmp_path).stdout
    assert "no survival curve for b: too few rows are at risk up to the grid's first time" in screen
