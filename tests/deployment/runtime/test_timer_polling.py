"""The timer calls of a function without an inbox, on a simulated clock, and the duration that `start` forecasts."""

import time
from types import SimpleNamespace

import pytest

from fedbucket.deployment.runtime import client_side, timer_polling
from fedbucket.deployment.runtime.timer_polling import TIMER_INTERVAL, TimerPolling
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import Presence
from fedbucket.protocol.consortium.liveness import Liveness
from fedbucket.protocol.public import newest_model, read_settings
from fedbucket.protocol.stores import exists
from fedbucket.protocol.triggers.dispatch import on_timer
from fedbucket.studies.propose.duration import describe_duration
from tests.support.studies.deployed_member import instance
from tests.support.studies.named_tables import Network

pytestmark = pytest.mark.lengthy


@pytest.fixture
def network(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return Network()


def call_timer(monkeypatch, meanwhile=lambda: None):
    """Run one timer call, and return its pauses."""
    pauses = []

    def sleep(seconds):
        pauses.append(seconds)
        meanwhile()

    with monkeypatch.context() as patch:
        patch.setattr(client_side, "time", SimpleNamespace(time=time.time, monotonic=lambda: sum(pauses), sleep=sleep))
        on_timer(instance)
    return pauses


def test_one_call_answers_a_whole_study_and_an_idle_one_does_not_wait(network, monkeypatch):
    assert call_timer(monkeypatch) == []
    assert "timers can add ten minutes" in network.start("risk", "--set rounds=3")
    assert call_timer(monkeypatch) == []
    network.approve("risk")
    assert sum(call_timer(monkeypatch, network.sweep_parent)) < 60
    assert newest_model(network.bucket, "one.risk") >= 3
    assert exists(network.member().state, str(keys.Closed("one.risk")))
    assert call_timer(monkeypatch) == []


def test_calls_leave_no_gap_of_a_minute_until_a_round_stalls(network, monkeypatch):
    network.edit('id = "hill"', 'id = "hill"\ntime_limit = "1800s"')  # as the Terraform modules set it
    network.start("risk")
    network.approve("risk")
    network.step()
    pauses = call_timer(monkeypatch)
    assert max(pauses) <= 15
    assert 0 < TIMER_INTERVAL - sum(pauses) < 60
    monkeypatch.setattr(timer_polling, "_STALLED_AFTER", 0)
    assert call_timer(monkeypatch) == []


def test_the_time_limit_counts_from_the_start_of_the_call():
    elapsed = []
    polling = TimerPolling(100, lambda: sum(elapsed), elapsed.append)
    training_seconds = [40, 70]
    verdicts = []

    def sweep():
        elapsed.append(training_seconds.pop(0))
        verdicts.append(polling.is_out_of_time())
        polling.observe(None, None, has_answered=True)
        raise ExceptionGroup("sweep", [OSError("another study fails")])

    with pytest.raises(ExceptionGroup):
        polling.run(sweep)
    assert verdicts == [False, True]


def test_the_forecast_follows_the_trigger(network):
    network.step()
    assert "next scheduled run at hill" in network.start("risk", "--set rounds=38")
    settings = read_settings(network.bucket, "one.risk")

    def forecast(**heartbeat):
        liveness = Liveness("0.12.0", Presence(), {"hill": Presence(**heartbeat)})
        return describe_duration(settings, liveness).replace("\xa0", " ")

    assert "about seven hours" in forecast(trigger="process", poll_seconds=600)
    assert "30 minutes" in forecast(trigger="job")
    assert forecast(trigger="event").endswith("minutes plus computing time")
