"""A baseline table prints calendar years without a thousands separator."""

import re

import numpy as np
import pytest

from fedbucket.learners.results.names import Names
from fedbucket.learners.results.stored_tables import parse_field
from fedbucket.table_models.statistics.baseline import baseline_table
from fedbucket.table_models.statistics.baseline_cells import BaselineTable
from fedbucket.table_models.statistics.estimates import plan_statistics_study
from fedbucket.table_models.statistics.table_one import TableOne
from fedbucket.table_models.sums.learner import run_in_memory
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, columns_of, schema, table_settings


@pytest.mark.parametrize("privacy", [{}, {"privacy": {"mechanism": "none"}}], ids=["private", "exact"])
def test_years_have_no_separator_but_amounts_and_counts_do(privacy):
    random = np.random.default_rng(0)
    born = np.append(random.integers(1940, 1990, 5000).astype(float), np.full(1500, np.nan))
    rows = columns_of(born=born, grams=random.normal(3400, 200, len(born)), y=random.integers(2, size=len(born)))
    inputs = {"born": NUMERIC | {"range": [1900, 2020]}, "grams": NUMERIC | {"range": [2000, 5000]}}
    study = plan_statistics_study(table_settings(table=schema(inputs), **privacy), epsilon=4.0)
    state = run_in_memory(study.learner, Split(rows, rows.take(slice(0))), random.standard_normal)
    table = TableOne(parse_field(BaselineTable, baseline_table(study, state), "baseline"), Names(study.settings))

    for tabulate in (table.tabulate, table.tabulate_intervals):
        text = " ".join(cell for row in tabulate("name", "caption").rows for cell in row.cells)
        assert re.search(r"\b196\d\b", text)
        assert not re.search(r"1,9\d\d", text)
        assert re.search(r"3,[34]\d\d", text)
        assert re.search(r"1,[45]\d\d", text)  # the count of missing years
