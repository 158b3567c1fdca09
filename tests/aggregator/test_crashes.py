"""Crashes before and after every store call, in each handler and in a whole small run.

`Crash(call, when, error)` raises `error` before or after one store call, given by its index or its text. `Crash()` only
records the calls. A *release* is the copy of an update that a client stores before uploading it.
"""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.public import newest_model
from fedbucket.protocol.records import Cohort
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import FIRST, mean, model_file, reference, trained_weights, update_file
from tests.support.federations.federation import TIME_LIMIT, Federation
from tests.support.settings import DEADLINE, EXAMPLES, PRIVATE, federation_settings
from tests.support.stores.buckets import contents
from tests.support.stores.watched import Crash, CrashingStore, Flaky, Killed, Unavailable, suppress_injected_failures

PAIR = ("alder", "birch")
SETTINGS = federation_settings(PAIR, rounds=2, quorum=2)
DP_SETTINGS = federation_settings(PAIR, rounds=1, quorum=2, privacy=PRIVATE)


def inject_crashes(federation: Federation, plan: Crash) -> None:
    federation.watch = lambda store: CrashingStore(store, plan)


def count_calls(act: Callable[[], object], federation: Federation) -> int:
    """Return how many calls to stores `act` makes when nothing goes wrong."""
    plan = Crash()
    inject_crashes(federation, plan)
    act()
    return len(plan.calls)


# Whole runs.


@pytest.mark.lengthy
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(
    ("settings", "error", "redelivered"),
    [
        (SETTINGS, Unavailable, True),
        (DP_SETTINGS, Killed, True),
        (SETTINGS, Killed, False),
        (DP_SETTINGS, Unavailable, False),
    ],
    ids=["failed-and-redelivered", "noised-killed-redelivered", "killed-and-swept", "noised-failed-swept"],
)
@pytest.mark.sampled(cases=1)
def test_a_crash_at_any_call_of_a_run_changes_nothing(
    when: str, settings: FederationSettings, error: type[BaseException], redelivered: bool
):
    undisturbed = reference(SETTINGS, cohorts=[PAIR, PAIR])  # the expected model files without noise
    healthy = Federation(settings).start()
    calls = count_calls(healthy.run, healthy)
    assert calls > 100
    for call_index in range(calls):
        plan = Crash(call_index, when, error)
        federation = Federation(settings).start()
        inject_crashes(federation, plan)
        try:
            federation.run(retries=redelivered)
            assert plan.crashed
            if settings is DP_SETTINGS:  # the noise differs from run to run
                assert federation.models == models_of_uploads(federation)
            else:
                assert federation.models == undisturbed
            assert len(federation.uploads()) == len(PAIR) * settings.rounds
            assert federation.ending().round == settings.rounds
            federation.assert_sound()
        except AssertionError as failure:
            failure.add_note(f"after a crash {when} call {call_index}, {plan.calls[call_index]}")
            raise


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", range(20))
def test_run_completes_on_flaky_stores(seed: int):
    federation = Federation(federation_settings(PAIR, rounds=2, quorum=2, privacy=PRIVATE)).start()
    plan = Flaky(seed, probability=0.03)
    inject_crashes(federation, plan)
    federation.run(duplicates=True)
    assert plan.crashed
    assert federation.models == models_of_uploads(federation)
    for round_ in range(2):
        assert federation.summary(round_).averaged == PAIR
    federation.assert_sound()


def models_of_uploads(federation: Federation) -> list[bytes]:
    """Compute the expected models from the updates in the bucket."""
    model = FIRST
    rounds = federation.settings.rounds
    files = [model_file(federation.settings, 0, model)]
    for round_ in range(rounds):
        updates = federation.folder("updates/")
        members = [
            (layout.load(updates[str(keys.Answer("orchard", client, round_))]), EXAMPLES[client]) for client in PAIR
        ]
        model = mean(members, model)
        final = "rounds" if round_ + 1 == rounds else None  # the last model records why the run ended
        files.append(model_file(federation.settings, round_ + 1, model, final))
    return files


# One handler at a time: repeating its trigger must be enough to recover.


@dataclass(frozen=True)
class Scene:
    """A federation in which a handler is about to run, triggered by `event` or by the timer of the party `timer_of`."""

    federation: Federation
    event: ObjectCreated | None = None
    timer_of: str | None = None

    def act(self) -> None:
        """Trigger the handler once."""
        if self.event is not None:
            self.federation.deliver(self.event)
        elif self.timer_of == "parent":
            self.federation.sweep_parent()
        else:
            self.federation.sweep_client(self.timer_of)

    def retry(self) -> None:
        """Redeliver the event, or fire the timer three times, each time after the time limit has passed."""
        if self.event:
            self.act()
            return
        for _ in range(3):
            self.federation.clock.advance(TIME_LIMIT)
            self.act()

    def outcome(self) -> dict[tuple[str, str], object]:
        """Return the buckets' contents, without attempt markers, old tickets and the cohorts' event ids."""
        federation = self.federation
        newest = newest_model(federation.parent_bucket, "orchard")
        buckets = {"parent": federation.parent_bucket}
        buckets |= {f"inbox of {client}": inbox for client, inbox in federation.inboxes.items()}
        buckets |= {f"state of {client}": state for client, state in federation.states.items()}
        objects = {}
        for name, bucket in buckets.items():
            for key, data in contents(bucket).items():
                parsed = keys.parse(key)
                is_old_ticket = isinstance(parsed, keys.Ticket) and parsed.round != newest
                if not is_old_ticket and not isinstance(parsed, keys.Attempt):
                    objects[name, key] = _without_event(key, data)
        return objects


def _without_event(key: str, data: bytes) -> object:
    """Return a cohort without the id of the event that froze it, and any other object unchanged."""
    if isinstance(keys.parse(key), keys.Cohort):
        return Cohort.from_bytes(data, key).model_copy(update={"frozen_by": ""})
    return data


# Each of the following functions prepares a scene, and is named after the work that the scene's handler will do.


def publish() -> Scene:
    federation = Federation(SETTINGS).start()
    return Scene(federation, federation.deliver_until(keys.Model("orchard", 0)))


def publish_the_end() -> Scene:
    federation = Federation(federation_settings(PAIR, rounds=1)).start()
    return Scene(federation, federation.deliver_until(keys.Model("orchard", 1)))


def record() -> Scene:
    federation = Federation(SETTINGS).start()
    return Scene(federation, federation.deliver_until(keys.Answer("orchard", "birch", 0)))


def record_a_rejection() -> Scene:
    federation = Federation(SETTINGS).start()
    federation.overrides[("birch", 0)] = lambda: federation.upload("birch", 0, b"not a weight file")
    return Scene(federation, federation.deliver_until(keys.Answer("orchard", "birch", 0)))


def record_a_withdrawal() -> Scene:
    federation = Federation(SETTINGS).start()
    federation.overrides[("birch", 0)] = lambda: federation.upload("birch", 0, None)
    return Scene(federation, federation.deliver_until(keys.Answer("orchard", "birch", 0, withdrawn=True)))


def aggregate() -> Scene:
    federation = Federation(SETTINGS).start()
    return Scene(federation, federation.deliver_until(keys.Receipt("orchard", 0, "alder")))


def aggregate_with_a_tolerance() -> Scene:
    federation = Federation(federation_settings(PAIR, stop={"tolerance": 1e-9})).start()
    return Scene(federation, federation.deliver_until(keys.Receipt("orchard", 0, "alder")))


def aggregate_a_void_round() -> Scene:
    """Birch withdraws (uploads None), which leaves the round without its quorum."""
    federation = Federation(SETTINGS).start()
    federation.overrides[("birch", 0)] = lambda: federation.upload("birch", 0, None)
    return Scene(federation, federation.deliver_until(keys.Receipt("orchard", 0, "alder")))


def train(settings: FederationSettings = SETTINGS) -> Scene:
    federation = Federation(settings).start()
    return Scene(federation, federation.deliver_until(keys.Ticket("orchard", 0)))


def sweep_lost_events() -> Scene:
    federation = Federation(SETTINGS).start()
    federation.events.clear()
    for client in PAIR:
        federation.upload(client, 0, update_file(trained_weights(FIRST, client, 0), client, 0))
    return Scene(federation, timer_of="parent")


def sweep_a_deadline() -> Scene:
    federation = Federation(federation_settings()).start()
    federation.offline = {"cedar"}
    federation.deliver_all()
    federation.clock.advance(DEADLINE)
    return Scene(federation, timer_of="parent")


def sweep_the_end() -> Scene:
    scene = publish_the_end()
    return Scene(scene.federation, timer_of="parent")


def sweep_as_a_client() -> Scene:
    return Scene(Federation(federation_settings(PAIR, inboxes=False)).start(), timer_of="birch")


SCENES = [
    publish,
    publish_the_end,
    record,
    record_a_rejection,
    record_a_withdrawal,
    aggregate,
    aggregate_with_a_tolerance,
    aggregate_a_void_round,
    train,
    sweep_lost_events,
    sweep_a_deadline,
    sweep_the_end,
    sweep_as_a_client,
]


@pytest.mark.sampled(cases=4)
@pytest.mark.lengthy
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("prepare", SCENES)
def test_handler_recovers_from_a_crash_at_any_call(prepare: Callable[[], Scene], when: str):
    undisturbed = prepare()
    before = undisturbed.outcome()
    calls = count_calls(undisturbed.act, undisturbed.federation)
    assert undisturbed.outcome() != before
    undisturbed.retry()  # further sweeps can make progress, so both scenes must get them
    for error in (Unavailable, Killed):
        for call_index in range(calls):
            scene = prepare()
            plan = Crash(call_index, when, error)
            inject_crashes(scene.federation, plan)
            with suppress_injected_failures():
                scene.act()
            assert plan.crashed, f"call {call_index} did not fail"
            scene.retry()
            assert scene.outcome() == undisturbed.outcome(), (
                f"after a crash {when} call {call_index}, {plan.calls[call_index]}"
            )
            scene.federation.assert_sound()


@pytest.mark.parametrize("prepare", SCENES)
def test_handlers_are_idempotent(prepare: Callable[[], Scene]):
    scene = prepare()
    scene.act()
    scene.retry()
    before = scene.outcome()
    scene.retry()
    assert scene.outcome() == before


@pytest.mark.parametrize("settings", [SETTINGS, DP_SETTINGS], ids=["plain", "noised"])
def test_release_is_stored_before_it_is_uploaded(settings: FederationSettings):
    for when in ("before", "after"):
        scene = train(settings)
        plan = Crash("create orchard/releases/000000.safetensors", when, Killed)
        inject_crashes(scene.federation, plan)
        with suppress_injected_failures():
            scene.act()
        assert plan.crashed
        assert scene.federation.uploads() == {}


@pytest.mark.lengthy
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("error", [Unavailable, Killed])
def test_crashed_client_releases_and_pays_once(when: str, error: type[BaseException]):
    scene = train(DP_SETTINGS)
    calls = count_calls(scene.act, scene.federation)
    for call_index in range(calls):
        scene = train(DP_SETTINGS)
        plan = Crash(call_index, when, error)
        inject_crashes(scene.federation, plan)
        with suppress_injected_failures():
            scene.act()
        assert plan.crashed
        scene.federation.assert_sound()
        scene.retry()
        scene.retry()
        assert list(scene.federation.uploads()) == ["orchard/updates/alder/000000.safetensors"]
        scene.federation.assert_sound()


def test_release_is_charged_before_it_is_stored():
    for when in ("before", "after"):
        scene = train(DP_SETTINGS)
        plan = Crash("create ledger/data/000001.json", when, Killed)  # the charge; entry 0 opens the ledger
        inject_crashes(scene.federation, plan)
        with suppress_injected_failures():
            scene.act()
        assert plan.crashed
        assert not [key for key in contents(scene.federation.states["alder"]) if "release" in key]


def test_summary_is_written_before_the_model():
    scene = aggregate()
    plan = Crash("commit orchard/public/models/000001.safetensors", "before", Killed)
    inject_crashes(scene.federation, plan)
    with suppress_injected_failures():
        scene.act()
    assert plan.crashed
    assert scene.federation.summary(0) is not None
    assert len(scene.federation.models) == 1
