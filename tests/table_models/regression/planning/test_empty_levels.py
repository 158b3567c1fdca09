"""A new regression leaves out the rows whose category is empty, however it is drafted."""

import tomllib

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf

from fedbucket.reports.content.study_notices import list_study_notices
from fedbucket.studies.propose.study_plan import StudyRequest, plan_first_study
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.statistics.proposal import StatisticsRequest
from tests.support.data.site_tables import draft_study, join_notices
from tests.support.learners.drafted_fits import fit_draft
from tests.support.learners.members import MEMBERS

pytestmark = pytest.mark.lengthy
EXACT = RegressionRequest(private=False, inputs=["coffee", "smoker"])


def simulate(rows=1200):
    """Return rows in which smoking confounds coffee, which has no effect. A quarter lack `smoker`."""
    generator = np.random.default_rng(0)
    smokes = generator.random(rows) < 0.4
    columns = {
        "coffee": np.where(generator.random(rows) < np.where(smokes, 0.8, 0.25), "yes", "no"),
        "smoker": pd.Series(np.where(smokes, "yes", "no")).mask(np.arange(rows) % 4 == 0),
        "ticked": ["y", *generator.choice(["x", ""], rows - 1)],  # "y" is too rare to be a level
        "days": generator.exponential(np.where(smokes, 300, 900)).round(2) + 1,
        "ill": (generator.random(rows) < np.where(smokes, 0.6, 0.15)).astype(int),
    }
    return pd.DataFrame(columns)


ROWS = simulate()


def plan_for_members(prepared, analysis, changes=None, **scope):
    draft = tomllib.loads(prepared.trial.files["federation.toml"].decode())
    request = StudyRequest("next", "Why?", changes or {}, analysis=analysis, scope=Scope(**scope))
    return plan_first_study(draft, "the draft", MEMBERS, request).settings.table


def test_logistic_regression_equals_statsmodels_on_complete_rows(tmp_path):
    prepared = draft_study(tmp_path, [ROWS], EXACT, target="ill")
    estimates, terms = fit_draft(prepared.settings, tmp_path)
    reference = smf.logit("ill ~ coffee + smoker", ROWS).fit(disp=0)
    assert estimates.rows == reference.nobs == 900
    assert terms["coffee: yes"].estimate == pytest.approx(reference.params["coffee[T.yes]"], abs=1e-6)
    assert "'smoker' is missing or rare in 300 rows" in join_notices(prepared.notices)


def test_cox_model_equals_statsmodels_on_complete_rows(tmp_path):
    request = RegressionRequest(private=False, inputs=["coffee", "smoker"], time="days", event="ill")
    _, terms = fit_draft(draft_study(tmp_path, [ROWS], request).settings, tmp_path)
    complete = ROWS.dropna(subset="smoker")
    reference = smf.phreg("days ~ coffee + smoker", complete, status=complete.ill, ties="efron").fit()
    assert [terms["coffee: yes"].estimate, terms["smoker: yes"].estimate] == pytest.approx(reference.params, abs=1e-5)


def test_a_level_without_complete_rows_costs_only_its_own_estimate(tmp_path):
    ward = np.where(ROWS.smoker.isna(), "c", np.resize(["a", "b", "b"], len(ROWS)))
    rows = ROWS.assign(ward=ward)
    request = RegressionRequest(private=False, inputs=["smoker", "ward"])
    _, terms = fit_draft(draft_study(tmp_path, [rows], request, target="ill").settings, tmp_path)
    reference = smf.logit("ill ~ smoker + ward", rows.dropna(subset="smoker")).fit(disp=0)
    assert terms["smoker: yes"].estimate == pytest.approx(reference.params["smoker[T.yes]"], abs=1e-6)
    assert terms["smoker: yes"].standard_error == pytest.approx(reference.bse["smoker[T.yes]"], abs=1e-6)
    assert terms["ward: c"].withheld


@pytest.mark.parametrize("is_skipped", [True, False])
def test_private_draft_names_a_level_without_complete_rows(tmp_path, is_skipped):
    is_in_c = ROWS.smoker.isna() if is_skipped else ROWS.index < 300
    rows = ROWS.assign(ward=np.where(is_in_c, "c", np.resize(["a", "b", "b"], len(ROWS))))
    prepared = draft_study(tmp_path, [rows], RegressionRequest(inputs=["smoker", "ward"]), target="ill")
    warnings = [notice.sentence for notice in prepared.notices if "No complete row" in notice.sentence]
    assert len(warnings) == is_skipped
    assert all("ward: c" in warning for warning in warnings)


def test_curves_have_no_empty_group_and_the_warning_counts_its_rows(tmp_path):
    request = RegressionRequest(private=False, inputs=[""], time="days", event="ill", group="smoker")
    prepared = draft_study(tmp_path, [ROWS], request)
    assert prepared.settings.table.columns["smoker"].levels == ("no", "yes")
    assert "'smoker' is missing or rare in 300 rows" in join_notices(prepared.notices)


@pytest.mark.parametrize("is_private", [True, False])
@pytest.mark.parametrize("first_analysis", [None, StatisticsRequest()], ids=["prediction", "statistics"])
def test_regression_on_an_agreed_schema_keeps_only_the_tick_box(tmp_path, first_analysis, is_private):
    prepared = draft_study(tmp_path, [ROWS], first_analysis, target="ill", is_private=is_private)
    assert "" in prepared.settings.table.columns["smoker"].levels
    table = plan_for_members(prepared, RegressionRequest())
    assert table.columns["smoker"].levels == ("no", "yes")
    assert table.columns["ticked"].levels == ("", "x")


def test_private_draft_keeps_only_the_tick_box(tmp_path):
    table = draft_study(tmp_path, [ROWS], RegressionRequest(), target="ill").settings.table
    assert table.columns["smoker"].levels == ("no", "yes")
    assert table.columns["ticked"].levels == ("", "x")


def test_a_listed_empty_level_stays(tmp_path):
    prediction = draft_study(tmp_path, [ROWS], target="ill", is_private=False)
    listed = plan_for_members(prediction, EXACT, {"table.columns.smoker.levels": ["no", "yes", ""]})
    assert listed.columns["smoker"].levels == ("no", "yes", "")
    assert EXACT.propose_from_schema(listed, Scope(is_private=False)).columns["smoker"].levels == ("no", "yes", "")


@pytest.mark.parametrize("is_private", [True, False])
def test_a_kept_empty_level_is_warned_of_before_the_study(tmp_path, is_private):
    request = RegressionRequest(private=is_private, inputs=["smoker"], references=["smoker="])
    settings = draft_study(tmp_path, [ROWS], request, target="ill").settings
    assert "kept as a level" in join_notices(list_study_notices(settings))


def test_a_criterion_can_name_the_empty_level(tmp_path):
    prepared = draft_study(tmp_path, [ROWS], EXACT, target="ill", include=["smoker in yes, no, ''"])
    estimates, terms = fit_draft(prepared.settings, tmp_path)
    assert estimates.rows == len(ROWS)
    assert "smoker: (empty)" in terms


@pytest.mark.parametrize(("reference", "is_warned"), [("smoker=", True), ("smoker=no", False)])
def test_result_warns_of_a_kept_empty_level_but_not_of_a_tick_box(tmp_path, reference, is_warned):
    request = RegressionRequest(private=False, inputs=["smoker", "ticked"], references=[reference])
    estimates, _ = fit_draft(draft_study(tmp_path, [ROWS], request, target="ill").settings, tmp_path)
    warnings = [note for note in estimates.notes if "kept as a level" in note]
    assert len(warnings) == is_warned
    assert not any("ticked" in warning for warning in warnings)
