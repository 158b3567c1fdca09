"""A table's site column chooses each row's intercept, and a row whose level a regression lacks gets no prediction."""

import io

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf

import fedbucket
from fedbucket.learners.prediction.site_column import choose_site_column, find_client
from fedbucket.protocol.errors import TaskError, UnusableInput
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.table_model import load_regression
from fedbucket.table_models.use.scoring import write_predictions
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import run_draft


def simulate(rows=900):
    generator = np.random.default_rng(0)
    site = np.arange(rows) % 3
    ward = generator.choice(["a", "b"], rows)
    died = generator.logistic(size=rows) < 1.5 * (site - 1) + (ward == "b")
    return pd.DataFrame({"ward": ward, "died": died * 1, "unit": [f"Site{index}" for index in site]})


ROWS = simulate()
POOLED = smf.glm("died ~ ward + unit", ROWS, family=sm.families.Binomial()).fit().predict(ROWS).to_numpy()


def fit(folder, rows=ROWS, more_levels=()):
    sites = [part.drop(columns="unit") for _, part in rows.groupby("unit")]
    settings = draft_study(folder, sites, RegressionRequest(private=False), target="died").settings
    ward = settings.table.columns["ward"]
    ward = ward.model_copy(update={"levels": (*ward.levels, *more_levels)})
    table = settings.table.model_copy(update={"columns": {**settings.table.columns, "ward": ward}})
    state = run_draft(settings.model_copy(update={"table": table}), folder)
    return load_regression(TableModelFile(table, state, privacy=""), "the model")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("study"), more_levels=["unused"])


def score_file(model, rows, folder, **options):
    rows.to_csv(folder / "rows.csv", index=False)
    out = io.StringIO()
    check = write_predictions(model, folder / "rows.csv", [], out, **options)
    return pd.read_csv(io.StringIO(out.getvalue())).probability_1.to_numpy(), " ".join(check.list_notes())


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize("names", ["ABC", "123"])
def test_the_column_that_divided_the_table_is_the_site_column(tmp_path, names):
    rows = ROWS.assign(unit=[names[int(site[-1])] for site in ROWS.unit])
    model = fedbucket.new(rows, site="unit", target="died", model="glm", privacy=False).run(quiet=True).model()
    assert score_file(model, rows, tmp_path)[0] == pytest.approx(POOLED, abs=1e-6)
    assert model.predict_proba(rows)[:, 1] == pytest.approx(POOLED, abs=1e-6)


@pytest.mark.filterwarnings("error")
def test_every_interface_uses_the_site_column(model, tmp_path):
    risks, notes = score_file(model, ROWS, tmp_path)
    assert risks == pytest.approx(POOLED)
    assert notes == ""
    assert model.predict_proba(ROWS)[:, 1] == pytest.approx(POOLED)
    assert fedbucket.FederatedClassifier.from_model(model).predict_proba(ROWS)[:, 1] == pytest.approx(POOLED)


def test_a_members_own_site_gives_way_to_the_column_unless_it_was_asked_for(model, tmp_path):
    at_first = model.at_site("site0")
    risks, _ = score_file(at_first, ROWS, tmp_path)
    assert risks == pytest.approx(POOLED)
    risks, notes = score_file(at_first, ROWS, tmp_path, is_one_site=True)
    assert risks == pytest.approx(at_first.predict_proba(ROWS)[:, 1])
    assert len(set(risks)) == 2
    assert "'unit' names other sites" in notes


def test_an_unknown_site_gets_the_average_and_a_warning(model, tmp_path):
    rows = ROWS.assign(unit=ROWS.unit.replace("Site2", "Lyon"))
    risks, notes = score_file(model, rows, tmp_path)
    average, _ = score_file(model, rows.drop(columns="unit"), tmp_path)
    assert risks == pytest.approx(np.where(rows.unit == "Lyon", average, POOLED))
    assert "300 of 900 rows name no site of the model ('Lyon')" in notes


@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        ({"visits": ["1", "2"]}, None),
        ({"visits": ["1", "2"], "Centre no": ["1.0", "2.0"]}, "Centre no"),
        ({"born": ["Lyon", "Paris", "Rome"]}, None),
        ({"from": ["Lyon"], "to": ["Lyon"]}, None),
        ({"referring hospital": ["Lyon"], "hospital": ["São Paulo", ""]}, "hospital"),
    ],
)
def test_a_chance_match_is_no_site_column(samples, expected):
    assert choose_site_column(samples, lambda name: find_client(name, ("1", "2", "lyon", "sao-paulo"))) == expected


@pytest.mark.parametrize("level", ["new", "", "unused"])
def test_a_level_without_a_coefficient_gets_no_prediction(model, tmp_path, level):
    rows = ROWS.assign(ward=ROWS.ward.mask(ROWS.index < 2, level))
    risks, notes = score_file(model, rows, tmp_path)
    assert np.isnan(risks[:2]).all()
    assert risks[2:] == pytest.approx(POOLED[2:])
    assert "2 of 900 rows have no prediction" in notes
    with pytest.warns(UserWarning, match="no prediction"):
        assert model.predict(rows)[0] == ""
    with pytest.warns(UserWarning, match="no prediction"), pytest.raises(UnusableInput, match="position 0"):
        fedbucket.FederatedClassifier.from_model(model).predict(rows)


@pytest.mark.parametrize("site", ["Site0", "Site2"])
def test_a_site_without_events_gets_no_prediction(tmp_path, site):
    rows = ROWS.assign(died=ROWS.died.mask(ROWS.unit == site, 0))
    risks, notes = score_file(fit(tmp_path, rows), rows, tmp_path)
    assert (np.isnan(risks) == (rows.unit == site)).all()
    assert "no events" in notes


def test_a_site_level_input_needs_each_rows_site(tmp_path):
    rows = ROWS.assign(teaching=np.where(ROWS.unit == "Site1", "no", "yes"))
    model = fit(tmp_path, rows)
    assert model.predict_proba(rows)[:, 1] == pytest.approx(POOLED)
    with pytest.warns(UserWarning, match="no prediction"):
        risks = model.predict_proba(rows.assign(unit=rows.unit.replace("Site2", "Lyon")))[:, 1]
    assert (np.isnan(risks) == (rows.unit == "Site2")).all()
    with pytest.raises(TaskError, match="average site"):
        model.predict(rows.drop(columns="unit"))
