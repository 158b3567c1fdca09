"""The baseline table ("Table 1" of a paper) of a statistics study, compared with NumPy on the pooled rows."""

import csv
import io
import json

import numpy as np
import pytest

from benchmarks.tables.coverage import summarise_trials, tabulate_repeatedly
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.stored_tables import parse_field
from fedbucket.protocol.errors import SettingsError
from fedbucket.reports.render.downloads import format_csv
from fedbucket.table_models.statistics.baseline import baseline_table
from fedbucket.table_models.statistics.baseline_cells import BaselineTable
from fedbucket.table_models.statistics.clipped_means import rename_stored_means
from fedbucket.table_models.statistics.estimates import Counting, count_error
from fedbucket.table_models.statistics.summaries import BinnedColumn
from fedbucket.table_models.statistics.table_one import TableOne
from fedbucket.table_models.sums.learner import run_in_memory
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, PATIENTS, PRIVACY, columns_of, patients, schema, table_settings

ROWS = patients(2400, np.random.default_rng(0))
ROWS.values["age"][::10] = np.nan
RANGED = PATIENTS | {"age": {"kind": "numeric", "range": [20, 90]}, "ph": {"kind": "numeric", "range": [7, 7.8]}}


def study_of(inputs=PATIENTS, privacy=PRIVACY, **table):
    settings = table_settings(rounds=1, privacy=privacy, table=schema(inputs, model="statistics", **table))
    return Counting(settings, settings.table, settings.guarantee, count_error(settings))


def tabulate(study, seed=0):
    state = run_in_memory(study.learner, Split(ROWS, ROWS.take(slice(0))), np.random.default_rng(seed).standard_normal)
    return baseline_table(study, state)


def cells(table, column, statistic, level=""):
    """Return the cells of one line of the table: first for all rows, then for each group.

    The line that counts the rows has "" as its column.
    """
    key = (column, statistic, level)
    matching_lines = (line for line in table["lines"] if (line["column"], line["statistic"], line["level"]) == key)
    return next(matching_lines)["cells"]


def test_exact_groups_have_their_counts_and_means():
    table = tabulate(study_of(privacy={"mechanism": "none"}, baseline={"by": "y"}))
    assert table["groups"] == ["all", "y: 0", "y: 1"]
    groups = [ROWS.take(ROWS.values["y"] == level) for level in (0, 1)]
    for index, rows in enumerate([ROWS, *groups]):
        age = rows.values["age"]
        assert cells(table, "", "count")[index]["value"] == pytest.approx(len(rows))
        assert cells(table, "age", "mean")[index]["value"] == pytest.approx(np.nanmean(age))
        missing_share = np.isnan(age).mean()
        assert cells(table, "age", "missing")[index]["share"] == pytest.approx(missing_share)
        ward_b_count = (rows.values["ward"] == 1).sum()
        assert cells(table, "ward", "count", "b")[index]["value"] == pytest.approx(ward_b_count)
        for statistic, share in {"lower quartile": 0.25, "median": 0.5, "upper quartile": 0.75}.items():
            assert cells(table, "age", statistic)[index]["value"] == pytest.approx(np.nanquantile(age, share), abs=1.5)


def test_a_mean_that_is_clipped_in_one_group_names_its_limits(generator):
    study = study_of({"dose": {"kind": "numeric", "range": [0, 10]}}, baseline={"by": "y"})
    is_treated = np.arange(40_000) < 2000
    doses = generator.uniform(0, 10, 40_000)
    doses[:200] = 100  # a tenth of the treated rows, but only 0.5 % of all rows
    rows = columns_of(dose=doses, y=is_treated)
    state = run_in_memory(study.learner, Split(rows, rows.take(slice(0))), generator.standard_normal)
    table = parse_field(BaselineTable, baseline_table(study, state), "baseline")
    labels = [row.label for row in TableOne(table, Names(study.settings)).tabulate("baseline", "").rows]
    assert any(label.startswith("Mean, clipped at 0 and 10") for label in labels)


def test_a_mean_within_an_agreed_range_is_the_mean():
    table = tabulate(study_of(RANGED | {"age": {"kind": "numeric", "range": [0, 150]}}, baseline={"by": "y"}))
    assert cells(table, "age", "mean")[0]["value"] == pytest.approx(np.nanmean(ROWS.values["age"]), abs=5)


def test_a_mean_that_may_hide_an_outlier_names_its_limits_in_every_form(generator):
    study = study_of({"hours": NUMERIC}, baseline={})
    hours = generator.lognormal(0.8, 0.7, 5400)
    hours[0] = 60_000
    rows = columns_of(hours=hours, y=np.arange(5400) % 2)
    state = run_in_memory(study.learner, Split(rows, rows.take(slice(0))), generator.standard_normal)
    content = baseline_table(study, state)
    (cell,) = cells(content, "hours", "clipped mean")
    assert cell["low"] < hours.clip(cell["clipped_low"], cell["clipped_high"]).mean() < cell["high"]

    table = parse_field(BaselineTable, content, "baseline")
    name = f"ean, clipped at {cell['clipped_low']:g} and {cell['clipped_high']:g}"
    assert any(name in row.label for row in TableOne(table, Names(study.settings)).tabulate("baseline", "").rows)
    assert f"hours: m{name}" in format_csv(table.to_estimates())
    assert "hours,clipped mean," in format_csv(table.to_data("baseline"))

    as_stored_before = parse_field(BaselineTable, json.loads(json.dumps(content).replace("clipped mean", "mean")), "")
    assert rename_stored_means(as_stored_before, study.table) == table


def skewed_rows(count, generator):
    """Return three laboratory columns, a column that is mostly zero, and a column far from 0.

    About half of the laboratory values are small integers. The others have a long upper tail.
    """
    labs = {
        f"lab{index}": np.where(
            generator.random(count) < 0.5, generator.integers(8, 15, count), generator.lognormal(5.5, 1.5, count)
        )
        for index in range(3)
    }
    gains = np.where(generator.random(count) < 0.85, 0.0, generator.pareto(1.2, count) * 1000)
    return columns_of(**labs, gains=gains, level=generator.normal(-3e5, 2e3, count), y=generator.random(count) < 0.4)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("row_count", "epsilon", "min_released_share"), [(300, 1.0, 0.0), (300, 4.0, 0.4), (2400, 4.0, 0.9)]
)
def test_intervals_cover_skewed_columns(row_count, epsilon, min_released_share):
    rows = skewed_rows(row_count, np.random.default_rng(1))
    table = schema({name: NUMERIC for name in rows.values if name != "y"})
    settings = table_settings(privacy=PRIVACY | {"epsilon": epsilon}, table=table)
    summaries = summarise_trials(list(tabulate_repeatedly(settings, rows, runs=30, seed=0)))
    for summary in summaries.values():
        if summary["figures"] >= 30:  # enough to estimate the coverage
            assert summary["coverage"] >= 0.9, summaries
    # "given" is the share of figures that were released.
    assert min(summary["given"] for summary in summaries.values()) >= min_released_share, summaries


@pytest.mark.parametrize("edges", [[1e-3, 2e-3, 3e-3], [8.0, 9.0, 10.0], [0.0, 1e6, 2e6]])
def test_misplaced_bins_withhold_mean_and_upper_quartile(edges):
    values = skewed_rows(500, np.random.default_rng(2)).values["lab0"]
    counts = np.bincount(np.searchsorted(edges, values, "right"), minlength=4).astype(float)
    summary = BinnedColumn(np.array(edges), counts, noise_sd=5.0).summarise()
    # A withheld figure is replaced by the text of its reason.
    assert "agree on a range" in summary.mean
    assert "agree on a range" in summary.quantiles[0.75]


def test_a_mean_names_its_range_and_the_share_outside_it():
    inputs = RANGED | {"age": {"kind": "numeric", "range": [20, 50]}}
    ages = ROWS.values["age"]
    (cell,) = cells(tabulate(study_of(inputs, baseline={}, method=2)), "age", "clipped mean")
    assert (cell["clipped_low"], cell["clipped_high"]) == pytest.approx((20, 50))
    clipped_mean = np.nanmean(ages.clip(20, 50))
    assert cell["value"] == pytest.approx(clipped_mean, abs=3 * cell["noise"])
    share_outside = (ages > 50).sum() / np.isfinite(ages).sum()
    assert cell["outside"] == pytest.approx(share_outside, abs=3 * cell["outside_noise"])
    assert cell["noise"] < 0.3


def test_empty_learned_level_has_no_mean_and_no_name():
    """A *learned* column's levels come from one site's data and are not agreed yet, so their names may be sensitive."""
    inputs = RANGED | {"ward": {"kind": "category", "levels": ["a", "b", "c", "secret"]}}
    table = tabulate(study_of(inputs, baseline={"by": "ward"}, learned=["ward"]))
    assert table["groups"][-1] == "ward: (other or missing)"
    assert cells(table, "age", "mean")[-1] == {}  # a withheld cell
    assert "secret" not in str(table)


def test_plan_is_unchanged_without_a_baseline_section():
    """The plan is a single round of histograms, with 137 sums and the whole privacy budget."""
    learner = study_of(RANGED).learner
    assert [(planned.size, planned.share) for planned in learner.plan] == [(137, 1.0)]
    assert "statistics.groups" not in learner.initial_state()


def test_groups_must_be_the_levels_of_a_category():
    with pytest.raises(SettingsError, match="expected a category"):
        study_of(baseline={"by": "age"})


def test_names_stay_text_in_the_csv():
    table = tabulate(study_of(RANGED | {"ward": {"kind": "category", "levels": ["=1+1", "<b>", "c"]}}))
    baseline = parse_field(BaselineTable, table, "baseline")
    csv_text = format_csv(baseline.to_data("baseline"))
    rows = {row["level"]: row for row in csv.DictReader(io.StringIO(csv_text))}
    # The added apostrophe stops a spreadsheet from running the name as a formula.
    assert float(rows["'=1+1"]["share"]) == pytest.approx(1 / 3, abs=0.05)


def test_quantile_beyond_an_agreed_range_advises_a_wider_range():
    """The last count is of the rows beyond the last edge. They are a fifth of all rows, and so hold the quantile."""
    column = BinnedColumn(np.array([0.0, 1.0, 2.0]), np.array([0.0, 400.0, 400.0, 200.0]), noise_sd=5.0)
    assert "widen the range" in column.summarise(is_agreed=True).quantiles[0.95]
