"""Histograms and private ranges from a study's counts."""

import numpy as np
import pytest

from fedbucket.learners.statistics.estimates import apply_private_ranges, plan_statistics_study, read_histograms
from fedbucket.learners.statistics.whole_numbers import choose_whole_number
from fedbucket.learners.superseded.fixed_histograms import bins, total
from fedbucket.protocol.settings import Table, validate
from tests.support.data.tables import table_settings


def plan_study(column, learned=()):
    columns = {"x": column, "y": {"kind": "category", "levels": ["no", "yes"]}}
    table = {"task": "classification", "target": "y", "model": "logistic", "columns": columns, "learned": learned}
    settings = table_settings().model_copy(update={"table": validate(Table, table, "test")})
    return plan_statistics_study(settings, epsilon=1.0)


def test_column_with_a_rare_reference_level_stays_learned():
    """`learned` lists the columns whose levels or range were read from raw data.

    Private counts cannot replace those levels if they do not confirm the reference level.
    """
    study = plan_study({"kind": "category", "levels": ["a", "b"], "reference": "b"}, learned=["x"])
    counts = np.zeros(total(study.table))
    counts[bins(study.table)["x"].start] = 1000  # all rows have the level "a"
    assert apply_private_ranges(study, counts) == study.table


def test_bins_that_differ_in_the_sixteenth_digit_keep_their_counts():
    study = plan_study({"kind": "numeric", "range": [1e15, 1e15 + 16]})
    counts = np.full(total(study.table), 100.0)
    histogram = read_histograms(study, counts)["x"]
    y_bins = bins(study.table)["y"]
    x_counts = counts[: y_bins.start]
    assert sum(histogram.counts.values()) == x_counts.sum()


@pytest.mark.parametrize(("value", "expected"), [(9.2, 9), (9.8, 10)])
def test_a_quantile_can_be_the_top_of_a_scale(value, expected):
    assert choose_whole_number(value, 9.0, np.nextafter(10.0, 11.0)) == expected
