"""A private Poisson model predicts about the observed total, or refuses to predict."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from fedbucket.learners.regression.planning.proposal import RegressionRequest
from fedbucket.learners.regression.status import Withheld
from fedbucket.learners.regression.table_model import load_regression
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import TableModelFile
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import run_draft

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]


def simulate(rows=3000):
    generator = np.random.default_rng(0)
    size = generator.normal(100, 20, rows).round()
    years = generator.uniform(0.5, 1.5, rows).round(2)
    columns = {
        "size": size,
        "years": years,
        "ward": np.where(np.arange(rows) % 139 == 0, "rare", "usual"),
        "extras": (generator.random(rows) < 0.035) * generator.lognormal(6.3, 0.9, rows).round(),
        "visits": generator.poisson(years * np.exp((size - 100) / 40)),
    }
    return pd.DataFrame(columns).assign(site=[f"site{index % 3}" for index in range(rows)])


ROWS = simulate()


def fit_models(folder, target, bound, **fields):
    sites = [part.drop(columns="site") for _, part in ROWS.groupby("site")]
    request = RegressionRequest(family="poisson", bounds=(0, bound), inputs=["size", "ward"], **fields)
    settings = draft_study(folder, sites, request, target=target).settings
    for seed in range(6):
        yield load_regression(TableModelFile(settings.table, run_draft(settings, folder, seed), privacy=""), "a model")


def test_a_total_that_the_noise_hides_is_not_predicted(tmp_path):
    for model in fit_models(tmp_path, "extras", bound=20000):
        with pytest.raises(TaskError, match="cannot predict"):
            model.predict(ROWS)
        assert "cannot predict" in str(model.results["notices"])


def test_a_withheld_slope_alone_is_no_reason_to_refuse(tmp_path):
    for model in fit_models(tmp_path, "visits", bound=20):
        assert any(reason != Withheld.GIVEN for reason in model.predictor.withheld)
        assert model.predict(ROWS).sum() == pytest.approx(ROWS.visits.sum(), rel=0.2)


def test_a_small_drift_is_corrected(tmp_path):
    model = next(fit_models(tmp_path, "visits", bound=20))
    coefficients = model.predictor.tensors.coefficients.copy()
    coefficients[0] += 0.1
    drifted = replace(model.predictor, state={**model.predictor.state, "model.coefficients": coefficients})
    assert replace(model, predictor=drifted).predict(ROWS) == pytest.approx(model.predict(ROWS))


def test_an_extreme_input_gets_the_bound_unless_the_exposure_is_long(tmp_path):
    model = next(fit_models(tmp_path, "visits", bound=20, exposure="years"))
    extreme, usual, long = model.predict({"size": [900, 100, 100], "ward": ["usual"] * 3, "years": [1, 1, 100]})
    assert extreme == 20
    assert long == pytest.approx(100 * usual)
