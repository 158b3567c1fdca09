"""The fast ways to count and parse agree with the plain ones, also in their order."""

from collections import Counter

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from fedbucket.tables.detect.counting import count_rows, list_frequent, pool_counts
from fedbucket.tables.formats.normalising import parse_number, parse_numbers

VALUES = st.lists(st.integers(0, 6))
CELLS = st.sampled_from(["1", " 2.5", "1.234", "1,234", "1_000", "inf", "nan", "1e999", "", "$5", "-0"])


@given(st.lists(VALUES, min_size=1), st.integers(1, 6))
def test_counts_are_those_of_counter(lists, least_rows):
    parts = [count_rows(values, [1] * len(values)) for values in lists]
    expected = Counter(value for values in lists for value in values)
    assert list(pool_counts(parts).items()) == list(expected.items())
    assert list_frequent(parts, least_rows) == {value for value, rows in expected.items() if rows >= least_rows}


@given(st.lists(CELLS, max_size=4), st.sampled_from([",", ".", ""]))
def test_no_cell_changes_how_another_is_parsed(cells, thousands):
    np.testing.assert_array_equal(parse_numbers(cells, thousands), [parse_number(cell, thousands) for cell in cells])
