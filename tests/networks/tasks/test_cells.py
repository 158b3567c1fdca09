"""A cell's number depends on that cell alone."""

import datetime
from decimal import Decimal
from math import inf, nan

import numpy as np
import pandas as pd
import polars as pl
import pytest

from fedbucket.networks.tasks.cells import INVALID_CODE, read_numbers, to_codes, warn_of_cells


def read(column):
    return read_numbers(column, is_private=True)


@pytest.mark.parametrize("form", [pd.Series, pl.Series, pd.DataFrame, pl.DataFrame])
def test_text_that_spells_a_number_is_that_number(form):
    numbers = read(form(["1.5", " -2 ", "1e3", "TRUE", "fAlSe", "inf", "", None, "unknown", "1,5", "1_000"]))
    np.testing.assert_equal(numbers.values.ravel(), [1.5, -2, 1000, 1, 0, inf, nan, nan, nan, nan, nan])
    assert numbers.text_counts == [3]


@pytest.mark.parametrize(
    "column",
    [
        *(pd.Series([1, 0, None], dtype=dtype) for dtype in (object, float, "Int8", "boolean", "category", "string")),
        pd.Series([True, np.False_, pd.NA]),
        pd.Series([Decimal(1), "0", pd.NaT]),
        *(
            pl.Series([1, 0, None]).cast(dtype)
            for dtype in (pl.UInt8, pl.Int128, pl.Boolean, pl.String, pl.Decimal(5, 2))
        ),
        pl.Series(["1", "0", None], dtype=pl.Categorical),
    ],
)
def test_every_type_gives_the_same_numbers(column):
    for numbers in (read(column), read(column.to_frame())):
        np.testing.assert_equal(numbers.values.ravel(), [1, 0, nan])
        assert numbers.text_counts == [0]


@pytest.mark.parametrize("form", [pd.DataFrame, pl.DataFrame])
def test_a_date_or_a_list_is_no_number_and_changes_no_other_column(form):
    frame = form({"day": [datetime.datetime(2020, 1, 1)], "age": [50], "stay": [datetime.timedelta(2)], "all": [[1]]})
    np.testing.assert_equal(read(frame).values, [[nan, 50, nan, nan]])


def test_a_huge_integer_equals_its_text():
    assert read(pd.Series([10**400, "1" + "0" * 400], dtype=object)).values.tolist() == [inf, inf]


def test_only_whole_numbers_are_codes():
    assert to_codes(np.array([2**24 + 1, -1, 0.5, nan, inf, 1e30])).tolist() == [2**24 + 1, -1, *[INVALID_CODE] * 4]


def test_the_warnings_name_columns_and_no_value():
    frame = pd.DataFrame({"age": ["50", "Jane Doe"], "ward": ["a", "b"], "fine": ["1", "true"]})
    empty, text = map(str, warn_of_cells([read(frame)]))
    assert "No value is a number in 'ward'." in empty
    assert "fedbucket stop" in empty
    assert "'age' (1 of 2 rows) and 'ward' (2 of 2 rows)." in text
    assert "ε may not hold" in text
    assert "Read a file without guessing" in text
    assert "Jane" not in empty + text
