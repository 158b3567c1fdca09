"""The fast count of concordant pairs equals the comparison of all pairs."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedbucket.table_models.evaluation.concordance import count_concordant


@pytest.mark.lengthy
@given(st.lists(st.tuples(st.integers(-9, 9), st.integers(0, 6), st.booleans()), max_size=60))
def test_counts_and_variance_match_the_definition(rows):
    risks, times, events = np.array(rows, float).reshape(-1, 3).T
    outlives = (times > times[:, None]) | ((times == times[:, None]) & (events == 0))
    pairs = events[:, None] * outlives
    wins = pairs * (1 + np.sign(risks[:, None] - risks)) / 2
    residuals = wins - pairs * wins.sum() / max(pairs.sum(), 1)
    variance = np.square(residuals.sum(axis=0) + residuals.sum(axis=1)).sum()
    assert count_concordant(risks, times, events) == pytest.approx((wins.sum(), pairs.sum(), variance))
