"""A new exact Poisson study has robust errors, corrected for small samples. A stored study keeps its own."""

import tomllib

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from statsmodels.genmod.families import Poisson

from benchmarks.tables.poisson_errors import measure_rates
from fedbucket.protocol.settings.drafts import complete_draft
from fedbucket.studies.propose.study_plan import StudyRequest, plan_first_study
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.planning.specification import change_section
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import fit_draft
from tests.support.learners.members import MEMBERS


def simulate(rows=300):
    generator = np.random.default_rng(0)
    years = generator.uniform(0.5, 2, rows).round(2)
    visits = generator.poisson(years * generator.gamma(1, 6, rows))
    dose = generator.lognormal(0, 0.4, rows).round(2)
    return pd.DataFrame({"dose": dose, "years": years, "visits": visits, "site": np.arange(rows) % 3})


def draft(folder, rows, **fields):
    sites = [part.drop(columns="site") for _, part in rows.groupby("site")]
    request = RegressionRequest(**{"exposure": "years", "private": False} | fields)
    return draft_study(folder, sites, request, target="visits")


def read_draft(prepared):
    return tomllib.loads(prepared.trial.files["federation.toml"].decode())


def fit_pooled(rows, terms="dose", **options):
    return smf.glm(f"visits ~ {terms} + C(site)", rows, family=Poisson(), exposure=rows.years).fit(tol=1e-12, **options)


def test_the_default_errors_are_hc3(tmp_path):
    rows = simulate()
    estimates, terms = fit_draft(draft(tmp_path, rows).settings, tmp_path)
    pooled = fit_pooled(rows)
    scores = pooled.model.score_obs(pooled.params) / (1 - pooled.get_hat_matrix_diag())[:, None]
    influences = pd.DataFrame(scores @ pooled.cov_params().to_numpy(), columns=pooled.params.index)
    assert terms["dose"].estimate == pytest.approx(pooled.params["dose"])
    assert terms["dose"].standard_error == pytest.approx(np.linalg.norm(influences["dose"]))
    assert "HC3" in str(estimates.notes)
    assert "Warning" not in str(estimates.notes)


@pytest.mark.parametrize("flagged", [1, 2, 3])
def test_a_few_equal_counts_do_not_look_precise(tmp_path, flagged):
    rows = simulate().assign(flag=0)
    chosen = 3 * np.arange(flagged)
    rows.loc[chosen, ["flag", "visits", "years", "dose"]] = [1, 4, 1.0, 1.0]
    _, terms = fit_draft(draft(tmp_path, rows).settings, tmp_path)
    quasi_poisson = fit_pooled(rows, "dose + flag", scale="X2")
    assert terms["flag: 1"].standard_error == pytest.approx(quasi_poisson.bse["flag"], rel=0.05)


@pytest.mark.parametrize(("robust", "cov_type"), [(False, "nonrobust"), (True, "HC0")])
def test_a_stored_study_keeps_its_errors(tmp_path, robust, cov_type):
    rows = simulate()
    prepared = draft(tmp_path, rows)
    table = change_section(prepared.settings.table, version=4, robust=robust)
    stored = prepared.settings.model_copy(update={"table": table})
    _, terms = fit_draft(stored, tmp_path)
    assert terms["dose"].standard_error == pytest.approx(fit_pooled(rows, cov_type=cov_type).bse["dose"])
    resumed = complete_draft(read_draft(prepared), "the draft", started=stored)
    assert resumed["table"]["glm"].get("robust", False) == robust


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, (6, False)),
        ({"privacy": {"mechanism": "none"}}, (5, True)),
        ({"privacy": {"mechanism": "none"}, "table.glm.version": 4}, (4, True)),
        ({"privacy": {"mechanism": "none"}, "table.glm.robust": False}, (5, False)),
    ],
)
def test_a_private_draft_gets_robust_errors_if_it_starts_without_noise(tmp_path, changes, expected):
    content = read_draft(draft(tmp_path, simulate(), private=True, bounds=(0, 100)))
    section = plan_first_study(content, "the draft", MEMBERS, StudyRequest("next", "Why?", changes)).settings.table.glm
    assert (section.version, section.robust) == expected


@pytest.mark.slow
@pytest.mark.lengthy
def test_noise_is_rarely_significant():
    rates = measure_rates("normal", sites=3, rows=300, studies=200)
    assert rates["statsmodels"] > 0.3
    assert 0.02 < rates["fedbucket"] < 0.09
