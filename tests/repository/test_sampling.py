"""When CI runs only a sample of a parametrized test's cases, the sample includes every value of every parameter."""

from itertools import product

import pytest

from tests.support.sampling import choose_covering, spread_out


@pytest.mark.parametrize("sizes", [(5,), (2, 4), (6, 3, 2)])
def test_every_value_occurs_in_as_few_cases_as_possible(sizes):
    # `sizes` has each parameter's number of values. A case is a set of (parameter, value) pairs.
    values_per_parameter = [range(size) for size in sizes]
    cases = [set(enumerate(combination)) for combination in product(*values_per_parameter)]
    chosen = [cases[index] for index in choose_covering(cases)]
    assert set().union(*chosen) == set().union(*cases)
    assert len(chosen) == max(sizes)


@pytest.mark.parametrize(("limit", "expected"), [(1, {2}), (2, {2, 5}), (9, {2, 3, 5, 8})])
def test_a_limit_keeps_evenly_spaced_cases(limit, expected):
    assert spread_out([2, 3, 5, 8], limit) == expected
