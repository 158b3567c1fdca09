"""A private validation of a long-tailed outcome gives intervals that cover, or none."""

from itertools import product

import numpy as np
import pandas as pd
import pytest

from benchmarks.tables.error_coverage import COST_RANGE, make_ranged_table, measure_coverage, simulate_costs
from benchmarks.tables.r2_coverage import evaluate_r2
from benchmarks.tables.validation import ALL, run_study
from fedbucket.learners.results.intervals import Estimate
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.validation.file_checks import ExclusionCounts
from fedbucket.table_models.validation.outcomes import OUTSIDE_RANGE
from fedbucket.table_models.validation.proposal import ValidationRequest
from fedbucket.table_models.validation.values import TARGET, ValueSums
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.schema.sites import Sites


@pytest.mark.lengthy
@pytest.mark.parametrize("non_zero", [0.005, 0.1])
def test_rare_costs_with_a_range_are_covered(non_zero):
    generator = np.random.default_rng(0)
    sites = simulate_costs(6000, non_zero, generator)
    figures = measure_coverage(make_ranged_table(COST_RANGE), sites, runs=30, generator=generator)
    for name in ("mae", "mean_error", "mae, by site"):
        assert figures[name]["given"] > 0.9
        assert figures[name]["coverage"] >= 0.9


def test_clipped_costs_are_withheld():
    table = make_ranged_table(None)
    generator = np.random.default_rng(0)
    findings = run_study(table, simulate_costs(6000, 0.005, generator), 2.0, generator)
    for part in findings.values():
        assert all("`range`" in figure for figure in part.figures.values())


@pytest.mark.parametrize("agreed", [None, (0.0, 100.0)])
def test_a_light_tail_gets_all_figures_and_no_warning(agreed):
    generator = np.random.default_rng(0)
    predictions = generator.normal(50, 8, 3000)
    rows = Columns({"p": predictions, "y": predictions + generator.normal(0, 6, 3000)}, np.ones(3000))
    findings = run_study(make_ranged_table(agreed), {"a": rows}, 2.0, generator)[ALL]
    assert all(isinstance(figure, Estimate) for figure in findings.figures.values())
    assert " clipped at " not in " ".join(findings.notes)


def test_r2_allows_for_outliers_that_are_predicted_well():
    generator = np.random.default_rng(0)
    predictions = generator.normal(0, 0.6, 2000)
    predictions[:12] = 6.5  # about three times the clipping limit
    outcomes = predictions + generator.normal(0, 0.55, 2000)
    exact = 1 - np.mean((outcomes - predictions) ** 2) / outcomes.var()
    estimates = [evaluate_r2(outcomes, predictions, 2.2, generator) for _ in range(100)]
    assert np.mean([r2.high > exact for r2 in estimates if r2]) >= 0.9


@pytest.mark.lengthy
@pytest.mark.parametrize(("non_zero", "high"), [(0.005, 2000.0), (0.02, 5000.0), (0.12, 12_000.0)])
def test_a_range_that_misses_a_few_costs_gives_no_wrong_interval(non_zero, high):
    generator = np.random.default_rng(0)
    sites = simulate_costs(6000, non_zero, generator)
    figures = measure_coverage(make_ranged_table((0.0, high)), sites, runs=40, generator=generator)
    assert min(figure.get("coverage", 1) for figure in figures.values()) >= 0.9


def test_costs_outside_the_range_withhold_the_figures_of_every_site():
    generator = np.random.default_rng(0)
    sites = simulate_costs(6000, 0.02, generator)
    sites["without costs"] = simulate_costs(3000, 0, generator)["a"]
    for part in run_study(make_ranged_table((0.0, 3000.0)), sites, 2.0, generator).values():
        assert set(part.figures.values()) == {OUTSIDE_RANGE}


def test_a_range_that_covers_the_costs_gets_no_warning():
    generator = np.random.default_rng(0)
    findings = run_study(make_ranged_table(COST_RANGE), simulate_costs(6000, 0.02, generator), 2.0, generator)[ALL]
    assert isinstance(findings.figures["mae"], Estimate)
    assert " clipped at " not in " ".join(findings.notes)


@pytest.mark.parametrize("limit", [-1.0, 0.0, 1.0, 1e300])
@pytest.mark.parametrize("scale", [-1.0, 0.0, 1.0, 1e300])
def test_the_second_count_keeps_a_row_within_norm_one(limit, scale):
    sums = ValueSums(make_ranged_table(COST_RANGE), is_noised=True)
    state = sums.initial_state() | {"evaluation.threshold": np.array([limit]), TARGET: np.array([0.0, scale])}
    for outcome, prediction in product([-1e308, 0.0, 1.0, 5.0, np.inf], repeat=2):
        row = Columns({"y": np.array([outcome])}, np.ones(1))
        assert np.linalg.norm(sums.measure(state, np.array([[prediction]]), row)) <= 1 + 1e-12


@pytest.mark.parametrize(("largest", "is_warned"), [(5001, False), (9000, True)])
def test_a_site_is_warned_of_outcomes_far_outside_the_range(largest, is_warned):
    counts = ExclusionCounts(make_ranged_table((0.0, 5000.0)))
    counts.add(Columns({"y": np.array([0.0, 5000, largest]), "p": np.ones(3)}, np.ones(3)))
    assert any("outside the agreed range in 1 of" in text for _, text in counts.list_remarks()) == is_warned


def test_new_names_the_files_with_mostly_zero_costs_once(tmp_path):
    for name, rows in simulate_costs(3000, 0.05, np.random.default_rng(0)).items():
        pd.DataFrame(rows.values).to_csv(tmp_path / f"{name}.csv", index=False)
    sites = Sites(sorted(tmp_path.glob("*.csv")))
    doubt = ValidationRequest(column="p").propose_from_files(sites, Scope("y")).doubtful["y"]
    assert doubt.startswith("in a.csv, b.csv and c.csv is 0")
    assert doubt.count("`range`") == 1
