"""A private fit with a level that has no rows predicts about the right average, or refuses to predict."""

import numpy as np
import pandas as pd
import pytest

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.table_model import load_regression
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import run_draft

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]
HORIZON = 400
OPTIONS = {
    "ill": {},
    "visits": {"family": "poisson", "bounds": (0, 8)},
    "died": {"time": "days", "event": "died", "grid": [200, HORIZON, 600]},
}


def simulate(rows=6000):
    generator = np.random.default_rng(0)
    ward = generator.choice(["a", "b", "c"], rows)
    age = generator.normal(60, 10, rows).round()
    linear = -0.5 + 0.03 * (age - 60) + 0.7 * (ward == "b")
    days = generator.exponential(500 * np.exp(-linear)).round() + 1
    outcomes = {"ill": generator.logistic(size=rows) < linear, "visits": generator.poisson(np.exp(linear))}
    outcomes |= {"days": np.minimum(days, 700), "died": days < 700}
    return pd.DataFrame(outcomes).astype(int).assign(ward=ward, age=age)


ROWS = simulate()
TRUTHS = {"ill": ROWS.ill.mean(), "visits": ROWS.visits.mean(), "died": np.mean(ROWS.days <= HORIZON)}


def fit_models(folder, outcome, levels):
    request = RegressionRequest(inputs=["age", "ward"], **OPTIONS[outcome])
    settings = draft_study(folder, [ROWS], request, target=None if request.time else outcome).settings
    columns = dict(settings.table.columns)
    columns["ward"] = columns["ward"].model_copy(update={"levels": tuple(levels)})
    table = settings.table.model_copy(update={"columns": columns})
    for seed in range(10):
        state = run_draft(settings.model_copy(update={"table": table}), folder, seed)
        yield load_regression(TableModelFile(table, state, privacy=""), "the model")


def predict_mean(model):
    if model.table.survival:
        return model.at_horizon(HORIZON).predict(ROWS).mean()
    if model.classes:
        return model.predict_proba(ROWS)[:, 1].mean()
    return model.predict(ROWS).mean()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("outcome", OPTIONS)
def test_predictions_are_about_right_or_refused(tmp_path, outcome):
    refusals = 0
    for model in fit_models(tmp_path, outcome, levels="abcd"):
        assert model.estimates.coefficients  # the estimates stay available
        if any(notice.code == "miscalibrated" for notice in model.notices):
            refusals += 1
            with pytest.raises(TaskError, match="level has no rows"):
                predict_mean(model)
            with pytest.raises(TaskError, match="level has no rows"):
                model.explain_row({})
            assert "cannot predict" in str(model.results["notices"])
        else:
            assert "cannot predict" not in str(model.results["notices"])
            assert predict_mean(model) == pytest.approx(TRUTHS[outcome], rel=0.3)
    assert 0 < refusals < 10


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("outcome", OPTIONS)
def test_a_determined_fit_always_predicts(tmp_path, outcome):
    for model in fit_models(tmp_path, outcome, levels="abc"):
        assert predict_mean(model) == pytest.approx(TRUTHS[outcome], rel=0.05)
