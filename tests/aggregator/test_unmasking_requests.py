"""The number of storage requests that the parent makes during unmasking."""

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from tests.support.federations.masked import MaskedFederation, masked_settings
from tests.support.stores.watched import WatchedStore


def count_parent_requests(clients: int) -> int:
    """Return how many requests one instance of the parent makes while `clients` clients reveal their shares."""
    names = [f"client-{number:02}" for number in range(clients)]
    federation = MaskedFederation(masked_settings(names, quorum=clients - 1, rounds=1)).start()
    federation.deliver_until(keys.UnmaskTicket("orchard", 0))
    federation.events.clear()
    calls: list[str] = []

    def record_call(call: str) -> int:
        calls.append(call)
        return 0  # WatchedStore passes this number to `after`, which ignores it

    store = WatchedStore(federation.parent_bucket, before=record_call, after=lambda _: None)
    parent = Parent(store, federation._open_inbox, time_limit=1)
    federation.clock.advance(2)  # past the time limit, after which any invocation may resend the requests for shares
    for client in names:
        client_rounds.unmask(federation.client(client), "orchard", 0)
        parent_rounds.aggregate(parent, "orchard", 0, event_id=client)
    assert len(federation.models) == 2
    return len(calls)


@pytest.mark.lengthy
def test_twice_as_many_answers_take_twice_as_many_requests() -> None:
    growth = count_parent_requests(clients=16) / count_parent_requests(clients=8)
    assert growth < 2.2  # quadratic growth would give 4
