"""Conflicts between `[table.validation]` and the table's columns."""

from types import SimpleNamespace

from fedbucket.protocol.settings.tables.validation import Score, Validation


def test_a_numeric_column_of_the_score_cannot_form_groups():
    columns = {"age": SimpleNamespace(kind="numeric"), "ill": SimpleNamespace(kind="category", levels=("no", "yes"))}
    validation = Validation(score=Score(link="logit", coefficients={"age": 0.1}), by="age")
    (conflict,) = validation.contradictions(columns, "ill")
    assert conflict.startswith('by: expected a column of kind "category"')
