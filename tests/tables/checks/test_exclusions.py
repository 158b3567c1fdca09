"""A warning appears when the rows left out for a missing input have mostly low, or mostly high, outcomes."""

from types import SimpleNamespace

import numpy as np
import pytest

from fedbucket.protocol.settings import Table
from fedbucket.tables.checks.exclusions import OutcomeLosses, warn_of_many_exclusions
from fedbucket.tables.rows.columns import Columns
from tests.support.data.streaming import use_tiny_limits

NUMBER = {"kind": "numeric", "range": (0.0, 100.0)}
TABLE = Table(task="regression", target="score", model="linear", columns={"score": NUMBER, "age": NUMBER})
ROWS = 1000


def list_warnings(rows_at_maximum, lost_rows):
    """Return the warnings for a table that is sorted by score, and in which the slice `lost_rows` has no age.

    The last `rows_at_maximum` rows all have the highest score.
    """
    scores = np.concatenate([np.linspace(0, 99, ROWS - rows_at_maximum), np.full(rows_at_maximum, 100.0)])
    ages = np.full(ROWS, 50.0)
    ages[lost_rows] = np.nan
    rows = Columns({"score": scores, "age": ages}, weights=np.ones(ROWS))
    losses = OutcomeLosses(TABLE)
    losses.add(rows, usable=rows.take(~np.isnan(ages)))
    return list(losses.warn())


@pytest.mark.parametrize("rows_at_maximum", [1, 400, 800])
@pytest.mark.parametrize(("end", "lost_rows"), [("low", slice(None, 90)), ("high", slice(-90, None))])
def test_losses_at_either_end_get_a_warning(rows_at_maximum, end, lost_rows):
    (warning,) = list_warnings(rows_at_maximum, lost_rows)
    assert f"a {end} 'score'" in warning.detail


@pytest.mark.parametrize("rows_at_maximum", [1, 400, 800, ROWS])
def test_evenly_spread_losses_get_no_warning(rows_at_maximum):
    assert list_warnings(rows_at_maximum, lost_rows=slice(None, None, 5)) == []


def test_a_column_with_a_substitute_is_not_blamed():
    """`dose` has the most empty cells, but `missing = 0.0` fills them, so they exclude no row."""
    columns = {"score": NUMBER, "age": NUMBER, "dose": NUMBER | {"missing": 0.0}}
    table = Table(task="regression", target="score", model="linear", columns=columns)
    empty_cells = {"score": 0, "age": 20, "dose": 60}
    counts = {name: SimpleNamespace(missing=empty, unreadable=0) for name, empty in empty_cells.items()}
    checked = SimpleNamespace(rows=100, excluded=0, without_target=0, columns=counts)
    (warning,) = warn_of_many_exclusions(table, [checked], incomplete=20)
    assert "'age'" in warning.detail
    assert "'dose'" not in warning.detail


def test_outcomes_spill_into_the_scratch_folder_of_the_site(monkeypatch, tmp_path):
    use_tiny_limits(monkeypatch, tmp_path)
    scratch = tmp_path / "encrypted"
    rows = Columns({"score": np.linspace(0, 99, ROWS), "age": np.ones(ROWS)}, weights=np.ones(ROWS))
    losses = OutcomeLosses(TABLE, str(scratch))
    losses.add(rows, usable=rows)
    losses.add(rows, usable=rows)  # this moves the first outcomes to disk
    assert scratch.is_dir()
