"""Private statistics of a column that is mostly 0 have the size of its values, or are withheld."""

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.reports.runs.folder import read_folder
from fedbucket.table_models.statistics.estimates import apply_private_ranges, plan_statistics_study
from fedbucket.table_models.statistics.summaries import BinnedColumn
from fedbucket.table_models.sums.learner import run_in_memory
from fedbucket.tables.rows.columns import read_split
from tests.support.learners.table_studies import cli

ROWS = pd.DataFrame({"fees": [*range(100, 105), *[0] * 1495], "late": [0, 1] * 750})


@pytest.mark.parametrize("last_edge", [2e-12, 1e-6])
def test_a_mean_that_clips_all_but_the_zeros_is_withheld(last_edge):
    column = BinnedColumn(np.array([0, 1e-12, last_edge]), np.array([0.0, 1600, 5, 150]), noise_sd=10)
    assert "other than 0" in column.summarise().mean
    assert column.summarise().quantiles[0.5].value == 0


def test_a_sparse_mean_is_given_if_the_bins_hold_the_values():
    column = BinnedColumn(np.array([0, 1e-12, 10, 30]), np.array([0.0, 1800, 0, 200, 0]), noise_sd=10)
    assert column.summarise().mean.value == pytest.approx(2)


def draft(folder, model):
    ROWS.to_csv(folder / "loans.csv", index=False)
    cli("new", folder / "study", "--sites", 3, "--target", "late", "--model", model, "--from", folder / "loans.csv")
    return folder / "study/federation.toml"


@pytest.mark.lengthy
def test_a_drafted_baseline_table_takes_the_newest_range_method(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert fedbucket.new(ROWS, sites=3, model="statistics").settings.table.range_method == 2


@pytest.mark.lengthy
def test_a_hidden_range_does_not_replace_the_range_in_a_draft(tmp_path):
    study = plan_statistics_study(read_folder(draft(tmp_path, "logistic")).settings, 1.0)
    rows = read_split(tmp_path / "loans.csv", study.table)
    state = run_in_memory(study.learner, rows, np.random.default_rng(0).standard_normal)
    assert "fees" in apply_private_ranges(study, state).learned
