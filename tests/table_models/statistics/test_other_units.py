"""A consortium's baseline table withholds a number if the released figures show that a site has another unit."""

import numpy as np
import pytest

from fedbucket.table_models.statistics.methods import choose_learner
from fedbucket.table_models.statistics.other_units import find_other_units
from fedbucket.table_models.sums.learner import run_in_memory, study_of
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import PRIVACY, columns_of, schema, table_settings

EXACT = {"mechanism": "none"}


def count(values, privacy, generator, **column):
    table = schema({"x": {"kind": "numeric"} | column}, model="statistics", baseline={})
    learner = choose_learner(study_of(table_settings(rounds=1, privacy=privacy, table=table)))
    rows = columns_of(x=values, y=np.arange(len(values)) % 2)
    normals = None if privacy == EXACT else generator.standard_normal
    return learner, run_in_memory(learner, Split(rows, rows.take(slice(0))), normals)


def convert(generator, share, factor, rows=2400):
    haemoglobin = generator.normal(13, 2, rows)
    haemoglobin[: round(share * rows)] *= factor
    return haemoglobin


@pytest.mark.parametrize("privacy", [EXACT, PRIVACY], ids=["exact", "private"])
@pytest.mark.parametrize(("share", "factor"), [(0.33, 10), (0.33, 0.01), (0.12, 1000), (0.6, 10)])
def test_a_site_with_another_unit_is_found(generator, privacy, share, factor):
    assert find_other_units(*count(convert(generator, share, factor), privacy, generator)) == {"x"}


@pytest.mark.parametrize(("share", "factor"), [(0.02, 100), (0.15, 0.001)])
def test_exact_figures_show_a_small_site(generator, share, factor):
    assert find_other_units(*count(convert(generator, share, factor), EXACT, generator)) == {"x"}


def test_exact_figures_show_a_code_that_distorts_mainly_the_spread(generator):
    body_mass = np.append(generator.normal(30, 7, 5930).clip(15), [999] * 70)
    assert find_other_units(*count(body_mass, EXACT, generator)) == {"x"}


def test_a_confirmed_unit_is_not_withheld(generator):
    assert find_other_units(*count(convert(generator, 0.33, 10), EXACT, generator, same_unit=True)) == set()


@pytest.mark.parametrize("privacy", [EXACT, PRIVACY], ids=["exact", "private"])
@pytest.mark.parametrize(
    "draw",
    [
        lambda generator: generator.lognormal(6, 1.8, 2400),
        lambda generator: generator.uniform(0, 100, 2400),
        lambda generator: (generator.random(2400) < 0.4) * generator.normal(900, 100, 2400),
        lambda generator: np.append(generator.normal(13, 2, 2399), 1e6),
        lambda generator: convert(generator, 0.33, 3),
    ],
    ids=["long tail", "from 0", "mostly 0", "one outlier", "threefold"],
)
def test_sound_columns_are_not_withheld(generator, privacy, draw):
    assert find_other_units(*count(draw(generator), privacy, generator)) == set()


def test_the_sites_own_medians_show_what_a_long_tail_hides(generator):
    north, south = generator.lognormal(6, 1.8, (2, 1200))
    learner, total = count(np.append(north, 20 * south), EXACT, generator)
    sites = [count(values, EXACT, generator)[1] for values in (north, 20 * south)]
    assert find_other_units(learner, total) == set()
    assert find_other_units(learner, total, sites) == {"x"}
