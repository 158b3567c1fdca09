"""Site effects of a study that has started without some members, also without its reference site."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf

from benchmarks.tables.regression import total_noise
from benchmarks.tables.regression_tables import RealModel, load_model
from fedbucket.protocol.settings.tables.regression import PRIVATE_ROUNDS
from fedbucket.protocol.sums import Total
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.methods import choose_method
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.outsiders import Outsiders, leave_out
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.planning.specification import change_section
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.tables.rows.columns import Split, join_columns

pytestmark = pytest.mark.lengthy
SIZES = (4000, 3000, 2500, 2000, 1500, 1000)  # site-0 is the reference
LEVELS = np.array([1.0, -1.0, -0.2, -1.5, 0.3, -0.6])
NOISE = total_noise(4.0, masked=True, clients=len(SIZES))
OUTSIDERS = [("site-0",), ("site-3",), ("site-0", "site-1")]


def load(folder, is_survival=False, seed=0):
    random = np.random.default_rng(seed)
    site = np.repeat(np.arange(len(SIZES)), SIZES)
    treated = (random.logistic(size=len(site)) < LEVELS[site]).astype(int)
    linear = LEVELS[site] + 0.4 * treated
    frame = pd.DataFrame({"site": site, "treated": treated, "y": (random.logistic(size=len(site)) < linear) * 1})
    model = RealModel(lambda: frame, "site", "y", RegressionRequest(inputs=["treated"], site_effects=True))
    if is_survival:
        years = random.exponential(np.exp(-linear))
        frame = frame.assign(years=np.minimum(years, 2).round(3), y=(years < 2) * 1)
        request = RegressionRequest(inputs=["treated"], time="years", event="y", site_effects=True)
        model = RealModel(lambda: frame, "site", None, request)
    return frame, *load_model(model, folder)


def fit(table, sites, outsiders, noise_sd=0.0, seed=0, largest=None):
    random = np.random.default_rng(seed)
    rows = join_columns([rows for index, rows in enumerate(sites) if f"site-{index}" not in outsiders])
    learner = choose_method(StudyParameters(table, PRIVATE_ROUNDS if noise_sd else 8, sum(SIZES), noise_sd))
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        sd = learner.study.noise_at(planned.share)
        values = learner.row_sum(round_, state, Split(training=rows, held_out=rows.take(slice(0))))
        noised = values + sd * random.standard_normal(planned.size)
        state = learner.advance(round_, state, Total(noised, sd, outsiders=outsiders, largest_site=largest))
    return leave_out(RegressionModel(table, state), Outsiders(outsiders, largest))


def fit_reference(frame, outsiders):
    return smf.logit("y ~ treated + C(site)", frame[~("site-" + frame.site.astype(str)).isin(outsiders)]).fit(disp=0)


def by_reference_name(model):
    """Return the coefficients under the names that statsmodels gives them."""
    names = {"(intercept)": "Intercept", "treated: 1": "treated", "treated": "treated"}
    names |= {f"site: site-{index}": f"C(site)[T.{index}]" for index in range(len(SIZES))}
    return {names[coefficient.term]: coefficient for coefficient in estimate(model).coefficients}


@pytest.mark.parametrize("outsiders", OUTSIDERS)
def test_an_exact_fit_equals_that_of_the_other_sites(tmp_path, outsiders):
    frame, table, sites = load(tmp_path)
    model = fit(change_section(table, site_penalty=False), sites, outsiders)
    reference = fit_reference(frame, outsiders)
    coefficients = by_reference_name(model)
    assert coefficients.keys() == set(reference.params.index)
    for name, coefficient in coefficients.items():
        assert coefficient.estimate == pytest.approx(reference.params[name], abs=1e-6)
        assert coefficient.standard_error == pytest.approx(reference.bse[name], rel=1e-5)
    assert model.goodness.aic == pytest.approx(reference.aic)
    assert not set(outsiders) & set(model.design.sites)


@pytest.mark.parametrize("has_penalty", [True, False])
@pytest.mark.parametrize("outsiders", OUTSIDERS)
def test_a_private_fit_gives_every_other_site_an_interval(tmp_path, outsiders, has_penalty):
    frame, table, sites = load(tmp_path)
    model = fit(change_section(table, site_penalty=has_penalty), sites, outsiders, NOISE)
    reference = fit_reference(frame, outsiders)
    coefficients = by_reference_name(model)
    assert coefficients.keys() == set(reference.params.index)
    for name, coefficient in coefficients.items():
        assert coefficient.low < reference.params[name] < coefficient.high
        assert 0.9 < coefficient.standard_error / reference.bse[name] < 1.6


def test_a_private_survival_model_predicts_the_new_reference_site(tmp_path):
    frame, table, sites = load(tmp_path, is_survival=True)
    model = fit(table, sites, ("site-0",), NOISE)
    assert model.design.sites[0] == "site-1"
    rows = {name: values for name, values in sites[1].values.items() if name}  # without the site's old index
    risks = RegressionModel(model.table, model.state, site="site-1").at_horizon(1.0).outputs(rows)
    assert risks.mean() == pytest.approx((frame.query("site == 1").years < 1).mean(), abs=0.025)


@pytest.mark.parametrize("noise_sd", [0.0, NOISE])
def test_the_largest_other_site_becomes_the_reference(tmp_path, noise_sd):
    frame, table, sites = load(tmp_path)
    model = fit(change_section(table, site_penalty=bool(noise_sd)), sites, ("site-0",), noise_sd, largest="site-3")
    assert model.design.sites == ("site-3", "site-1", "site-2", "site-4", "site-5")
    reference = smf.logit("y ~ treated + C(site, Treatment(3))", frame.query("site > 0")).fit(disp=0).params
    for name, coefficient in by_reference_name(model).items():
        expected = reference[name.replace("(site)", "(site, Treatment(3))")]
        assert coefficient.estimate == pytest.approx(expected, abs=0.15 if noise_sd else 1e-6)
