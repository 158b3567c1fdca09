"""A private regression's intervals contain the pooled estimate even if the outcome has a long tail.

`measure_coverage` repeats a study with new noise. A term's coverage is the share of its intervals that contain the
pooled estimate. NOISE is the standard deviation of three sites' total noise at ε = 4.
"""

import numpy as np
import pytest

from benchmarks.tables.regression import total_noise
from benchmarks.tables.regression_coverage import measure_coverage
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.private_fit.clipped_intervals import conclude
from fedbucket.table_models.regression.private_fit.clipped_newton import ClippedNewton
from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.table_models.regression.status import Withheld
from tests.support.data.tables import columns_of, table_of
from tests.support.learners.private_regression import FLAG, NOISE, fit
from tests.support.learners.regression import with_target_range


def stays(family, version):
    """Return a schema and one site's lengths of stay. One stay in 16 is an emergency, with a longer-tailed length."""
    random = np.random.default_rng(1)
    emergency = np.arange(1500) % 16 == 0
    log_days = random.normal(2, np.where(emergency, 1.2, 0.5))
    days = np.minimum(np.round(np.exp(log_days)), 120)
    table = table_of(
        {"emergency": FLAG, "insured": FLAG}, classes=0, model="glm", glm={"family": family, "version": version}
    )
    rows = columns_of(emergency=emergency, insured=random.integers(2, size=1500), y=days)
    return with_target_range(table, 0, 120), [rows]


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("family", ["gaussian", "poisson"])
def test_the_interval_covers_an_effect_in_the_tail(family):
    assert measure_coverage(*stays(family, version=3), NOISE, studies=20).by_term()["emergency: 1"] >= 0.85


@pytest.mark.lengthy
def test_zero_inflated_outcome_is_covered():
    random = np.random.default_rng(0)
    keen = random.random(700) < 0.4
    trips = np.minimum(np.round(random.lognormal(1, 1.2, 700)), 90)
    trips[~keen] = 0
    table = with_target_range(
        table_of({"keen": FLAG}, classes=0, model="glm", glm={"family": "gaussian", "version": 3}), 0, 90
    )
    coverage = measure_coverage(
        table, [columns_of(keen=keen, y=trips)], total_noise(epsilon=1.0, masked=False, clients=2), studies=20
    )
    assert coverage.by_term()["keen: 1"] >= 0.9


@pytest.mark.lengthy
def test_rare_costs_are_not_clipped_away():
    random = np.random.default_rng(0)
    frail = random.random(2500) < 0.25
    has_costs = random.random(2500) < np.where(frail, 0.08, 0.002)
    amounts = np.minimum(random.lognormal(2, 0.5, 2500), 30)
    costs = np.where(has_costs, amounts, 0.0)
    table = with_target_range(
        table_of({"frail": FLAG}, classes=0, model="glm", glm={"family": "gaussian", "version": 3}), 0, 30
    )
    assert measure_coverage(table, [columns_of(frail=frail, y=costs)], NOISE, studies=20).by_term()["frail: 1"] >= 0.85


@pytest.mark.lengthy
def test_interval_allows_for_outliers_hidden_by_noise():
    random = np.random.default_rng(0)
    treated = np.arange(4000) % 2 == 0
    visits = random.poisson(3, 4000).astype(float)
    visits[[0, 2]] = 500
    table = with_target_range(
        table_of({"treated": FLAG}, classes=0, model="glm", glm={"family": "poisson", "version": 3}), 0, 500
    )
    coverage = measure_coverage(
        table, [columns_of(treated=treated, y=visits)], total_noise(epsilon=4.0, masked=False, clients=3), studies=20
    )
    assert coverage.by_term()["treated: 1"] >= 0.85


@pytest.mark.parametrize(("share", "is_given"), [(1.0, True), (0.2, False)])
def test_low_measured_information_withholds_intervals(share, is_given):
    table, (rows,) = stays("gaussian", version=3)
    state = fit(table, rows).state
    sums = ClippedSums(Design(table))
    solution = ClippedNewton(sums, NOISE).solve(state)
    # "late.information" is the information matrix that the late fitting rounds have measured.
    conclusion = conclude(sums, {**state, "late.information": share * state["late.information"]}, solution)
    has_interval = conclusion["model.withheld"] == Withheld.GIVEN  # the code for "not withheld"
    assert has_interval.tolist() == [is_given] * 3  # the intercept and the two inputs


@pytest.mark.parametrize(("version", "warns"), [(2, True), (3, False)])
def test_only_a_result_of_version_2_warns_of_long_tails(version, warns):
    table, (rows,) = stays("gaussian", version)
    notes = estimate(fit(table, rows)).notes
    has_warning = any("long tail" in note for note in notes)
    assert has_warning == warns
