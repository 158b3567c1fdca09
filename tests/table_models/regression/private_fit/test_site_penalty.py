"""A private regression at many unequal sites: the setting `site_penalty`."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from benchmarks.tables.regression import fit_sites, total_noise
from benchmarks.tables.regression_coverage import fit_pooled, measure_coverage, summarise
from benchmarks.tables.regression_tables import RealModel, counts, load_model
from benchmarks.tables.unequal_sites import UNEQUAL_SITES
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.planning.specification import change_section
from fedbucket.tables.rows.columns import join_columns

pytestmark = pytest.mark.lengthy
NOISE = total_noise(4.0, masked=True, clients=20)
REQUEST = RegressionRequest(inputs=["treated", "age"], site_effects=True)


def load(folder, sizes, levels, treated_shares, request=REQUEST):
    """Return the table and the sites' rows. `levels` are the sites' log odds, or log rates for a Poisson `request`."""
    random = np.random.default_rng(0)
    site = np.repeat(np.arange(len(sizes)), sizes)
    treated = (random.random(len(site)) < np.array(treated_shares)[site]).astype(int)
    linear = np.array(levels)[site] + 0.3 * treated
    if request.family == "poisson":
        outcome = np.minimum(random.poisson(np.exp(linear)), 10)
    else:
        outcome = (random.logistic(size=len(site)) < linear).astype(int)
    frame = pd.DataFrame({"site": site, "treated": treated, "age": random.integers(20, 80, len(site)), "y": outcome})
    table, sites = load_model(RealModel(lambda: frame, "site", "y", request), folder)
    return change_section(table, site_level=[], nearly_site_level=[]), sites  # as if drafted without the sites' files


def fit(table, sites, noise_sd=NOISE, seed=0):
    return fit_sites(table, [join_columns(sites)], noise_sd, np.random.default_rng(seed))


def find_term(estimates, name):
    (coefficient,) = (coefficient for coefficient in estimates.coefficients if coefficient.term == name)
    return coefficient


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", ["logistic", "Poisson", "survival"])
def test_no_interval_is_narrower_than_the_exact_one(tmp_path, kind):
    table, sites = load_model(UNEQUAL_SITES[f"{kind}, 20 sites"], tmp_path)
    summary = summarise([measure_coverage(table, sites, NOISE, studies=8).select(intercepts=False)])
    assert summary["given"] == 1
    assert summary["narrowest"] > 1.1
    assert summary["width"] < 2.5
    assert summary["coverage"] >= 0.9


@pytest.mark.slow
def test_a_stored_fit_without_the_penalty_warns(tmp_path):
    table, sites = load_model(UNEQUAL_SITES["logistic, 20 sites"], tmp_path)
    started = change_section(table, site_penalty=False)
    assert b"site_penalty" not in started.to_bytes()
    assert summarise([measure_coverage(started, sites, NOISE, studies=8).select(intercepts=False)])["narrowest"] < 1
    assert "may be too narrow" in " ".join(estimate(fit(started, sites)).notes)
    assert "may be too narrow" not in " ".join(estimate(fit(table, sites)).notes)


def test_small_sites_with_a_high_rate_do_not_overshoot(tmp_path):
    sizes = [6000, 3000, *[60] * 8]
    levels = [-2, -2, *[0.5] * 4, *[-2] * 4]
    table, sites = load(tmp_path, sizes, levels, [0.5] * 10, replace(REQUEST, **counts(10)))
    pooled = fit_pooled(table, sites)
    for seed in range(3):
        private = estimate(fit(table, sites, noise_sd=0.1, seed=seed))
        for name in ("treated: 1", "site: site-2"):
            exact = find_term(pooled, name)
            term = find_term(private, name)
            assert term.low < exact.estimate < term.high
            assert term.standard_error < 2 * exact.standard_error


def test_the_penalty_is_corrected_for(tmp_path, monkeypatch):
    """The penalty is made strong and the noise weak, so that only the bias shows."""
    monkeypatch.setattr("fedbucket.table_models.regression.private_fit.site_penalty._EVENTS_PER_NOISE_SD", 1000.0)
    table, sites = load(tmp_path, [600] * 4, [-1, -1, 1, 1], [0.2, 0.2, 0.8, 0.8])
    exact = find_term(fit_pooled(table, sites), "treated: 1")
    private = find_term(estimate(fit(table, sites, noise_sd=0.01)), "treated: 1")
    assert private.estimate == pytest.approx(exact.estimate, abs=0.5 * exact.standard_error)


def test_the_penalty_gives_no_interval_to_an_input_that_is_constant_within_sites(tmp_path):
    table, sites = load(tmp_path, [400] * 20, np.linspace(-2, 0, 20), [0, 1] * 10)
    for seed in range(3):
        estimates = estimate(fit(table, sites, seed=seed))
        assert "separated from site" in find_term(estimates, "treated: 1").withheld
        assert find_term(estimates, "age").withheld is None
