"""The bins and counts of a private study's histograms, against the rows."""

import numpy as np
import pandas as pd
import pytest

from fedbucket.learners.kinds import kind_of
from fedbucket.table_models.statistics.estimates import plan_statistics_study
from fedbucket.table_models.sums.learner import run_in_memory
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, TableFederation, columns_of, schema, table_settings


def test_each_category_shows_its_own_counts(tmp_path):
    inputs = {"ward": {"kind": "category", "levels": ["a", "b", "c"]}}
    settings = plan_statistics_study(table_settings(table=schema(inputs)), epsilon=8.0).settings
    frame = pd.DataFrame({"ward": np.repeat(["a", "b", "c"], [100, 200, 500]), "y": np.repeat([0, 1], [700, 100])})
    federation = TableFederation(tmp_path, settings, frames=dict.fromkeys(settings.roster, frame)).run()
    kind = kind_of(settings)
    result = kind.present(kind.read_results(federation.parent_bucket, settings.total_rounds))

    tables = {table.caption: table for table in result.details}
    expected_counts = {  # of three sites
        "ward": {"a": 300, "b": 600, "c": 1500, "(other or missing)": 0},
        "y": {"0": 2100, "1": 300},
    }
    for name, expected in expected_counts.items():
        shown = {row.label: row.mark.value for row in tables[f"Distribution of {name}"].rows}
        assert shown == pytest.approx(expected, abs=20)


def test_learned_bins_leave_out_a_few_outliers_at_each_end(generator):
    bulk = generator.uniform(100, 200, 20_000)
    dose = np.append(bulk, [-1e4, 1e4] * 10)
    rows = columns_of(dose=dose, y=generator.integers(2, size=len(dose)))
    study = plan_statistics_study(table_settings(table=schema({"dose": NUMERIC}), examples=7000), epsilon=8.0)
    state = run_in_memory(study.learner, Split(rows, rows.take(slice(0))), generator.standard_normal)

    edges = study.learner.shown_edges(state)["dose"]
    assert edges[0] == pytest.approx(bulk.min(), abs=30)
    assert edges[-1] == pytest.approx(bulk.max(), abs=30)
