"""CI's sample of a grid leaves out no value of a parameter."""

from itertools import product

import pytest

from tests.support.sampling import choose_covering


@pytest.mark.parametrize("sizes", [(5,), (2, 4), (6, 3, 2)])
def test_every_value_occurs_in_as_few_cases_as_possible(sizes):
    cases = [set(enumerate(values)) for values in product(*map(range, sizes))]
    chosen = [cases[index] for index in choose_covering(cases)]
    assert set().union(*chosen) == set().union(*cases)
    assert len(chosen) == max(sizes)
