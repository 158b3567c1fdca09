"""How `[table] version = 2` splits a table into training rows and held-out rows."""

from collections import Counter

import numpy as np
import pytest

from fedbucket.tables.checks.checking import check
from fedbucket.tables.rows import holdout
from fedbucket.tables.rows.columns import read_split
from fedbucket.tables.rows.encoding import read_rows
from fedbucket.tables.rows.holdout import held_out_rows
from tests.support.data.tables import PATIENTS, patients, table_of, write_csv


def count_rows_by_set(cells):
    """Return how often each pair (row, is held out) occurs. NaN becomes -1, so that equal rows compare equal."""
    rows = map(tuple, np.nan_to_num(cells, nan=-1).tolist())
    return Counter(zip(rows, held_out_rows(list(cells.T)), strict=True))


def test_a_fifth_of_every_group_of_identical_rows_is_held_out(generator):
    cells = generator.integers(2, size=(8000, 3)).astype(float)
    counts = count_rows_by_set(cells)
    for row in {row for row, _ in counts}:
        held_out = counts[row, True]
        training = counts[row, False]
        assert held_out / (held_out + training) == pytest.approx(0.2, abs=0.05)


@pytest.mark.parametrize("colliding", [False, True])
def test_one_more_row_in_any_place_adds_one_row_to_one_set(generator, monkeypatch, colliding):
    if colliding:  # allow only seven hash values, so that different rows share a hash
        mix = holdout._mix

        def mix_with_collisions(words):
            return mix(words) % np.uint64(7)

        monkeypatch.setattr(holdout, "_mix", mix_with_collisions)
    for _ in range(100):
        cells = generator.choice([0.0, -0.0, 1.0, np.nan], size=(60, 2))
        without_row = count_rows_by_set(np.delete(cells, generator.integers(60), axis=0))
        with_row = count_rows_by_set(cells)
        assert (with_row - without_row).total() == 1
        assert (without_row - with_row).total() == 0


def test_all_readers_agree_on_the_split(tmp_path, generator):
    table = table_of(PATIENTS, model="mlp")
    file = write_csv(tmp_path / "rows.csv", table, patients(500, generator))
    # The split must also be the same under a schema with other ranges, other levels and another model.
    ranged = {"kind": "numeric", "range": [0, 1]}
    other = table_of({"age": ranged, "ph": ranged, "ward": {"kind": "category", "levels": ["c"]}}, model="logistic")
    held_out = read_split(file, table).held_out
    np.testing.assert_array_equal(held_out.values["age"], read_split(file, other).held_out.values["age"])
    assert 70 < len(held_out) < 130  # about a fifth of 500 rows
    assert read_rows(file, other).held_out.sum() == len(held_out)
    assert check(file, table).held_out == len(held_out)
