"""A client's round: when it trains, and what it stores and uploads.

A client answers a round when a *ticket* arrives in its inbox, or when its timer starts a *sweep*. It stores the answer
in its private state as a *release*, and then uploads it. `learners[client].calls` lists the rounds that it trained.
`assert_sound` checks that each upload has one version, equals its release and, under DP, was charged once.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import replace

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client import consent
from fedbucket.client import rounds as client_rounds
from fedbucket.client.attempts import Attempt, attempting
from fedbucket.client.rounds import Client
from fedbucket.client.update import Learned
from fedbucket.protocol import keys
from fedbucket.protocol.errors import (
    ConsentRefused,
    DifferentContent,
    InvalidDocument,
    LedgerError,
    SettingsError,
    StoreUnavailable,
    TaskError,
)
from fedbucket.protocol.records import Withdrawal
from fedbucket.protocol.settings import Budget, FederationSettings
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import FIRST, trained_weights, update_file
from tests.support.federations.federation import TIME_LIMIT, Federation
from tests.support.patience import WAIT_TIMEOUT
from tests.support.settings import DEADLINE, PRIVATE, client_settings, federation_settings
from tests.support.stores.buckets import Bucket, contents, state_without_agreement
from tests.support.stores.watched import Crash, CrashingStore, Killed, suppress_injected_failures

PLAIN = federation_settings()
NOISED = federation_settings(privacy=PRIVATE)
UPDATE = str(keys.Answer("orchard", "birch", 0))
RELEASE = str(keys.Release("orchard", 0))
TICKET = ObjectCreated("birch", str(keys.Ticket("orchard", 0)), "an event")

with_and_without_dp = pytest.mark.parametrize("settings", [PLAIN, NOISED], ids=["plain", "noised"])


def open_first_round(settings: FederationSettings = PLAIN) -> Federation:
    """Return a federation in which birch has its first ticket, and nobody has answered."""
    federation = Federation(settings).start()
    federation.offline = set(settings.roster)
    federation.deliver_all()
    federation.offline.clear()
    return federation


def close_without_birch(federation: Federation) -> None:
    """Close the round without birch."""
    for client in ("alder", "cedar"):
        federation.upload(client, 0, update_file(trained_weights(FIRST, client, 0), client, 0))
    federation.clock.advance(DEADLINE)
    federation.sweep_parent()
    assert len(federation.models) == 2


def uploaded(federation: Federation, round_: int = 0) -> bool:
    return str(keys.Answer("orchard", "birch", round_)) in contents(federation.parent_bucket)


def store_release(federation: Federation, release: str, data: bytes, settings: FederationSettings = PLAIN) -> None:
    """Put a release into birch's private state, as from an earlier answer."""
    consent.bind_settings(federation.states["birch"], "birch", settings)
    federation.states["birch"].create(release, data)


def client_with_hook(federation: Federation, hook: Callable[[Learned], Learned]) -> Client:
    """Return birch's client, with `hook` applied to the result of its training."""
    client = federation.client("birch")
    return replace(client, learn=lambda *arguments: hook(client.learn(*arguments)))


def record_store_calls(federation: Federation) -> list[str]:
    """Return a list that collects the federation's store calls from now on."""
    recorder = Crash()  # without arguments, it never crashes
    federation.watch = lambda store: CrashingStore(store, recorder)
    return recorder.calls


# Uploads.


def test_update_is_the_model_plus_the_difference():
    federation = open_first_round()
    federation.deliver(TICKET)
    assert federation.parent_bucket.read(UPDATE) == update_file(trained_weights(FIRST, "birch", 0), "birch", 0)
    assert federation.states["birch"].read(RELEASE) == federation.parent_bucket.read(UPDATE)


def test_untrained_tensors_are_uploaded_unchanged():
    federation = open_first_round()
    client_rounds.handle(client_with_hook(federation, lambda learned: Learned({})), TICKET)
    weights = layout.load(federation.parent_bucket.read(UPDATE))
    assert {name: array.tobytes() for name, array in weights.items()} == {
        name: array.tobytes() for name, array in FIRST.items() if array.dtype.kind == "f"
    }


def test_metrics_are_sent_only_if_present():
    federation = open_first_round()
    federation.deliver(TICKET)
    assert "metrics" not in layout.layout_of(federation.parent_bucket.read(UPDATE)).metadata
    federation = Federation(
        federation_settings(metrics={"share": "open"}), metrics=lambda client, round_: {"b": 0.5, "a": 1.0}
    )
    federation.run()
    assert layout.layout_of(federation.parent_bucket.read(UPDATE)).metadata["metrics"] == '{"a": 1.0, "b": 0.5}'


@with_and_without_dp
def test_duplicate_ticket_is_answered_once(settings: FederationSettings):
    federation = open_first_round(settings)
    federation.deliver(TICKET)
    federation.deliver(TICKET)
    assert federation.learners["birch"].calls == [0]
    federation.assert_sound()


def test_stored_release_is_uploaded_without_training():
    federation = open_first_round()
    store_release(federation, RELEASE, b"what was released")
    federation.deliver(TICKET)
    assert federation.parent_bucket.read(UPDATE) == b"what was released"
    assert federation.learners["birch"].calls == []


@with_and_without_dp
def test_withdrawal_is_final(settings: FederationSettings):
    federation = open_first_round(settings)
    store_release(federation, str(keys.Release("orchard", 0, withdrawn=True)), b"{}", settings)
    federation.deliver(TICKET)
    federation.clock.advance(TIME_LIMIT)
    federation.sweep_client("birch")
    assert federation.parent_bucket.read(str(keys.Answer("orchard", "birch", 0, withdrawn=True))) == b"{}"
    assert not uploaded(federation)
    assert federation.learners["birch"].calls == []


@with_and_without_dp
@pytest.mark.parametrize("answer", [b"from another machine", None], ids=["update", "withdrawal"])
def test_round_answered_by_another_tool_costs_nothing(settings: FederationSettings, answer: bytes | None):
    federation = open_first_round(settings)
    federation.upload("birch", 0, answer)
    before = contents(federation.parent_bucket), state_without_agreement(federation.states["birch"])
    federation.deliver(TICKET)
    federation.sweep_client("birch")
    assert (contents(federation.parent_bucket), state_without_agreement(federation.states["birch"])) == before
    assert federation.learners["birch"].calls == []


def test_upload_that_differs_from_the_release_is_an_error():
    federation = open_first_round()
    store_release(federation, RELEASE, b"what was released")
    federation.upload("birch", 0, b"from another machine")
    with pytest.raises(DifferentContent, match=UPDATE):
        federation.deliver(TICKET)


@with_and_without_dp
def test_reused_federation_name_is_refused(settings: FederationSettings):
    federation = open_first_round(settings)
    federation.deliver(TICKET)
    other = settings.model_copy(update={"rounds": settings.rounds + 1})
    successor = open_first_round(FederationSettings.from_bytes(other.to_bytes(), "federation.json"))
    successor.states["birch"] = federation.states["birch"]
    with pytest.raises(ConsentRefused, match="a new study needs a new name"):
        successor.deliver(TICKET)
    assert not uploaded(successor)


@with_and_without_dp
def test_lost_agreement_record_blocks_old_releases(
    settings: FederationSettings,
):
    federation = open_first_round(settings)
    federation.deliver(TICKET)
    federation.states["birch"].remove(str(keys.Agreed("orchard")))
    other = settings.model_copy(update={"rounds": settings.rounds + 1})
    successor = open_first_round(FederationSettings.from_bytes(other.to_bytes(), "federation.json"))
    successor.states["birch"] = federation.states["birch"]
    with pytest.raises(ConsentRefused, match=r"orchard/agreed\.json in .* is lost"):
        successor.deliver(TICKET)
    assert not uploaded(successor)


@pytest.mark.parametrize("withdrawn", [False, True])
def test_two_clients_cannot_share_a_private_state(withdrawn: bool):
    federation = open_first_round()
    data = update_file(trained_weights(FIRST, "alder", 0), "alder", 0)
    if withdrawn:
        data = Withdrawal(federation="orchard", round=0, client="alder").to_bytes()
    store_release(federation, str(keys.Release("orchard", 0, withdrawn)), data)
    with pytest.raises(SettingsError, match="holds the releases of alder; give each site its own state"):
        federation.deliver(TICKET)
    assert not uploaded(federation)


# Conditions for training.


@with_and_without_dp
def test_client_trains_only_on_the_newest_model(settings: FederationSettings):
    federation = open_first_round(settings)
    close_without_birch(federation)
    before = contents(federation.states["birch"])
    federation.deliver(TICKET)
    assert federation.learners["birch"].calls == []
    assert not uploaded(federation)
    assert contents(federation.states["birch"]) == before


def test_future_round_is_ignored():
    federation = open_first_round()
    client_rounds.train(federation.client("birch"), "orchard", 1)
    assert federation.learners["birch"].calls == []
    assert contents(federation.states["birch"]) == {}


def test_finished_run_is_ignored():
    federation = Federation().run()
    before = contents(federation.parent_bucket), contents(federation.states["birch"])
    client_rounds.train(federation.client("birch"), "orchard", 3)
    federation.sweep_client("birch")
    assert (contents(federation.parent_bucket), contents(federation.states["birch"])) == before


def test_final_model_is_never_trained_on():
    federation = Federation(federation_settings(rounds=1)).start()
    federation.deliver_until(keys.Model("orchard", 1))
    assert not federation.finished
    client_rounds.train(federation.client("birch"), "orchard", 1)
    federation.sweep_client("birch")
    assert federation.learners["birch"].calls == [0]
    assert not uploaded(federation, 1)


@with_and_without_dp
def test_round_closed_during_training_gets_no_release(settings: FederationSettings):
    federation = open_first_round(settings)

    def end_round(learned: Learned) -> Learned:
        close_without_birch(federation)
        return learned

    before = set(state_without_agreement(federation.states["birch"]))
    client_rounds.handle(client_with_hook(federation, end_round), TICKET)
    assert federation.learners["birch"].calls == [0]
    assert not uploaded(federation)
    after = set(state_without_agreement(federation.states["birch"]))
    assert after - before == {str(keys.Attempt("orchard", 0, 0))}


@with_and_without_dp
def test_run_finished_during_training_gets_no_release(settings: FederationSettings):
    federation = open_first_round(settings)

    def finish_run(learned: Learned) -> Learned:
        federation.parent_bucket.create(str(keys.Finished("orchard")), b"{}")
        return learned

    before = set(state_without_agreement(federation.states["birch"]))
    client_rounds.handle(client_with_hook(federation, finish_run), TICKET)
    assert not uploaded(federation)
    after = set(state_without_agreement(federation.states["birch"]))
    assert after - before == {str(keys.Attempt("orchard", 0, 0))}


def test_a_model_other_than_the_ticket_names_is_refused():
    federation = open_first_round()
    with pytest.raises(DifferentContent, match=f"the ticket names {'0' * 64}"):
        client_rounds.train(federation.client("birch"), "orchard", 0, model_sha256="0" * 64)
    assert federation.learners["birch"].calls == []
    assert not uploaded(federation)
    assert RELEASE not in contents(federation.states["birch"])
    # An attempt marker would make the next sweep wait for the time limit.
    assert str(keys.Attempt("orchard", 0, 0)) not in contents(federation.states["birch"])


def test_a_model_replaced_after_the_ticket_was_written_is_refused():
    federation = open_first_round()
    model = bytearray(federation.models[0])
    model[-1] ^= 1
    federation.parent_bucket.replace(str(keys.Model("orchard", 0)), bytes(model))
    with pytest.raises(DifferentContent, match="SHA-256"):
        federation.deliver(TICKET)
    assert not uploaded(federation)


# Events and tickets.


def test_events_for_other_keys_are_ignored():
    federation = open_first_round()
    before = contents(federation.states["birch"])
    for key in (UPDATE, RELEASE, str(keys.Model("orchard", 0)), "orchard/inbox/notes.txt", "orchard/inbox/0.json", "x"):
        client_rounds.handle(federation.client("birch"), ObjectCreated("birch", key, "an event"))
    assert contents(federation.states["birch"]) == before
    assert federation.learners["birch"].calls == []


def test_a_client_without_an_inbox_takes_no_tickets():
    federation = Federation(federation_settings(inboxes=False)).start()
    client_rounds.handle(federation.client("birch"), TICKET)
    assert federation.learners["birch"].calls == []


def test_malformed_ticket_is_an_error():
    federation = open_first_round()
    federation.inboxes["birch"].replace(TICKET.key, b'{"federation": "orchard"}')
    with pytest.raises(InvalidDocument, match=r"inbox/000000\.json: .*is missing"):
        federation.deliver(TICKET)
    assert federation.learners["birch"].calls == []


def test_client_warns_if_its_update_was_not_averaged(caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.WARNING, "fedbucket.client.rounds")
    federation = Federation(federation_settings(rounds=2))
    federation.overrides[("birch", 0)] = lambda: federation.upload("birch", 0, b"garbage")
    federation.run()
    messages = [record.getMessage() for record in caplog.records if record.name == "fedbucket.client.rounds"]
    assert messages == ["orchard: round 0 ended for birch: rejected: not-safetensors"]


def test_sweep_also_logs_the_previous_outcome(caplog: pytest.LogCaptureFixture):
    federation = open_first_round()
    close_without_birch(federation)
    federation.offline = {"birch"}
    federation.deliver_all()
    client_rounds.sweep(federation.client("birch"))
    assert "orchard: round 0 ended for birch: absent" in caplog.messages
    assert uploaded(federation, 1)


def test_a_sweep_before_the_start_reports_no_upload():
    client = Federation().client("birch")
    assert client_rounds.sweep_federation(client, client.settings.agreement[0]) is None


# The timer.


@with_and_without_dp
def test_a_sweep_answers_the_newest_model_once(settings: FederationSettings):
    federation = open_first_round(settings)
    federation.sweep_client("birch")
    federation.clock.advance(10 * TIME_LIMIT)
    federation.sweep_client("birch")
    assert federation.learners["birch"].calls == [0]
    assert uploaded(federation)


def fail_training(learned: Learned) -> Learned:
    raise TaskError("the disk is full")


def test_sweep_waits_for_an_attempts_time_limit():
    federation = open_first_round()
    with pytest.raises(TaskError):
        client_rounds.handle(client_with_hook(federation, fail_training), TICKET)
    federation.clock.advance(TIME_LIMIT - 0.001)
    federation.sweep_client("birch")
    assert not uploaded(federation)
    federation.clock.advance(0.001)
    federation.sweep_client("birch")
    assert uploaded(federation)
    assert federation.learners["birch"].calls == [0, 0]


def test_clock_rollback_does_not_block_training():
    federation = open_first_round()
    with pytest.raises(TaskError):
        client_rounds.handle(client_with_hook(federation, fail_training), TICKET)
    federation.clock.advance(-0.5)  # within the rounding of a store that reports whole seconds
    federation.sweep_client("birch")
    assert not uploaded(federation)
    federation.clock.advance(-86_400)  # an attempt that lies more than the time limit in the future counts as old
    federation.sweep_client("birch")
    assert uploaded(federation)


def test_the_newest_attempt_counts():
    federation = open_first_round()
    for _ in range(2):
        with pytest.raises(TaskError):
            client_rounds.handle(client_with_hook(federation, fail_training), TICKET)
        federation.clock.advance(TIME_LIMIT / 2)
    federation.sweep_client("birch")
    assert not uploaded(federation)
    federation.clock.advance(TIME_LIMIT / 2)
    federation.sweep_client("birch")
    assert uploaded(federation)
    attempts = [key for key in contents(federation.states["birch"]) if "attempts" in key]
    # Each start of training writes a marker, and so does each failure.
    starts = 3
    failures = 2
    expected_keys = [str(keys.Attempt("orchard", 0, number)) for number in range(starts + failures)]
    assert attempts == expected_keys


def test_attempt_marker_is_renewed_during_training():
    state = MemoryStore(lambda: 0.0)

    def count_markers() -> int:
        return sum(1 for _ in state.list(keys.attempts("orchard", 0)))

    end = time.monotonic() + WAIT_TIMEOUT
    with attempting(state, "orchard", 0, time_limit=0.02):
        while count_markers() < 4:
            assert time.monotonic() < end
    before = count_markers()
    time.sleep(0.1)
    assert count_markers() == before


def test_a_function_stops_restarting_training_that_its_time_limit_kills():
    federation = open_first_round()
    for number in range(3):
        marker = Attempt(federation="orchard", round=0, number=number, half_of=float(TIME_LIMIT))
        federation.states["birch"].create(str(keys.Attempt("orchard", 0, number)), marker.to_bytes())
    with pytest.raises(TaskError, match="container job"):
        client_rounds.handle(client_with_hook(federation, fail_training), TICKET)


def test_attempts_of_other_rounds_do_not_count():
    federation = open_first_round()
    federation.states["birch"].create(str(keys.Attempt("orchard", 1, 0)), b"{}")
    federation.sweep_client("birch")
    assert uploaded(federation)


def test_idle_sweep_makes_few_requests():
    federation = open_first_round(federation_settings(rounds=1))
    federation.sweep_client("birch")
    calls = record_store_calls(federation)
    federation.sweep_client("birch")
    assert calls == ["stat orchard/public/finished.json", "list orchard/public/models/", f"stat {UPDATE}"]
    federation.run()
    calls.clear()
    federation.sweep_client("birch")
    assert calls == ["stat orchard/public/finished.json"]


def test_before_the_first_model_a_sweep_finds_nothing_to_do():
    federation = Federation()
    federation.sweep_client("birch")
    assert contents(federation.states["birch"]) == {}


@pytest.mark.parametrize("error", [StoreUnavailable("no answer"), RuntimeError("a bug")], ids=["store error", "bug"])
def test_failing_federation_does_not_block_others(error: Exception):
    federation = open_first_round()
    settings = client_settings("birch", PLAIN)
    other = settings.agreement[0].model_copy(update={"federation": "apiary"})
    client = federation.client("birch")

    def open_parent(agreement):
        if agreement.federation == "apiary":
            raise error
        return federation.parent_bucket

    site_settings = settings.model_copy(update={"agreement": (other, *settings.agreement)})
    with pytest.raises(ExceptionGroup) as caught:
        client_rounds.sweep(replace(client, settings=site_settings, open_parent=open_parent))
    assert len(caught.value.exceptions) == 1
    assert uploaded(federation)


# State that was lost.


def test_lost_state_causes_no_second_answer():
    federation = open_first_round()
    federation.deliver(TICKET)
    federation.states["birch"] = Bucket(federation.clock)
    federation.sweep_client("birch")
    assert federation.learners["birch"].calls == [0]
    federation.assert_sound()


def test_redelivery_after_lost_state_is_safe_without_dp():
    federation = open_first_round()
    federation.deliver(TICKET)
    federation.states["birch"] = Bucket(federation.clock)
    federation.deliver(TICKET)
    federation.assert_sound()


def test_training_reads_each_ledger_entry_once():
    federation = Federation(federation_settings(rounds=4, privacy=PRIVATE)).start()
    federation.deliver_until(keys.Model("orchard", 3))
    calls = record_store_calls(federation)
    federation.sweep_client("birch")
    # The opening entry, and a charge and a release for each of three rounds. This round's own entries are not read.
    entries = [f"read {keys.LedgerEntry('data', number)}" for number in range(7)]
    assert [call for call in calls if call.startswith("read ledger/")] == entries


def test_lost_ledger_blocks_releases():
    federation = open_first_round(NOISED)
    federation.states["birch"] = Bucket(federation.clock)
    with pytest.raises(LedgerError, match="has no privacy ledger"):
        federation.deliver(TICKET)
    assert state_without_agreement(federation.states["birch"]) == {}
    assert federation.learners["birch"].calls == []
    assert len(federation.uploads()) == 0


def test_answered_round_is_skipped_despite_a_lost_ledger():
    federation = open_first_round(NOISED)
    federation.deliver(TICKET)
    federation.parent_bucket.replace(UPDATE, b"so that another upload would be seen")
    federation.states["birch"] = Bucket(federation.clock)
    federation.deliver(TICKET)
    assert state_without_agreement(federation.states["birch"]) == {}
    assert federation.learners["birch"].calls == [0]
    assert len(federation.uploads()) == 1


def test_release_is_withheld_while_its_charge_is_missing():
    federation = open_first_round(NOISED)
    plan = Crash(f"create {UPDATE}", "before", Killed)
    federation.watch = lambda store: CrashingStore(store, plan)
    with suppress_injected_failures():
        federation.deliver(TICKET)
    assert plan.crashed
    federation.watch = lambda store: store
    intact_state = federation.states["birch"]
    federation.states["birch"] = Bucket(federation.clock)
    charge_key = "ledger/data/000001.json"  # entry 0 opens the ledger
    for key, data in contents(intact_state).items():
        if key != charge_key:
            federation.states["birch"].create(key, data)
    with pytest.raises(LedgerError, match="is missing from the privacy ledger"):
        federation.deliver(TICKET)
    assert federation.uploads() == {}
    federation.states["birch"] = intact_state  # restored
    federation.deliver(TICKET)
    assert uploaded(federation)
    assert federation.learners["birch"].calls == [0]
    federation.assert_sound()


# An exhausted budget.


class TightBudgetFederation(Federation):
    """A federation in which birch's budget pays for only some of the rounds."""

    def client(self, name: str) -> Client:
        client = super().client(name)
        if name != "birch":
            return client
        budget = Budget(unit="client", adjacency="replace-one", epsilon=6.0, delta=1e-5)
        return replace(client, settings=client.settings.model_copy(update={"budget": budget}))


def test_client_withdraws_when_its_budget_is_spent():
    federation = TightBudgetFederation(federation_settings(privacy=PRIVATE, quorum=2)).run(duplicates=True)
    withdrawn = [federation.summary(round_).withdrawn for round_ in range(3)]
    paid_rounds = withdrawn.count(())
    assert 0 < paid_rounds < 3
    assert withdrawn == [()] * paid_rounds + [("birch",)] * (3 - paid_rounds)
    averaged = [federation.summary(round_).averaged for round_ in range(3)]
    assert averaged == [("alder", "birch", "cedar")] * paid_rounds + [("alder", "cedar")] * (3 - paid_rounds)
    assert federation.ending().reason == "rounds"
    federation.assert_sound()


def test_open_round_is_answered_after_its_deadline():
    federation = open_first_round()
    federation.clock.advance(DEADLINE + 1)
    federation.deliver(TICKET)
    parent_rounds.record(federation.parent, keys.Answer("orchard", "birch", 0))
    assert federation.receipt("birch", 0).outcome == "accepted"
