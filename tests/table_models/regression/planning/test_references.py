"""The choice of a category's reference level."""

import pytest

from fedbucket.table_models.regression.planning.references import _find_lowest_grade


@pytest.mark.parametrize(
    ("higher", "lowest"),
    [
        ("-1 to 0", "-3 to -2"),
        ("RASS 0", "RASS −2"),
        ("(0,1]", "(-2,-1]"),
        ("grade-2", "grade-1"),
        ("40-59", "40-49"),
    ],
)
def test_lowest_grade_tells_a_minus_sign_from_a_hyphen(higher, lowest):
    assert _find_lowest_grade([higher, lowest]) == lowest
