"""Plots of effects keep the order of ordered levels, and do not magnify small site effects."""

import pytest

from fedbucket.learners.results.level_order import order_levels
from fedbucket.learners.results.names import Names
from fedbucket.table_models.evaluation.column_effects import Effect, PairEffect, SiteEffect
from fedbucket.table_models.evaluation.effect_figures import present_effects, present_pairs, present_sites
from tests.support.data.tables import PATIENTS, schema, table_settings


def make_effect(levels, values):
    values = tuple((float(value),) for value in values)
    return Effect(column="ward", kind="category", importance=1.0, at=tuple(levels), values=values, otherwise=None)


def plot_levels(levels, values):
    settings = table_settings()
    (figure,), _ = present_effects([make_effect(levels, values)], settings.table, Names(settings))
    return [label for label, _ in figure.plots[0].rows]


@pytest.mark.parametrize(
    "levels",
    [
        ["absent", "taken"],
        ["no", "yes", ""],
        ["-1", "0", "2", "10"],
        ["<18", "18-64", "65+", "unknown"],
        ["none", "1-2", "3 or more"],
        ["5 mg", "10 mg", "100 mg"],
        ["T1", "T2", "T10"],
        ["Stage I", "Stage IIA", "Stage IIB", "Stage IV", "Stage IX"],
        ["A", "B", "C"],
        ["low", "medium", "high"],
        ["mild", "moderate", "severe"],
        ["never", "former", "current"],
    ],
    ids="/".join,
)
def test_sorted_levels_regain_their_order(levels):
    assert order_levels(sorted(levels)) == levels


@pytest.mark.parametrize("levels", [["no", "yes"], ["0", "1", "2"], ["school", "college", "doctorate"]])
@pytest.mark.parametrize("sign", [1, -1])
def test_opposite_effects_have_the_same_order(levels, sign):
    assert plot_levels(levels, [sign * rank for rank in range(len(levels))]) == levels


@pytest.mark.parametrize("levels", [["cardiology", "oncology", "surgery"], ["E11", "I10", "J45"]])
def test_unordered_levels_are_sorted_by_effect(levels):
    first, second, third = levels
    assert plot_levels(levels, [0, 1, -1]) == [second, first, third]


def test_heat_map_orders_levels_with_their_values():
    levels = {"risk": ("high", "low", "medium"), "dose": ("10", "20", "5")}
    columns = {name: {"kind": "category", "levels": list(at)} for name, at in levels.items()}
    settings = table_settings(table=schema(columns))
    values = ((8, 9, 7), (2, 3, 1), (5, 6, 4))
    pair = PairEffect(columns=tuple(levels), importance=1.0, at=tuple(levels.values()), values=values)
    (figure,), _ = present_pairs([pair], settings.table, Names(settings))
    (plot,) = figure.plots
    assert plot.rows == ("low", "medium", "high")
    assert plot.columns == ("5", "10", "20")
    assert plot.values == ((1, 2, 3), (4, 5, 6), (7, 8, 9))


def test_long_scale_shows_its_largest_effects_in_order():
    levels = sorted(map(str, range(20)))
    assert plot_levels(levels, map(int, levels)) == [str(level) for level in range(4, 20)]


@pytest.mark.parametrize(("classes", "column_effect", "limit"), [(2, 0.01, 0.25), (2, 1.5, 1.5), (0, 40, 40)])
def test_small_site_effects_look_small(classes, column_effect, limit):
    settings = table_settings(table=schema(PATIENTS, classes))
    sites = [SiteEffect(site="a", values=(0.0075,)), SiteEffect(site="b", values=(-0.0075,))]
    columns = [make_effect("ab", [-column_effect, column_effect])]
    (figure,) = present_sites(sites, settings.table, Names(settings), columns)
    assert figure.plots[0].axis.limits == (-limit, limit)
