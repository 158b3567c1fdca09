"""A private regression names an input whose range the noise hides, and does not judge new rows by that range."""

import math

import numpy as np
import pandas as pd
import pytest

from benchmarks.tables.regression import fit_sites, total_noise
from fedbucket.table_models.regression.output.notes import list_warnings
from fedbucket.table_models.regression.planning.from_files import propose_regression
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.table_model import RegressionTableModel
from fedbucket.tables.rows.columns import read_split
from fedbucket.tables.schema.sites import Sites


def test_only_a_hidden_range_is_named_and_left_unchecked(tmp_path):
    random = np.random.default_rng(0)
    fees = [*range(1000, 1005), *[0] * 1495]
    file = tmp_path / "loans.csv"
    pd.DataFrame({"age": random.normal(50, 10, 1500), "fees": fees, "late": [0, 1] * 750}).to_csv(file, index=False)
    request = RegressionRequest(inputs=("age", "fees"), site_effects=False)
    table = propose_regression(Sites([file]), "late", None, request).table
    rows = read_split(file, table, per_person=False).training

    model = fit_sites(table, [rows], total_noise(4, masked=False, clients=3), random)

    assert model.hidden_ranges == ["fees"]
    assert model.ranges["fees"] == (-math.inf, math.inf)
    assert 70 < model.ranges["age"][1] < 200
    assert any("hides the range of" in str(notice) and "fees" in str(notice) for notice in list_warnings(model))
    scorer = RegressionTableModel(model, "private", is_fitted=True)
    assert list(scorer.known_ranges) == ["age"]
    low, high = scorer.known_ranges["age"]
    assert -10 < low < 30
    assert 65 < high < 110
    with pytest.warns(UserWarning, match="'age' is outside the learned range"):
        scorer.predict_proba(pd.DataFrame({"age": [-50.0], "fees": [0.0]}))
