"""Secure aggregation: the parent's requests for secret shares, and the verification of an abandoned unmasking."""

from threading import Barrier

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.diagnostics.inspection import verify
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.unmasking import send_requests
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.memory import MemoryStore
from tests.support.federations.masked import FIVE_CLIENTS
from tests.support.federations.unmasking import decide_outcome, start_unmasking


def test_shares_are_requested_concurrently() -> None:
    """The barrier needs all inboxes at once, so sequential requests would time out."""
    federation = start_unmasking()
    inboxes = [entry.inbox for entry in federation.settings.client if entry.inbox]
    barrier = Barrier(len(inboxes), timeout=10)
    opened_inboxes = list[str]()

    def open_inbox(url: str) -> Store:
        barrier.wait()
        opened_inboxes.append(url)
        return MemoryStore(lambda: 0.0, url)

    cohort = federation.cohort(0)
    assert cohort is not None
    send_requests(federation.parent_bucket, open_inbox, federation.settings, cohort, ReadCache(), at_once=len(inboxes))
    assert sorted(opened_inboxes) == sorted(inboxes)


def test_void_outcome_verifies_despite_a_late_answer() -> None:
    federation = start_unmasking()
    for client in FIVE_CLIENTS[:3]:  # one answer fewer than the 4 that unmasking needs
        client_rounds.unmask(federation.client(client), "orchard", 0)
    federation.clock.advance(federation.settings.secure_aggregation.unmask_deadline + 1)
    cohort = federation.cohort(0)
    assert cohort is not None
    void_outcome = decide_outcome(federation, cohort)
    assert void_outcome is not None
    assert void_outcome.void_because == "answers"
    # Simulate a race: the fourth answer arrives after the parent has decided on the outcome, but before it is stored.
    # `decide_outcome` has already stored it, so remove it, and store it again after the answer.
    federation.parent_bucket.remove(str(keys.Outcome("orchard", 0)))
    client_rounds.unmask(federation.client("doug"), "orchard", 0)
    federation.clock.advance(1)
    federation.parent_bucket.create(str(keys.Outcome("orchard", 0)), void_outcome.to_bytes())
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")] == ["good"]
