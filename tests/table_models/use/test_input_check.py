"""The notes on values that a model cannot use as written."""

from fedbucket.learners.prediction.input_check import InputCheck
from fedbucket.tables.rows.columns import parse_block
from tests.support.data.tables import table_of


def test_a_regression_allows_no_margin_around_an_agreed_range():
    table = table_of({"age": {"kind": "numeric", "range": [0, 100]}, "dose": {"kind": "numeric"}}, model="glm")
    block = {"age": ["101"], "dose": ["101"]}
    check = InputCheck(table, {"age": (0, 100), "dose": (0, 100)})
    check.add(block, parse_block(table.features, block))
    assert check.list_notes() == ["'age' is outside the agreed range (0 to 100)"]
