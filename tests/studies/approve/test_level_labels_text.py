"""A short review says that it leaves out some columns' labels."""

from fedbucket.studies.approve.study_text import describe_level_labels
from tests.support.data.tables import schema, table_settings

CODED = {"kind": "category", "levels": ["1", "2"], "level_labels": {"1": "no", "2": "yes"}}


def test_a_short_review_counts_the_columns_that_it_leaves_out():
    table = table_settings(table=schema(dict.fromkeys("abcde", CODED), version=2)).table
    *shown, remark = describe_level_labels(table, most_columns=3)
    assert len(shown) == 3
    assert remark.split()[-3:] == ["two", "more", "columns."]
    assert len(list(describe_level_labels(table))) == 5
