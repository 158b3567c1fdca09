"""Races between two serverless functions: every single interruption at a store call, and some random interleavings.

A function closes a round by *freezing the cohort*: it writes cohort.json, the list of updates to average. For the next
TIME_LIMIT seconds, only a delivery of the same event may write the model. After that, any function may take over.
"""

from collections.abc import Callable
from typing import Any

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.errors import AlreadyExists, DifferentContent
from fedbucket.protocol.records import Cohort
from fedbucket.protocol.stores import exists
from fedbucket.protocol.triggers.events import ObjectCreated
from tests.support.federations.arithmetic import FIRST, reference, trained_weights, update_file
from tests.support.federations.federation import TIME_LIMIT, Federation
from tests.support.federations.races import Act, race, receipt_event, schedules
from tests.support.settings import DEADLINE, PRIVATE, federation_settings
from tests.support.stores.buckets import contents
from tests.support.stores.watched import WatchedStore

PAIR = ("alder", "birch")
SETTINGS = federation_settings(PAIR, rounds=1, quorum=2)
_, MODEL_1 = reference(SETTINGS, [PAIR])


def ready_to_close() -> Federation:
    """Return a federation in which both clients' receipts are stored, but their events have not been handled."""
    federation = Federation(SETTINGS).start()
    # Events are handled in order, so birch's update gets its receipt before the event of alder's receipt is due.
    federation.deliver_until(keys.Receipt("orchard", 0, "alder"))
    federation.events.clear()
    return federation


def aggregate(client: str) -> Act:
    return lambda federation: federation.deliver(receipt_event(client))


def run_before_store_calls(federation: Federation, hook: Callable[[str], None]) -> None:
    """Make the federation's handlers run `hook("METHOD KEY")` before each store call."""

    def before(call: str) -> int:
        hook(call)
        return 0  # WatchedStore passes this number to `after`, which ignores it

    federation.watch = lambda store: WatchedStore(store, before, after=lambda _: None)


def count_model_writers(federation: Federation) -> int:
    """Return how many functions tried to write model 1."""
    return sum(key == "orchard/public/models/000001.safetensors" for key, _ in federation.parent_bucket.attempts)


@pytest.mark.lengthy
def test_two_aggregates_make_one_cohort_and_one_model():
    for choose in schedules(ready_to_close, aggregate("alder"), aggregate("birch")):
        federation = race(ready_to_close, aggregate("alder"), aggregate("birch"), choose)
        assert federation.models[1:] == [MODEL_1]
        assert count_model_writers(federation) == 1, "only the function that froze the cohort should write the model"
        federation.assert_sound()


@pytest.mark.lengthy
def test_two_deliveries_of_one_event_make_one_model():
    for choose in schedules(ready_to_close, aggregate("alder"), aggregate("alder")):
        federation = race(ready_to_close, aggregate("alder"), aggregate("alder"), choose)
        assert federation.models[1:] == [MODEL_1]


def abandoned_cohort() -> Federation:
    """Return a federation whose aggregator crashed after freezing the cohort on the event of alder's receipt."""
    federation = ready_to_close()
    cohort = Cohort(
        federation="orchard",
        round=0,
        members=tuple(federation.receipt(client, 0).update for client in PAIR),
        void=False,
        rejected={},
        withdrawn=(),
        absent=(),
        frozen_by=receipt_event("alder").id,
    )
    federation.parent_bucket.create("orchard/rounds/000000/cohort.json", cohort.to_bytes())
    return federation


def test_only_the_freezing_event_resumes_a_fresh_cohort():
    federation = abandoned_cohort()
    federation.deliver(receipt_event("birch"))
    assert len(federation.models) == 1
    federation.deliver(receipt_event("alder"))
    assert federation.models[1:] == [MODEL_1]


@pytest.mark.parametrize("act", [Federation.sweep_parent, aggregate("birch")], ids=["sweep", "event"])
def test_any_function_resumes_an_abandoned_cohort(act: Act):
    federation = abandoned_cohort()
    federation.clock.advance(TIME_LIMIT - 0.001)
    act(federation)
    assert len(federation.models) == 1
    federation.clock.advance(0.001)
    act(federation)
    assert federation.models[1:] == [MODEL_1]


def test_time_limit_starts_when_the_cohort_is_created():
    federation = ready_to_close()
    federation.clock.advance(DEADLINE / 2)  # the round is now older than TIME_LIMIT
    federation.parent_bucket.create("orchard/rounds/000000/cohort.json", _cohort_bytes(abandoned_cohort()))
    federation.sweep_parent()
    assert len(federation.models) == 1


def _cohort_bytes(federation: Federation) -> bytes:
    return contents(federation.parent_bucket)["orchard/rounds/000000/cohort.json"]


@pytest.mark.lengthy
def test_concurrent_takeovers_write_the_same_bytes():
    def prepare() -> Federation:
        federation = abandoned_cohort()
        federation.clock.advance(TIME_LIMIT)
        return federation

    for choose in schedules(prepare, aggregate("birch"), Federation.sweep_parent):
        federation = race(prepare, aggregate("birch"), Federation.sweep_parent, choose)
        digests = {
            digest for key, digest in federation.parent_bucket.attempts if "models/000001" in key or "summary" in key
        }
        assert federation.models[1:] == [MODEL_1]
        assert len(digests) == 2  # all attempts wrote the same model and the same summary


@pytest.mark.parametrize("moment", ["begin", "write", "commit"])
def test_existing_model_is_tolerated_at_any_write_stage(moment: str):
    federation = ready_to_close()
    key = "orchard/public/models/000001.safetensors"

    def before(call: str) -> None:
        if call == f"{moment} {key}":  # at this moment, a second function writes the whole model
            federation.watch = lambda store: store
            federation.deliver(receipt_event("alder"))
            assert federation.models[1:] == [MODEL_1]
            raise AlreadyExists(key)

    run_before_store_calls(federation, before)
    federation.deliver(receipt_event("alder"))
    assert federation.models[1:] == [MODEL_1]


def test_conflicting_model_is_an_error():
    federation = ready_to_close()
    key = "orchard/public/models/000001.safetensors"

    def before(call: str) -> None:
        if call == f"begin {key}":
            federation.parent_bucket.create(key, MODEL_1[:-1] + b"\xff")

    run_before_store_calls(federation, before)
    with pytest.raises(DifferentContent, match="000001"):
        federation.deliver(receipt_event("alder"))


@pytest.mark.lengthy
def test_two_records_of_one_update_make_one_receipt():
    def prepare() -> Federation:
        federation = Federation(SETTINGS).start()
        federation.deliver_until(keys.Answer("orchard", "alder", 0))
        return federation

    def record(federation: Federation) -> None:
        parent_rounds.record(federation.parent, keys.Answer("orchard", "alder", 0))

    for choose in schedules(prepare, record, record):
        assert race(prepare, record, record, choose).receipt("alder", 0).outcome == "accepted"


@pytest.mark.lengthy
def test_either_update_or_withdrawal_can_win_a_race():
    def prepare() -> Federation:
        federation = Federation(SETTINGS).start()
        federation.events.clear()
        federation.upload("alder", 0, update_file(trained_weights(FIRST, "alder", 0), "alder", 0))
        federation.upload("alder", 0, data=None)  # a withdrawal
        return federation

    def record(withdrawn: bool) -> Act:
        key = keys.Answer("orchard", "alder", 0, withdrawn)
        return lambda federation: parent_rounds.record(federation.parent, key)

    record_update = record(withdrawn=False)
    record_withdrawal = record(withdrawn=True)
    outcomes = {
        race(prepare, record_update, record_withdrawal, choose).receipt("alder", 0).outcome
        for choose in schedules(prepare, record_update, record_withdrawal)
    }
    assert outcomes == {"accepted", "withdrawn"}


@pytest.mark.lengthy
def test_update_racing_the_close_is_all_or_nothing():
    settings = federation_settings(rounds=1)
    _, with_cedar = reference(settings, [("alder", "birch", "cedar")])
    _, without_cedar = reference(settings, [PAIR])

    def prepare() -> Federation:
        federation = Federation(settings).start()
        federation.offline = {"cedar"}
        federation.deliver_all()
        federation.clock.advance(DEADLINE)
        federation.upload("cedar", 0, update_file(trained_weights(FIRST, "cedar", 0), "cedar", 0))
        return federation

    def record(federation: Federation) -> None:
        parent_rounds.record(federation.parent, keys.Answer("orchard", "cedar", 0))

    def close(federation: Federation) -> None:
        parent_rounds.aggregate(federation.parent, "orchard", 0, "timer:1")

    outcomes = set()
    for choose in schedules(prepare, record, close):
        federation = race(prepare, record, close, choose)
        averaged = federation.summary(0).averaged
        assert federation.models[1:] == [with_cedar if "cedar" in averaged else without_cedar]
        outcomes.add(averaged)
    assert len(outcomes) == 2


@pytest.mark.lengthy
def test_two_publishers_make_one_ticket_each():
    def prepare() -> Federation:
        return Federation(SETTINGS).start()

    def publish(federation: Federation) -> None:
        parent_rounds.publish(federation.parent, "orchard", 0)

    for choose in schedules(prepare, publish, publish):
        federation = race(prepare, publish, publish, choose)
        assert [len(federation.tickets(client)) for client in PAIR] == [1, 1]


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "settings",
    [pytest.param({}, marks=pytest.mark.slow), {"inboxes": False}, {"privacy": PRIVATE}],
    ids=["by-ticket", "by-timer", "noised"],
)
def test_concurrent_trainings_release_and_pay_once(settings: dict[str, Any]):
    ticket = ObjectCreated("alder", "orchard/inbox/000000.json", "alder:orchard/inbox/000000.json")

    def prepare() -> Federation:
        # With `noisy`, two trainings give different updates, so a second release would be noticed.
        federation = Federation(federation_settings(PAIR, rounds=1, **settings), noisy=True).start()
        if federation.inboxes:
            federation.deliver_until(keys.Ticket("orchard", 0))
        return federation

    def train(federation: Federation) -> None:
        if federation.inboxes:
            federation.deliver(ticket)
        else:
            federation.sweep_client("alder")

    trained_twice = 0
    for choose in schedules(prepare, train, train):
        federation = race(prepare, train, train, choose)
        assert exists(federation.parent_bucket, "orchard/updates/alder/000000.safetensors")
        assert exists(federation.states["alder"], "orchard/releases/000000.safetensors")
        federation.assert_sound()
        if len(federation.learners["alder"].calls) == 2:
            trained_twice += 1
    assert trained_twice > 0


@pytest.mark.slow
@pytest.mark.lengthy
def test_round_closes_without_a_client_still_training():
    """An update counts only with a receipt. Nothing records cedar's update during this race, so it never counts."""
    settings = federation_settings(rounds=1)
    _, without_cedar = reference(settings, [PAIR])

    def prepare() -> Federation:
        federation = Federation(settings).start()
        federation.offline = {"cedar"}
        federation.deliver_all()
        federation.offline.clear()
        federation.clock.advance(DEADLINE)
        return federation

    def close(federation: Federation) -> None:
        parent_rounds.aggregate(federation.parent, "orchard", 0, "timer:1")

    def train(federation: Federation) -> None:
        key = "orchard/inbox/000000.json"
        federation.deliver(ObjectCreated("cedar", key, f"cedar:{key}"))

    for choose in schedules(prepare, train, close):
        federation = race(prepare, train, close, choose)
        federation.run()
        assert federation.models[1:] == [without_cedar]
        assert federation.receipt("cedar", 0) is None
        federation.assert_sound()
