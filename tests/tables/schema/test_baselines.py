"""The names of two levels decide which one is the reference."""

import pytest

from fedbucket.tables.schema.levels import find_baseline


@pytest.mark.parametrize(
    ("baseline", "other"),
    [("standard", "non-standard"), ("wild type", "non-wild type"), ("non-smoker", "smoker"), ("control", "placebo")],
)
def test_baseline_is_found_in_either_order(baseline, other):
    assert find_baseline([baseline, other]) == baseline
    assert find_baseline([other, baseline]) == baseline
