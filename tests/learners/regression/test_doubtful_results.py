"""A regression promises and states only what its rows can give."""

import numpy as np
import pytest

from benchmarks.tables.draft_warnings import fit
from benchmarks.tables.ragged_coverage import make_life_table, measure_curves
from fedbucket.learners.regression.curves import CurveLearner
from fedbucket.learners.regression.estimates import estimate
from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.regression.output.notes import list_warnings
from fedbucket.learners.regression.planning.proposal import RegressionRequest
from fedbucket.learners.sums.learner import StudyParameters, run_in_memory
from fedbucket.tables.rows.columns import Columns, Split
from tests.support.data.site_tables import draft_study, join_notices, write_columns
from tests.support.ui.command_line import fedbucket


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
    table = make_life_table(horizon=1500).table
    deaths = np.arange(1.0, 3000, 10)
    rows = Columns({"days": np.minimum(deaths, last_visit), "died": 1 * (deaths <= last_visit)}, np.ones(300))
    learner = CurveLearner(StudyParameters(table, 1, rows=300, noise_sd=0.0))
    model = RegressionModel(table, run_in_memory(learner, Split(rows, rows.take(slice(0)))))
    assert estimate(model).curves[-1].time == 1500
    assert join_notices(list_warnings(model)).count("may end before days = 1500") == warnings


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
