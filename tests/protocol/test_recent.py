"""Finding the newest model from a guess."""

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.recent import find_newest_model_from
from fedbucket.protocol.stores.memory import MemoryStore


@pytest.mark.parametrize("federation", ["orchard", "valley.orchard"])
def test_newest_model_is_found_from_any_starting_round(federation):
    store = MemoryStore(lambda: 0.0)
    assert find_newest_model_from(store, federation, 0) is None
    # The search lists ten rounds at a time, so the models and the guesses span several groups of ten.
    for newest in range(35):
        store.create(str(keys.Model(federation, newest)), b"")
        assert {find_newest_model_from(store, federation, guess) for guess in range(45)} == {newest}
