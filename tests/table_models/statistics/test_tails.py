"""The interval of a private mean is for the unclipped values, also with a long tail."""

import re
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.tables.mean_coverage import describe_once, name_shape, summarise_means
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.stored_tables import parse_field
from fedbucket.table_models.statistics.baseline import baseline_table
from fedbucket.table_models.statistics.baseline_cells import BaselineTable
from fedbucket.table_models.statistics.estimates import Counting, count_error
from fedbucket.table_models.statistics.summaries import BinnedColumn
from fedbucket.table_models.statistics.table_one import TableOne
from fedbucket.table_models.sums.learner import run_in_memory
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, PRIVACY, columns_of, schema, table_settings

SHAPES = {
    "costs": lambda generator: generator.lognormal(7, 1.4, 50_000),
    "debts": lambda generator: -generator.lognormal(7, 1.4, 50_000),
    "mostly 0": lambda generator: generator.binomial(1, 0.3, 50_000) * generator.lognormal(7, 1.2, 50_000).round(),
    "heights": lambda generator: generator.normal(170, 9, 50_000),
}


def measure(shape):
    generator = np.random.default_rng(0)
    columns = {f"column{index}": SHAPES[shape](generator) for index in range(5)}
    trials = []
    for rows in [3000, 20_000] * 6:
        trials += describe_once(columns, rows, has_groups=True, generator=generator)
    return {part: summarise_means([trial for trial in trials if trial.part == part]) for part in ("all", "groups")}


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("shape", ["costs", "debts", "mostly 0"])
def test_long_tails_are_covered_overall_and_in_groups(shape):
    for summary in measure(shape).values():
        assert summary["given"] > 0.8
        assert summary["coverage"] >= 0.9


@pytest.mark.lengthy
def test_symmetric_columns_keep_their_margin():
    for summary in measure("heights").values():
        assert summary["coverage"] >= 0.88
        assert summary["widening"] <= 1.05


@pytest.mark.parametrize(("beyond", "is_extended"), [(0.0, False), (80.0, True)])
def test_an_agreed_range_gets_an_allowance_only_if_rows_lie_outside(beyond, is_extended, monkeypatch):
    column = BinnedColumn(np.arange(6.0), np.array([0, 3000, 900, 400, 200, 100, beyond]), noise_sd=10.0)
    mean = column.summarise(is_agreed=True).mean
    monkeypatch.setattr("fedbucket.table_models.statistics.summaries.allow_for_tail", lambda mean, *_: mean)
    plain = column.summarise(is_agreed=True).mean
    assert (mean.value, mean.low) == (plain.value, plain.low)
    assert (mean.high > plain.high) == is_extended


def test_without_noise_there_is_no_allowance():
    column = BinnedColumn(np.arange(4.0), np.array([0, 3000, 900, 100, 0.0]), noise_sd=0.0)
    lower_edges_mean = (900 + 2 * 100) / 4000
    assert column.summarise().mean.ends == pytest.approx((lower_edges_mean, lower_edges_mean + 1))
    assert replace(column, noise_sd=30.0).summarise().mean.high > lower_edges_mean + 1


def describe_costs(sites):
    """Return the costs, and a table with a copy of the results for each of `sites`."""
    generator = np.random.default_rng(0)
    costs, heights = (SHAPES[shape](generator) for shape in ("costs", "heights"))
    rows = columns_of(cost=costs, height=heights, y=np.arange(len(costs)) % 2)
    inputs = {"cost": NUMERIC, "height": NUMERIC | {"range": [100, 240]}}
    table = schema(inputs, model="statistics", method=2, baseline={"by": "y"})
    settings = table_settings(rounds=1, privacy=PRIVACY, table=table)
    study = Counting(settings, settings.table, settings.guarantee, count_error(settings))
    state = run_in_memory(study.learner, Split(rows, rows.take(slice(0))), generator.standard_normal)
    content = baseline_table(study, state, dict.fromkeys(sites, state) or None)
    return costs, TableOne(parse_field(BaselineTable, content, "baseline"), Names(settings)).tabulate("baseline", "")


@pytest.mark.parametrize("sites", [(), ("north", "south")])
def test_a_lopsided_interval_is_printed_by_its_ends(sites):
    costs, table = describe_costs(sites)
    cost, height = (row for row in table.rows if row.label.startswith("Mean"))
    *cells, margin = cost.cells
    for cell, truth in zip(cells, [costs.mean(), costs[::2].mean(), costs[1::2].mean()] * 2, strict=False):
        value, low, high = map(float, re.fullmatch(r"(\d+) \[(\d+) to (\d+)\]", cell.replace(",", "")).groups())
        assert low < truth < high
        assert high - value > 2 * (value - low)
    assert margin == ""
    assert height.cells[-1].startswith("±")
    assert cost.label.startswith("Mean, clipped at ")


def test_the_benchmark_tells_shapes_apart():
    generator = np.random.default_rng(0)
    heights = SHAPES["heights"](generator)
    assert name_shape(heights) == "symmetric"
    assert name_shape(generator.exponential(size=5000)) == "skewed"
    assert name_shape(SHAPES["mostly 0"](generator) ** 0.5) == "mostly 0"
    assert name_shape(np.append(heights, 99_999)) == "isolated outliers"
