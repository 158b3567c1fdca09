"""The benchmark of `extract` runs both tools. Nothing is timed."""

import pytest

from benchmarks.tables.extract import compare_tools
from tests.support.servers.databases import postgres


@pytest.mark.lengthy
def test_both_tools_are_measured_on_the_same_table():
    measured = compare_tools(postgres(), rows=100, repeats=1)
    assert list(measured) == ["fedbucket extract", "pandas"]
    assert all(min(usage) > 0 for usage in measured.values())
