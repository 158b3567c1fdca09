"""A federation in memory whose parties keep their caches between calls, and whose requests are counted."""

from collections import Counter
from functools import cached_property

from fedbucket.protocol import keys
from tests.support.federations.masked import FIVE_CLIENTS, MaskedFederation, masked_settings
from tests.support.settings import PRIVATE
from tests.support.stores.watched import WatchedStore


class WarmFederation(MaskedFederation):
    """A federation that reuses one instance of each party, so that caches survive between calls.

    Attributes:
        requests: the number of store requests, by (party, request).
    """

    def __init__(self, settings):
        def with_counting(store):
            return WatchedStore(store, before=self._count, after=lambda _: None)

        super().__init__(settings, watch=with_counting)
        self.requests = Counter()
        self._clients = {}
        self._party = "parent"

    @cached_property
    def parent(self):
        return super().parent

    def client(self, name):
        if name not in self._clients:
            self._clients[name] = self.cold_client(name)
        return self._clients[name]

    def cold_client(self, name):
        """Return a new instance of a client, with empty caches."""
        return super().client(name)

    def deliver(self, event):
        self._party = event.bucket  # a bucket is named after the party that handles its events
        super().deliver(event)

    def advance_to(self, key):
        """Deliver events until the event for `key` is next in the queue."""
        undelivered_event = self.deliver_until(key)
        self.events.insert(0, undelivered_event)

    def count_round(self, round_):
        """Run up to the end of a round, and return its requests."""
        self.advance_to(keys.Model(self.settings.name, round_))
        self.requests.clear()
        self.advance_to(keys.Model(self.settings.name, round_ + 1))
        return self.requests.copy()

    def _count(self, call):
        if not call.startswith(("begin", "write")):  # a small streamed upload is one request, sent at its commit
            self.requests[self._party, call] += 1
        return 0  # `WatchedStore` passes this value to its second hook, which ignores it


def start_private_federation(rounds):
    """Start three warm clients with differential privacy and secure aggregation."""
    strategy = {"name": "fedavg", "weights": "uniform"}
    settings = masked_settings(FIVE_CLIENTS[:3], quorum=3, rounds=rounds, privacy=PRIVATE, strategy=strategy)
    return WarmFederation(settings).start()
