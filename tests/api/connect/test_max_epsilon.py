"""A script's `max_epsilon` also holds at the δ of the site's budget."""

import pytest

from fedbucket.api.connect.refusals import require_epsilon_within
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.settings import Budget
from tests.support.settings import PRIVATE, federation_settings

BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=100.0, delta=1e-5)
LARGE_DELTA = {"epsilon": 8.0, "delta": 1e-2}  # under Gaussian DP, this is ε = 12.87 at the budget's δ


def test_a_large_delta_does_not_pass_the_limit():
    settings = federation_settings(privacy=PRIVATE | LARGE_DELTA | {"unit": "example"})
    with pytest.raises(ConsentRefused, match=r"12\.87 at the budget's δ"):
        require_epsilon_within(12.8, BUDGET, settings)


def test_a_limit_that_equals_the_converted_epsilon_is_accepted():
    settings = federation_settings(privacy=PRIVATE | LARGE_DELTA | {"unit": "example"})
    require_epsilon_within(settings.guarantee.epsilon_at(BUDGET.delta), BUDGET, settings)


def test_an_epsilon_that_cannot_be_converted_passes_no_limit():
    dp_sgd = {"mechanism": "dp-sgd", "clip_norm": 1.0, "sampling_probability": 1.0}
    with pytest.raises(ConsentRefused, match="unknown at the budget's δ"):
        require_epsilon_within(1e6, BUDGET, federation_settings(privacy=dp_sgd | LARGE_DELTA))
