"""The cost of waiting: each firing of a timer makes a fixed number of requests, however old the run is.

The tests pin the current numbers of requests, because docs/specification/benchmarks.md estimates costs from them.
"""

from collections import Counter
from collections.abc import Callable
from threading import Barrier
from typing import NamedTuple

import pytest

from fedbucket.aggregator.rounds import Parent, handle, publish, start, sweep
from fedbucket.protocol import keys
from fedbucket.protocol.errors import StoreError
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.memory import MemoryStore
from tests.support.federations.arithmetic import FIRST, model_file
from tests.support.federations.federation import Federation
from tests.support.settings import federation_settings
from tests.support.stores.watched import WatchedStore

CLIENTS = [f"client-{number:03d}" for number in range(100)]
# The number of cloud requests that each kind of store call makes. `folders` makes two: a new instance lists the bucket,
# and then each folder that it finds, and these buckets have one folder.
LISTS = {"list": 1, "folders": 2}
READS = {"read": 1, "read_into": 1, "stat": 1}


class Requests(NamedTuple):
    lists: int
    reads: int
    others: int = 0


def count_requests(call_counts: Counter[str]) -> Requests:
    """Convert the numbers of store calls, by kind, to the numbers of cloud requests."""
    lists = 0
    reads = 0
    others = 0
    for kind, count in call_counts.items():
        if kind in LISTS:
            lists += LISTS[kind] * count
        elif kind in READS:
            reads += READS[kind] * count
        else:
            others += count
    return Requests(lists, reads, others)


class Waiting:
    """A federation of a hundred clients with inboxes. Half of the clients have answered round `rounds`."""

    def __init__(self, rounds: int) -> None:
        self._calls: list[str] = []
        settings = federation_settings(CLIENTS, rounds=rounds + 1, quorum=len(CLIENTS))
        self.federation = Federation(
            settings, watch=lambda store: WatchedStore(store, self._record_call, lambda _: None)
        )
        self.federation.start()
        for _ in range(rounds):
            self.answer(CLIENTS)
        self.answer(CLIENTS[:50])

    def answer(self, clients: list[str]) -> None:
        """Sweep these clients and then the parent, without delivering events."""
        for client in clients:
            self.federation.sweep_client(client)
        self.federation.sweep_parent()
        self.federation.events.clear()

    def requests(self, firing: Callable[[], object]) -> Requests:
        """Return how many requests one firing of a timer makes."""
        self._calls.clear()
        firing()
        call_counts = Counter(call.split()[0] for call in self._calls)
        return count_requests(call_counts)

    def _record_call(self, call: str) -> int:
        self._calls.append(call)
        return 0  # passed to WatchedStore's second hook, which ignores it


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("rounds", [1, 4])
def test_a_poll_makes_a_fixed_number_of_requests(rounds: int) -> None:
    waiting = Waiting(rounds)
    federation = waiting.federation
    instance = waiting.federation.parent

    def sweep_first_client() -> None:
        federation.sweep_client(CLIENTS[0])

    with_empty_cache = waiting.requests(lambda: sweep(instance, "a firing"))
    assert with_empty_cache == Requests(lists=8, reads=357)
    with_warm_cache = waiting.requests(lambda: sweep(instance, "the next"))
    assert with_warm_cache == Requests(lists=8, reads=206)
    assert waiting.requests(sweep_first_client) == Requests(lists=1, reads=2)
    waiting.answer(CLIENTS[50:])
    federation.sweep_parent()
    assert federation.finished
    assert waiting.requests(federation.sweep_parent) == Requests(lists=2, reads=1)
    assert waiting.requests(sweep_first_client) == Requests(lists=0, reads=1)


def requests_of_a_round(clients: int) -> dict[str, int]:
    """Count the requests of round 1 by kind, when events drive the round and the parent keeps its caches."""
    calls: list[str] = []
    names = CLIENTS[:clients]
    settings = federation_settings(names, rounds=3, quorum=clients, inboxes=names)

    def record_call(call: str) -> int:
        calls.append(call)
        return 0  # passed to WatchedStore's second hook, which ignores it

    def watch(store: Store) -> Store:
        return WatchedStore(store, before=record_call, after=lambda _: None)

    federation = Federation(settings, watch=watch)
    federation.start()
    parent = federation.parent
    round_start = str(keys.Model(settings.name, 1))
    round_end = str(keys.Model(settings.name, 2))
    while True:
        event = federation.events.pop(0)
        if event.key == round_end:
            break
        if event.key == round_start:
            calls.clear()
        if event.bucket == "parent":
            handle(parent, event)
        else:
            federation.deliver(event)
    kinds = Counter(call.split()[0] for call in calls)
    requests = count_requests(kinds)
    return {
        "lists": requests.lists,
        "reads": requests.reads,
        "writes": kinds["create"] + kinds["commit"],
    }


@pytest.mark.lengthy
def test_requests_grow_linearly_with_clients():
    for_10_clients, for_20_clients, for_40_clients = map(requests_of_a_round, (10, 20, 40))
    for_1000_clients = {}
    for kind in for_10_clients:
        per_client = (for_20_clients[kind] - for_10_clients[kind]) // 10
        assert for_40_clients[kind] == for_20_clients[kind] + 20 * per_client, kind
        for_1000_clients[kind] = for_10_clients[kind] + (1000 - 10) * per_client
    assert for_1000_clients == {"lists": 6002, "reads": 16007, "writes": 5003}


def test_tickets_are_sent_concurrently_and_independently():
    """The barrier needs all inboxes at once, so sequential writes would time out."""
    barrier = Barrier(4, timeout=10)
    store = MemoryStore(lambda: 0.0)
    opened_inboxes = []

    def open_inbox(url: str) -> Store:
        barrier.wait()
        if url == "gs://birch":
            raise StoreError("birch is away")
        opened_inboxes.append(url)
        return MemoryStore(lambda: 0.0, url)

    settings = federation_settings(["alder", "birch", "cedar", "dogwood"])
    start(store, settings, model_file(settings, 0, FIRST))
    with pytest.raises(ExceptionGroup, match="for 1 sites") as caught:
        # `tickets` is the number of inboxes that the parent writes to concurrently.
        publish(Parent(store, open_inbox, time_limit=0, tickets=4), settings.name, 0)
    assert caught.value.exceptions[0].__notes__ == ["while opening round 0 of orchard for birch"]
    assert sorted(opened_inboxes) == ["gs://alder", "gs://cedar", "gs://dogwood"]


@pytest.mark.parametrize(
    ("present", "averaged"),
    [({"alder", "birch"}, {"alder", "birch"}), ({"alder"}, set())],
    ids=["a quorum", "no quorum"],
)
def test_large_clock_rollback_does_not_block_the_deadline(present: set[str], averaged: set[str]):
    """A round is overdue if its start lies more than one deadline in the future. Without a quorum, it is void."""
    year = 365 * 86_400
    federation = Federation(federation_settings(rounds=1))
    federation.offline = set(federation.settings.roster) - present
    federation.clock.advance(year)
    federation.start()
    federation.deliver_all()
    assert len(federation.models) == 1
    federation.clock.advance(-year)
    federation.sweep_parent()
    assert {member.client for member in federation.cohort(0).members} == averaged


def test_small_clock_rollback_does_not_close_the_round():
    federation = Federation(federation_settings(rounds=1)).start()
    federation.clock.advance(-2.0)
    federation.sweep_parent()
    assert federation.run().cohort(0).members
