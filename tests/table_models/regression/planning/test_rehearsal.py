"""`new --from` forecasts a private regression's precision from a rehearsal, which stays with the files."""

import re
from dataclasses import replace

import numpy as np
import pytest

from fedbucket.table_models.regression.planning.forecast import forecast_regression
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.planning.rehearsal import _describe_widths
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import fit_draft

pytestmark = pytest.mark.lengthy


def simulate_site(seed, rows=500):
    """Return three skewed counts that together almost decide the days in care."""
    generator = np.random.default_rng(seed)
    days = np.round(365 * generator.beta(0.3, 1.5, rows))
    counts = {
        name: generator.poisson(rate * days) for name, rate in {"visits": 0.5, "tests": 0.3, "doses": 0.8}.items()
    }
    age = generator.normal(60, 10, rows).round()
    died = (generator.random(rows) < 0.3).astype(int)
    return counts | {"days": days, "age": age, "died": died}


SITES = [simulate_site(seed) for seed in range(3)]
STRONG = RegressionRequest(inputs=["visits", "tests", "doses"], bounds=(0, 365))


def read_width(precision):
    return float(re.search(r"about ([\d.]+) times as wide", precision)[1])


def measure_width(folder, request, target):
    """Return the forecast, and the median width of three private fits as a multiple of the exact one."""
    prepared = draft_study(folder, SITES, request, target=target)
    _, exact = fit_draft(draft_study(folder, SITES, replace(request, private=False), target=target).settings, folder)
    fits = [fit_draft(prepared.settings, folder, seed)[1] for seed in (1, 2, 3)]
    errors = [(fit[name].standard_error, exact[name].standard_error) for fit in fits for name in request.inputs]
    return prepared, np.median([private / exact for private, exact in errors if private])


def test_forecast_follows_the_rows_where_the_formula_is_far_too_hopeful(tmp_path):
    prepared, width = measure_width(tmp_path, STRONG, "days")
    formula = forecast_regression(prepared.settings).precision
    assert width > 4 * read_width(formula)
    assert width < 2 * read_width(prepared.precision)
    assert "these files" in prepared.precision
    assert "many times wider" in formula


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("request_", "target"),
    [
        (RegressionRequest(inputs=["age"]), "died"),
        (RegressionRequest(inputs=["age"], bounds=(0, 365)), "days"),
        (RegressionRequest(inputs=["age"], time="days", event="died"), None),
    ],
    ids=["logistic", "linear", "survival"],
)
def test_forecast_is_close_for_an_ordinary_input(tmp_path, request_, target):
    prepared, width = measure_width(tmp_path, request_, target)
    assert read_width(prepared.precision) == pytest.approx(width, rel=0.4)
    assert "these files" in prepared.precision


def test_rehearsal_changes_no_file_and_no_notice(tmp_path, monkeypatch):
    rehearsed = draft_study(tmp_path, SITES[:2], STRONG, target="days")  # two sites have no random keys
    monkeypatch.setattr("fedbucket.table_models.regression.planning.rehearsal._MAX_VALUES", 0)
    too_large = draft_study(tmp_path, SITES[:2], STRONG, target="days")
    assert "these files" in rehearsed.precision
    assert "many times wider" in too_large.precision
    assert rehearsed.trial.files == too_large.trial.files
    assert rehearsed.notices == too_large.notices


def test_a_stated_event_rate_gets_the_formula(tmp_path):
    prepared = draft_study(tmp_path, SITES, RegressionRequest(inputs=["age"], event_rate=0.4), target="died")
    assert "if 40" in prepared.precision
    assert "many times wider" in prepared.precision


def test_forecast_names_lucky_noise_and_a_much_wider_term():
    text = _describe_widths({"age": [2.0, 5.0], "sex": [2.2, 6.0], "dose": [30.0, 1200.0]})
    assert read_width(text) == 6.0
    assert "2.2 times with lucky noise" in text
    assert "'dose', it was 1200 times" in text
    assert not re.search("lucky|For", _describe_widths({"age": [2.0, 2.5], "sex": [2.2, 3.0]}))
