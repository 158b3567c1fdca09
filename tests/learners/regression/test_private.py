"""With noise, intervals cover the true coefficients or are withheld, and predicted risks are calibrated."""

import numpy as np
import pytest

from benchmarks.tables.regression import fit_sites, measure_coverage, simulated_table, total_noise
from fedbucket.learners.regression.estimates import estimate
from tests.support.regression import simulate_sites


@pytest.mark.parametrize("kind", ["binomial", "gaussian"])
def test_intervals_cover_the_true_coefficients(kind):
    found = measure_coverage(kind, 5000, total_noise(4.0, masked=False), studies=20)
    assert found["withheld"] <= 0.05
    assert found["coverage"] >= 0.88


@pytest.mark.lengthy
@pytest.mark.parametrize(("epsilon", "masked", "least"), [(4.0, False, 0.93), (1.0, True, 0.90)])
def test_coverage_of_logistic_regression_in_200_studies(epsilon, masked, least):
    found = measure_coverage("binomial", 5000, total_noise(epsilon, masked), studies=200)
    assert found["withheld"] <= 0.05
    assert found["coverage"] + 2 * found["error"] >= least


def test_survival_bands_cover_and_the_predicted_risk_matches_the_true_one():
    found = measure_coverage("survival", 5000, total_noise(4.0, masked=False), studies=15)
    assert found["bands"] >= 0.9
    assert 0.8 <= min(found["risk_ratio"]) <= max(found["risk_ratio"]) <= 1.25


def test_poisson_intervals_are_withheld_where_they_would_not_cover():
    assert measure_coverage("poisson", 5000, total_noise(1.0, masked=True), studies=30)["withheld"] > 0.95


def fit(rows, noise_sd):
    sites = simulate_sites("binomial", [rows])
    return estimate(fit_sites(simulated_table("binomial"), sites, noise_sd, np.random.default_rng(1)))


def test_more_noise_widens_every_interval():
    quiet, loud = ([each.standard_error for each in fit(5000, sd).coefficients] for sd in (0.01, 9.0))
    assert (np.array(loud) > 1.05 * np.array(quiet)).all()


def test_intervals_are_withheld_with_a_reason_where_the_noise_is_too_large():
    results = fit(500, total_noise(1.0, masked=False))
    assert "the noise is too large" in results.withheld
    assert len(results.coefficients) == 8
    assert {(each.standard_error, each.low, each.ratio_high, each.p_value) for each in results.coefficients} == {
        (None,) * 4
    }
