"""Consistency, coverage, rounding and forecasts of private baseline tables, and standardised differences."""

import json
import re

import numpy as np
import pandas as pd
import pytest

from fedbucket.learners.results.intervals import estimate_from_bounds, estimate_from_sd
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.rounding import format_by_margin, format_count, margin_of
from fedbucket.learners.results.stored_tables import parse_field
from fedbucket.protocol.settings.tables.cohort import Baseline
from fedbucket.studies.create.trial import draft_trial
from fedbucket.table_models.proposals.prediction import PredictionRequest
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.statistics import baseline_cells
from fedbucket.table_models.statistics.baseline import baseline_table
from fedbucket.table_models.statistics.estimates import plan_statistics_study
from fedbucket.table_models.statistics.table_one import TableOne
from fedbucket.table_models.sums.learner import run_in_memory
from fedbucket.table_models.sums.plans import forecast_study
from fedbucket.tables.rows.columns import read_split
from tests.support.studies.member_folders import run

pytestmark = pytest.mark.lengthy
RANDOM = np.random.default_rng(0)
PREVALENCES = {"sign0": 0.04, "sign1": 0.05, "sign2": 0.1, "sign3": 0.3, "sign4": 0.5}
FRAME = pd.DataFrame(
    {sign: RANDOM.choice(["no", "yes"], 1000, p=[1 - p, p]) for sign, p in PREVALENCES.items()}
    | {"age": RANDOM.normal(54, 12, 1000).round(), "arm": RANDOM.choice(["a", "b"], 1000, p=[0.85, 0.15])}
)


def tabulate(folder, is_private, runs):
    """Draft a study of FRAME in `folder`, and return `runs` baseline tables by arm, with new noise for each."""
    FRAME.to_csv(folder / "a.csv", index=False)
    trial = draft_trial(folder / "study", [folder / "a.csv"], PredictionRequest(), Scope("arm", is_private=is_private))
    trial.write()
    epsilon = 1.0
    study = plan_statistics_study(trial.settings, epsilon, Baseline(by="arm"))
    random = np.random.default_rng(1)
    split = read_split(folder / "a.csv", study.settings.table)
    tables = (baseline_table(study, run_in_memory(study.learner, split, random.standard_normal)) for _ in range(runs))
    baselines = (parse_field(baseline_cells.BaselineTable, table, "baseline") for table in tables)
    return [TableOne(baseline.without_empty_groups(), Names(study.settings)) for baseline in baselines]


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    return tabulate(tmp_path_factory.mktemp("baseline"), is_private=True, runs=80)


def test_levels_add_up_to_their_group_and_groups_to_the_total(tables):
    for table in tables:
        sizes = [cell.value for cell in table.baseline.lines[0].cells]  # the first line holds the groups' sizes
        for name in PREVALENCES:
            # One row per level. Column 0 counts all patients, and each further column counts one group.
            counts = np.array([[cell.value for cell in line.cells] for line in table.columns[name]])
            assert counts.min() >= 0
            np.testing.assert_allclose(counts.sum(axis=0), sizes, atol=0.01)
            overall = counts[:, 0]
            by_group = counts[:, 1:]
            np.testing.assert_allclose(by_group.sum(axis=1), overall, atol=0.01)


def test_counts_and_shares_keep_their_coverage(tables):
    groups = [FRAME, FRAME.query("arm == 'a'"), FRAME.query("arm == 'b'")]
    count_is_covered = []
    share_is_covered = []
    lines = [line for table in tables for line in table.baseline.lines if line.level in ("no", "yes")]
    for line in lines:
        for cell, rows in zip(line.cells, groups, strict=False):
            has_level = rows[line.column].to_numpy() == line.level
            count_is_covered.append(cell.low <= has_level.sum() <= cell.high)
            share_is_covered.append(cell.share_low <= has_level.mean() <= cell.share_high)
    assert 0.935 < np.mean(count_is_covered) < 0.985
    assert 0.935 < np.mean(share_is_covered) < 0.99


def test_a_level_that_nobody_has_is_rarely_called_present(tables):
    def has_false_level(table):
        """Return whether the table reports missing values, although FRAME has none."""
        rows = [row for row in table.tabulate(name="", caption="").rows if "missing" in row.label.lower()]
        counts = [cell for row in rows for cell in row.cells[:-1]]  # the last cell holds the margin of the noise
        # A count that may be zero is printed as "0 to N".
        return any(not count.startswith("0 to") for count in counts)

    assert sum(map(has_false_level, tables)) <= 4  # 5 % of the 80 tables


def test_forecast_matches_the_margins_and_gives_a_remedy(tables):
    (notice,) = forecast_study(tables[0].names.settings).notices
    # The overall share of the first level of sign4, which is near 50%.
    shares = [table.columns["sign4"][0].cells[0].share_estimate for table in tables]
    measured = np.median([100 * margin_of(share) for share in shares])
    stated_margin = re.search(r"±(?P<points>\d+) overall", notice.sentence)
    forecast = float(stated_margin["points"])  # in percentage points, like `measured`
    assert measured <= forecast <= 1.8 * measured
    assert "an agreed range" in notice.remedy


def test_a_forecast_charges_nothing(tmp_path):
    tabulate(tmp_path, is_private=True, runs=0)  # only drafts the study
    done = run("statistics", tmp_path / "study/federation.toml", "--by", "ARM", "--forecast", "--out", tmp_path / "run")
    assert "Expect margins" in done.stdout
    assert not (tmp_path / "run").exists()


@pytest.mark.lengthy
def test_json_output_keeps_the_forecast_warning(tmp_path):
    tabulate(tmp_path, is_private=True, runs=0)  # only drafts the study
    done = run("statistics", tmp_path / "study/federation.toml", "--by", "ARM", "--json", "--out", tmp_path / "run")
    assert "Expect margins" in done.stderr
    assert "columns" in json.loads(done.stdout)


@pytest.mark.parametrize(
    ("value", "margin", "text"),
    [(54.3, 12, "54"), (74.42, 0.3, "74.4"), (134, 10, "134"), (54.4, 1, "54.4"), (0, 1e-9, "0"), (2.34, 30, "2.3")],
)
def test_rounding_follows_the_margin(value, margin, text):
    """A value keeps at least two significant digits, and rounding moves it by at most a quarter of its margin."""
    assert format_by_margin(estimate_from_bounds(value, value - margin, value + margin)) == text


def test_rounded_count_does_not_exceed_its_group():
    assert format_count(estimate_from_sd(862, 60)) == "860"
    assert format_count(estimate_from_sd(826, 20), group_size=827) == "827"  # rounding to tens would give 830


def test_two_exact_groups_get_standardised_differences(tmp_path):
    (table,) = tabulate(tmp_path, is_private=False, runs=1)
    ages = FRAME.groupby("arm").age
    shares = FRAME.sign3.eq("yes").groupby(FRAME.arm).mean()
    # A standardised mean difference (SMD) divides by the root of the two groups' mean variance.
    mean_ages = ages.mean()
    age_sd = ages.var().mean() ** 0.5
    age_smd = (mean_ages["b"] - mean_ages["a"]) / age_sd
    share_variances = shares - shares**2
    share_sd = share_variances.mean() ** 0.5
    share_smd = (shares["b"] - shares["a"]) / share_sd
    assert table.differences["age", "mean", ""] == pytest.approx(age_smd)
    assert table.differences["sign3", "count", "yes"] == pytest.approx(share_smd)
    printed = table.tabulate(name="", caption="")
    assert printed.head[-1] == "SMD"
    assert {len(row.cells) for row in printed.rows} == {0, 4}  # a heading, or: overall, both arms and the SMD
