"""A private summary of a short scale is withheld if the released counts show that its ends were read as missing."""

import numpy as np
import pytest

from fedbucket.table_models.statistics.lost_ends import find_lost_ends
from fedbucket.table_models.statistics.methods import choose_learner
from fedbucket.table_models.sums.learner import run_in_memory, study_of
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import PRIVACY, columns_of, schema, table_settings


def count(values, limits, generator):
    table = schema({"x": {"kind": "numeric", "range": limits}}, model="statistics", baseline={})
    learner = choose_learner(study_of(table_settings(rounds=1, privacy=PRIVACY, table=table)))
    rows = columns_of(x=values, y=np.arange(len(values)) % 2)
    return learner, run_in_memory(learner, Split(rows, rows.take(slice(0))), generator.standard_normal)


def draw_scale(generator, limits, centre, rows):
    low, high = limits
    return generator.normal(centre, (high - low) / 3, rows).clip(low, high).round()


@pytest.mark.parametrize("rows", [1000, 9000])
@pytest.mark.parametrize(
    ("limits", "centre", "lost"),
    [([0, 10], 1.6, [0, 10]), ([0, 10], 9, [0, 10]), ([1, 5], 4, [5]), ([1, 7], 2, [1]), ([-3, 3], 0, [-3, 3])],
)
def test_lost_ends_are_found(generator, limits, centre, lost, rows):
    values = draw_scale(generator, limits, centre, rows)
    values[np.isin(values, lost)] = np.nan
    assert find_lost_ends(*count(values, limits, generator)) == {"x"}


@pytest.mark.parametrize(("limits", "centre"), [([0, 10], 1.6), ([0, 10], 5), ([1, 5], 4), ([0, 1], 0.5)])
def test_values_that_are_missing_at_random_are_no_lost_ends(generator, limits, centre):
    values = draw_scale(generator, limits, centre, 9000)
    values[::3] = np.nan
    assert find_lost_ends(*count(values, limits, generator)) == set()


@pytest.mark.parametrize("limits", [[2, 8], [0, 10]])
def test_a_measurement_within_wide_limits_is_no_scale(generator, limits):
    potassium = generator.normal(4.2, 0.6, 9000)
    potassium[::3] = np.nan
    assert find_lost_ends(*count(potassium, limits, generator)) == set()


def test_an_unused_end_without_missing_values_is_not_lost(generator):
    assert find_lost_ends(*count(draw_scale(generator, [1, 5], 2, 9000), [0, 5], generator)) == set()


def test_one_sites_own_counts_show_what_the_total_hides(generator):
    complete = draw_scale(generator, [1, 5], 2, 6000)
    without_end = np.where(complete == 1, np.nan, complete)[:3000]
    learner, total = count(np.append(complete, without_end), [1, 5], generator)
    _, site = count(without_end, [1, 5], generator)
    assert find_lost_ends(learner, total) == set()
    assert find_lost_ends(learner, total, [site]) == {"x"}
