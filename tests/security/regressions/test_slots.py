"""Slots bound the influence of one row, and the controls without slots exceed that bound."""

from tests.security.regressions.count import right_answers
from tests.security.regressions.neighbours import BROKEN, compare_neighbours
from tests.security.regressions.place import clipped_sum


def test_one_row_changes_the_sum_by_at_most_the_clip_norm():
    report = compare_neighbours("place", clipped_sum)
    assert report["seen"] <= 1.001  # with a margin for the comparison's own rounding
    assert report["control"] > BROKEN


def test_one_row_changes_the_correct_count_by_at_most_one():
    report = compare_neighbours("count", right_answers)
    assert report["seen"] <= 1
    assert report["control"] > BROKEN
