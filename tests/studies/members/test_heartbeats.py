"""Heartbeats: when they are sent, what they contain, and how the parent treats a silent member.

A heartbeat is a small object that each running party writes to the parent bucket once per hour.
"""

import json
import os
import time
from dataclasses import replace

import pytest

import fedbucket
from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import Presence, read_presence
from fedbucket.protocol.consortium.liveness import read_liveness
from fedbucket.protocol.consortium.records import Opening
from fedbucket.protocol.documents import find
from fedbucket.protocol.triggers import dispatch
from fedbucket.reports.runs.watch import status_of
from tests.support.settings import CLIENTS
from tests.support.stores.permitted import parent_bucket_of_client, restrict_access
from tests.support.studies.consortium import DAY, MASKED, NAME, Consortium
from tests.support.studies.parties import Parties

HOUR = 3600
FIRST = CLIENTS[0]
PARENT = None  # in place of a client's ID, this selects the parent's heartbeats


def heartbeats(store, client, consortium=NAME):
    return list(store.list(keys.heartbeats(consortium, client)))


def opening(consortium, settings):
    """Return the parent's decision on starting a study, or None while the study waits."""
    return find(consortium.bucket, str(keys.Opening(settings.name)), Opening)


def approve_then_stop(consortium, settings, stopped, silence=2 * DAY):
    """Let the member `stopped` approve and go offline. The other members approve `silence` seconds later."""
    consortium.approve(settings, stopped)
    consortium.settle()
    consortium.offline.add(stopped)
    consortium.settle(after=silence)
    consortium.approve(settings, *(client for client in settings.roster if client != stopped))
    consortium.settle()


@pytest.mark.parametrize("party", [FIRST, PARENT])
def test_cold_instances_send_one_heartbeat_per_hour(party):
    consortium = Consortium([FIRST])
    for _ in range(6 * 26):  # a sweep every ten minutes, for 26 hours
        consortium.sweep_clients()
        consortium.sweep_parent()
        consortium.clock.advance(600)
    created = sorted(info.created for info in heartbeats(consortium.bucket, party))
    hourly_times = [created[0] + HOUR * hour for hour in range(26)]
    assert created == hourly_times


def poll_as(version, consortium, monkeypatch):
    """Let all parties poll in new processes of `version`, a minute after their last poll."""
    monkeypatch.setattr("fedbucket.protocol.consortium.heartbeats.__version__", version)
    consortium.clock.advance(60)
    consortium.sweep_clients()
    consortium.sweep_parent()


@pytest.mark.parametrize("party", [FIRST, PARENT])
def test_first_poll_reports_an_upgrade_and_its_rollback(party, monkeypatch):
    consortium = Consortium([FIRST])
    for version in ("0.9.0", "0.9.0", "0.10.0", "0.10.0", "0.9.0", "0.10.1"):
        poll_as(version, consortium, monkeypatch)
        assert read_presence(consortium.bucket, NAME, party, consortium.clock()).version == version
    assert len(heartbeats(consortium.bucket, party)) == 4


def test_two_versions_side_by_side_do_not_write_at_every_poll(monkeypatch):
    consortium = Consortium([FIRST])
    for version in ("0.10.0", "0.9.0") * 10:
        poll_as(version, consortium, monkeypatch)
    assert len(heartbeats(consortium.bucket, FIRST)) == 3


def test_running_client_waits_until_a_heartbeat_is_due():
    consortium = Consortium([FIRST])
    member = consortium.member(FIRST)
    relay.send_heartbeats(member)
    consortium.bucket.remove(heartbeats(consortium.bucket, FIRST)[0].key)

    # The client remembers its last heartbeat, so it does not notice the removal.
    consortium.clock.advance(HOUR - 1)
    relay.send_heartbeats(member)
    assert heartbeats(consortium.bucket, FIRST) == []

    consortium.clock.advance(1)
    relay.send_heartbeats(member)
    assert len(heartbeats(consortium.bucket, FIRST)) == 1


@pytest.mark.parametrize("clock_offset", [-400 * DAY, 400 * DAY])
def test_wrong_member_clock_changes_neither_rate_nor_age(clock_offset):
    consortium = Consortium([FIRST])

    def wrong_clock():
        return consortium.clock() + clock_offset

    for _ in range(3):
        member = replace(consortium.member(FIRST), clock=wrong_clock)
        relay.send_heartbeats(member)
        consortium.clock.advance(600)
    # Only the first call has sent a heartbeat, which is now 3 × 600 seconds old.
    assert read_presence(consortium.bucket, NAME, FIRST, consortium.clock()) == Presence(1800, fedbucket.__version__)


def test_heartbeat_is_sent_before_the_data_are_read():
    consortium = Consortium()
    heartbeat_counts = []
    settings = consortium.start()
    consortium.approve(settings)
    consortium.sweep_clients()
    consortium.sweep_parent()
    consortium.clock.advance(HOUR)

    def fail(_):
        heartbeat_counts.append(len(heartbeats(consortium.bucket, FIRST)))
        raise MemoryError("row 17")  # a detail of the data, which no heartbeat may contain

    consortium.learners[FIRST] = fail
    with pytest.raises(ExceptionGroup):
        relay.sweep(consortium.member(FIRST))
    assert heartbeat_counts == [2]  # the heartbeat of the first sweep, and that of the failing sweep
    contents = [json.loads(consortium.bucket.read(info.key)) for info in heartbeats(consortium.bucket, FIRST)]
    assert contents == [{"version": fedbucket.__version__}] * 2


def test_timer_sends_the_heartbeat_before_the_doctor_runs():
    calls = []

    class Responder:
        def answer_waiting(self):
            calls.append("doctor")

    side = dispatch.Side(
        client="a",
        bucket=None,
        handle=lambda event: None,
        sweep=lambda event_id: None,
        responder=Responder(),
        send_heartbeats=lambda: calls.append("heartbeat"),
    )
    dispatch.on_timer(lambda: side)
    assert calls == ["heartbeat", "doctor"]


def test_a_heartbeat_that_is_denied_does_not_fail_the_sweep():
    consortium = Consortium([FIRST])
    member = consortium.member(FIRST)
    client = replace(member.client, open_parent=lambda _: restrict_access(consortium.bucket, read=("",), create=()))
    relay.sweep(replace(member, client=client))
    assert heartbeats(consortium.bucket, FIRST) == []


@pytest.mark.parametrize(
    ("content", "version"),
    [
        (b"\xff", None),
        (b'{"version": "\\u001b[2J"}', None),
        (b" " * 5000, None),
        (b'{"version": "9.0.0", "x": 1}', "9.0.0"),
    ],
)
def test_a_damaged_or_extended_heartbeat_still_counts(content, version):
    consortium = Consortium([FIRST])
    consortium.bucket.create(keys.heartbeat(keys.heartbeats(NAME, FIRST), day=0, number=0), content)
    assert read_presence(consortium.bucket, NAME, FIRST, consortium.clock()) == Presence(last_seen=0, version=version)


@pytest.mark.lengthy
@pytest.mark.parametrize("sections", [{}, MASKED])
def test_study_waits_for_a_needed_silent_member_at_no_cost(sections):
    consortium = Consortium()
    settings = consortium.start(**sections)
    approve_then_stop(consortium, settings, FIRST)
    assert opening(consortium, settings) is None
    assert not any(consortium.charged_rounds(settings).values())
    status = status_of(consortium.bucket, settings.name, run=None)
    assert status.blocking.awaited == "heartbeat"
    assert status.blocking.clients == [FIRST]
    assert status.parent_due is None  # the parent has no step to take
    consortium.offline.clear()
    consortium.settle()
    assert consortium.ending(settings) == ("rounds", settings.rounds)


def test_approvals_decide_after_the_timeout():
    consortium = Consortium()
    settings = consortium.start()
    approve_then_stop(consortium, settings, FIRST)
    # A study waits up to `study.wait` seconds for its members. Two days have passed. Advance to the last second.
    consortium.settle(after=settings.study.wait - 2 * DAY - 1)
    assert opening(consortium, settings) is None
    consortium.settle(after=1)
    assert opening(consortium, settings).outcome == "started"


@pytest.mark.parametrize(
    ("quorum", "silence"),
    [
        (len(CLIENTS) - 1, 2 * DAY),  # silent for long, but not needed
        (len(CLIENTS), DAY - 1),  # needed, but silent for less than a day
    ],
)
def test_unneeded_or_slow_member_does_not_block(quorum, silence):
    """A member delays the start only if the quorum needs it and it has sent no heartbeat for a day."""
    consortium = Consortium()
    settings = consortium.start(quorum=quorum)
    approve_then_stop(consortium, settings, FIRST, silence)
    assert opening(consortium, settings).outcome == "started"


def test_member_without_any_heartbeat_does_not_block(monkeypatch):
    monkeypatch.setattr(relay, "send_heartbeats", lambda _: None)
    consortium = Consortium()
    settings = consortium.start()
    approve_then_stop(consortium, settings, FIRST)
    assert opening(consortium, settings).outcome == "started"


def test_a_member_sees_only_its_own_heartbeats_and_the_parents():
    consortium = Consortium()
    settings = consortium.start()
    consortium.settle()
    liveness = read_liveness(parent_bucket_of_client(consortium.bucket, FIRST, NAME), settings)
    assert liveness.members == {FIRST: Presence(last_seen=0, version=fedbucket.__version__)}
    assert liveness.parent == Presence(last_seen=0, version=fedbucket.__version__)


@pytest.fixture
def parties(tmp_path):
    """A consortium in which everybody runs, except lyon, which stopped three days ago."""
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("lyon", "genoa")
    for client in ("lyon", "genoa"):
        parties.run(client, "client run client.toml --once")
    parties.run("parent", f"parent run {parties.url} --once")
    backdate_heartbeats(parties, "lyon", 3 * DAY + 60)
    return parties


def backdate_heartbeats(parties, client, seconds):
    for info in heartbeats(parties.store, client, "cardio"):
        os.utime(parties.root / "bucket" / info.key, (time.time(), info.created - seconds))


@pytest.mark.lengthy
def test_start_and_status_show_when_each_member_was_last_seen(parties):
    started = parties.parent("start federation.toml --purpose why")
    assert "Last seen lyon 3 days ago; genoa within the last hour" in started
    status = parties.parent("status --study readmission")
    assert f"lyon 3 days ago, with fedbucket {fedbucket.__version__}" in status
    for output in (started, status):
        assert "warning: There is no sign of life for over a day from lyon (last seen 3 days ago)." in output
        assert "unknown" not in output
    liveness = json.loads(parties.parent("status --study readmission --json"))["liveness"]
    assert liveness["members"]["lyon"]["last_seen"] // DAY == 3


@pytest.mark.lengthy
def test_new_consortium_reports_no_heartbeat_yet(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("lyon", "genoa")
    assert "found none. `fedbucket start` publishes one" in parties.parent("status", status=1)
    assert "Last seen no member has sent a sign of life yet" in parties.parent("start federation.toml --purpose why")
    assert "Last seen (genoa, lyon and the coordinator): no sign of life yet" in parties.parent("status")
    parties.run("lyon", "client run client.toml --once")
    second = parties.parent("start federation.toml --purpose why --name second")
    assert "Last seen no sign of life yet from genoa; lyon within the last hour" in second


@pytest.mark.lengthy
@pytest.mark.parametrize("options", ["", "--study readmission --keep 1"])
def test_prune_keeps_only_each_partys_newest_heartbeat(parties, options):
    parties.parent("start federation.toml --purpose why")
    # Lyon has one heartbeat, and sends three more, because each backdating makes the next one due.
    for _ in range(3):
        parties.run("lyon", "client run client.toml --once")
        backdate_heartbeats(parties, "lyon", 2 * DAY)
    newest = heartbeats(parties.store, "lyon", "cardio")[-1].key
    assert "three old heartbeats" in parties.parent(f"prune {options} --yes")
    assert [info.key for info in heartbeats(parties.store, "lyon", "cardio")] == [newest]
    for party in ("genoa", PARENT):
        assert len(heartbeats(parties.store, party, "cardio")) == 1
    assert "nothing to remove" in parties.parent(f"prune {options} --yes")
