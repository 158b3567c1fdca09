"""Whether `verify` takes the outcome of a round for what it is."""

from threading import Barrier

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.inspection import verify
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.unmasking import decide_outcome, send_requests
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.memory import MemoryStore
from tests.support.federations.masked import FIVE
from tests.support.federations.unmasking import opened


def test_clients_are_asked_for_their_shares_side_by_side() -> None:
    """Each inbox waits for all others to be written to: one after the other, none would ever be."""
    federation = opened()
    inboxes = [entry.inbox for entry in federation.settings.client if entry.inbox]
    meeting = Barrier(len(inboxes), timeout=10)
    told = list[str]()

    def open_inbox(url: str) -> Store:
        meeting.wait()
        told.append(url)
        return MemoryStore(lambda: 0.0, url)

    cohort = federation.cohort(0)
    assert cohort is not None
    send_requests(federation.parent_bucket, open_inbox, federation.settings, cohort, ReadCache(), len(inboxes))
    assert sorted(told) == sorted(inboxes)


def test_a_parent_that_gave_a_round_up_while_the_last_answer_came_is_not_accused() -> None:
    federation = opened()
    for client in FIVE[:3]:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    federation.clock.advance(federation.settings.secure_aggregation.unmask_deadline + 1)
    cohort = federation.cohort(0)
    assert cohort is not None
    given_up = decide_outcome(federation.parent_bucket, federation.settings, cohort, "event", ReadCache())
    assert given_up is not None
    assert given_up.void_because == "answers"
    federation.parent_bucket.remove(str(keys.Outcome("orchard", 0)))  # it is not written yet
    client_rounds.unmask(federation.client("doug"), "orchard", 0)
    federation.clock.advance(1)
    federation.parent_bucket.create(str(keys.Outcome("orchard", 0)), given_up.to_bytes())
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")] == ["good"]
