"""A change in how a site reads a column's values is detected after the study's approval."""

import pytest

from fedbucket.client.consortium.declarations import Declarations, compare_declarations

APPROVED = {"dose": {"decimal": ",", "missing": ["-9"]}}


def list_changes(columns):
    return list(compare_declarations(Declarations(columns=APPROVED), Declarations(columns=columns)))


def test_the_same_declarations_have_no_changes():
    assert list_changes(APPROVED) == []


@pytest.mark.parametrize(
    ("columns", "facts"),
    [
        ({"dose": {"decimal": ",", "missing": ["-99"]}}, ["`missing`", "'dose'", 'was ["-9"]', 'is ["-99"]']),
        ({"dose": {"missing": ["-9"]}}, ["`decimal`", "'dose'", 'was ","', "is not set"]),
        (APPROVED | {"age": {"missing": ["0"]}}, ["`missing`", "'age'", "was not set", 'is ["0"]']),
    ],
    ids=["changed", "removed", "added"],
)
def test_only_the_setting_that_differs_is_reported(columns, facts):
    (change,) = list_changes(columns)
    for fact in facts:
        assert fact in change
