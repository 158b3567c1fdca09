"""A site's private state, and an empty ledger in it."""

import pytest

from fedbucket.client.ledger.ledger import Ledger
from tests.support.stores.buckets import Bucket, Clock


@pytest.fixture
def state():
    return Bucket(Clock())


@pytest.fixture
def ledger(state):
    ledger = Ledger(state, "data")
    ledger.open("example", "add-or-remove", bytes(32))
    return ledger
