"""Histograms and private ranges from a study's counts."""

import numpy as np
import pytest

from fedbucket.table_models.statistics.estimates import apply_private_ranges, plan_statistics_study, read_histograms
from fedbucket.table_models.statistics.whole_numbers import choose_whole_number
from tests.support.data.tables import table_settings
from tests.support.learners.histograms import with_counts


def plan_study(column, learned=()):
    columns = {"x": column, "y": {"kind": "category", "levels": ["no", "yes"]}}
    table = {"task": "classification", "target": "y", "model": "logistic", "columns": columns, "learned": learned}
    return plan_statistics_study(table_settings(table=table, train={"learning_rate": 1.0}), epsilon=1.0)


def test_column_with_a_rare_reference_level_stays_learned():
    """`learned` lists the columns whose levels or range were read from raw data.

    Private counts cannot replace those levels if they do not confirm the reference level.
    """
    study = plan_study({"kind": "category", "levels": ["a", "b"], "reference": "b"}, learned=["x"])
    counts = with_counts(study, x=[1000])  # all rows have the level "a"
    assert apply_private_ranges(study, counts) == study.table


def test_bins_that_differ_in_the_sixteenth_digit_keep_their_counts():
    study = plan_study({"kind": "numeric", "range": [1e15, 1e15 + 16]})
    state = study.learner.initial_state()
    state["statistics.counts"][:] = 100.0
    _, counts = study.learner.histograms(state)["x"]
    assert sum(read_histograms(study, state)["x"].counts.values()) == counts.sum()


@pytest.mark.parametrize(("value", "expected"), [(9.2, 9), (9.8, 10)])
def test_a_quantile_can_be_the_top_of_a_scale(value, expected):
    assert choose_whole_number(value, 9.0, np.nextafter(10.0, 11.0)) == expected
