"""What one row moves, claimed and seen: each case as its own command runs it."""

from tests.security.regressions.count import right_answers
from tests.security.regressions.neighbours import BROKEN, compared
from tests.security.regressions.place import clipped_sum


def test_one_row_less_moves_the_clipped_sum_by_the_clip_norm_at_most():
    found = compared("place", clipped_sum)
    assert found["seen"] <= 1.001
    assert found["control"] > BROKEN


def test_one_row_less_moves_the_number_of_right_answers_by_one_at_most():
    found = compared("count", right_answers)
    assert found["seen"] <= 1
    assert found["control"] > BROKEN
