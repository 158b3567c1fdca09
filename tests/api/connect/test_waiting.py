"""A waiting script notices an awaited key quickly, polls in full regularly, and slows down in a long wait."""

from math import inf
from unittest.mock import Mock

import pytest

from fedbucket.api.connect.waiting import Wait
from fedbucket.deployment.self_hosted.polling import Pacing
from fedbucket.protocol.stores.urls import EMULATED_BUCKET
from tests.support.federations.connected import Federation
from tests.support.stores.buckets import Bucket, Clock
from tests.support.stores.watched import Crash, CrashingStore

KEYS = ["study/model.json", "study/request.json"]
DAY = 86400
REQUESTS_PER_POLL = 7  # the fewest that a full poll of a masked study takes


def start_waiting(plan):
    clock = Clock(0)
    bucket = Bucket(clock)
    return Wait(CrashingStore(bucket, plan), clock, clock.advance), bucket, clock


def test_a_key_ends_only_one_pause():
    wait, bucket, clock = start_waiting(Crash())
    bucket.create(KEYS[1], b"")
    wait.pause(KEYS, inf)
    assert clock() == 0.25
    wait.pause(KEYS, inf)
    assert 5 < clock() < 6  # the regular full poll


def test_a_pause_ends_at_the_timeout():
    wait, _, clock = start_waiting(Crash())
    wait.pause(KEYS, 0.625)
    assert clock() == 0.625


def test_an_outage_is_left_to_the_full_poll():
    wait, _, clock = start_waiting(Crash(at=0))
    wait.pause(KEYS, inf)
    assert clock() == 0.25


@pytest.mark.parametrize("name", ["parent", EMULATED_BUCKET])
@pytest.mark.parametrize(("max_pause", "longest"), [(None, 60), (1, 1)])
def test_only_the_setting_limits_the_pauses(name, max_pause, longest):
    clock = Clock(0)
    pauses = []
    wait = Wait(Mock(url=f"gs://{name}"), clock, pauses.append, max_pause)
    for _ in range(100):
        wait.pause([], inf)
    assert max(pauses) == longest


@pytest.mark.lengthy
def test_a_script_takes_its_longest_pause_from_its_settings(tmp_path, monkeypatch):
    federation = Federation(tmp_path)
    federation.file().write_text(f"max_script_pause = 2\n{federation.file().read_text()}")
    rounds = federation.connect().rounds()
    round_ = next(rounds)
    round_.submit(round_.weights)
    sleep = Mock(side_effect=[*[None] * 50, KeyboardInterrupt])
    monkeypatch.setattr("time.sleep", sleep)
    with pytest.raises(KeyboardInterrupt):
        next(rounds)
    assert max(call.args[0] for call in sleep.call_args_list) == 2


def test_a_days_wait_costs_no_more_than_full_polls_alone():
    plan = Crash()
    wait, _, clock = start_waiting(plan)
    pauses = []
    while (started_at := clock()) < DAY:
        wait.pause(KEYS, inf)
        pauses.append(clock() - started_at)
    assert round(max(pauses)) == 60

    pacing = Pacing()
    affordable_polls = len(pauses) + len(plan.calls) // REQUESTS_PER_POLL
    assert sum(pacing.next_pause(has_progressed=poll == 0) for poll in range(affordable_polls)) <= DAY
