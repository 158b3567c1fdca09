"""One wrong reading of a site's or the coordinator's clock does nothing irreversible."""

from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from fedbucket.aggregator.diagnostics.blockers import with_blockers
from fedbucket.aggregator.diagnostics.study_view import study_status
from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.clock_readings import DAY, HOUR
from fedbucket.protocol.errors import ExpiryUnconfirmed
from fedbucket.protocol.stores import exists
from fedbucket.studies.monitor.status_text import status_table
from fedbucket.ui.console.consortium_view import _choose_next_step
from tests.support.studies.consortium import MASKED, Consortium

STUDY = "grove.first"


def start_in_folders(*approving):
    """Return a consortium whose stores, like folders, have only the machines' clock, and its approved study."""
    consortium = Consortium()
    consortium.bucket.url = "file:///shared"
    consortium.states["alder"].url = "file:///state"
    consortium.approvals["alder"].url = "file:///approvals"
    settings = consortium.start(**MASKED)
    consortium.approve(settings, *approving)
    return consortium, settings


def run_until(consortium, key):
    consortium.sweep_clients()
    consortium.deliver_until(key)


def poll_ahead(consortium, seconds):
    consortium.clock.advance(seconds)
    with suppress(ExceptionGroup):
        relay.sweep(consortium.member("alder"))
    consortium.clock.advance(-seconds)


def has_key(consortium):
    return exists(consortium.masking_keys["alder"], str(keys.MaskingKey(STUDY)))


@pytest.mark.lengthy
@pytest.mark.parametrize("days_ahead", [[61], [61, 365, 730], [61, 0, 62.5]])
def test_study_survives_wrong_readings_at_a_site(days_ahead):
    consortium, settings = start_in_folders()
    run_until(consortium, keys.Model(STUDY, 1))
    for days in days_ahead:
        poll_ahead(consortium, days * DAY)
    consortium.settle()
    assert consortium.ending(settings) == ("rounds", 3)


def test_site_leaves_after_a_day_of_polls_and_sends_nothing():
    consortium, settings = start_in_folders()
    run_until(consortium, keys.Model(STUDY, 1))
    for hour in range(24):
        poll_ahead(consortium, 61 * DAY + hour * HOUR)
    assert has_key(consortium)
    poll_ahead(consortium, 62 * DAY)
    assert not has_key(consortium)
    assert exists(consortium.bucket, str(keys.Departure(STUDY, "alder")))
    assert consortium.charged_rounds(settings)["alder"] == [0]


def approve_after_an_expiry():
    """Return a study whose last approvals arrive an hour after alder's has expired. Only the parent has polled."""
    consortium, settings = start_in_folders("birch")
    consortium.approve(settings, "alder", expires_at=int(consortium.clock() + HOUR))
    consortium.settle()
    consortium.offline.add("alder")
    consortium.approve(settings, "cedar")
    consortium.clock.advance(2 * HOUR)
    relay.send_heartbeats(consortium.member("alder"))
    consortium.settle()
    consortium.offline.clear()
    return consortium, settings


def test_an_expired_approval_starts_no_study():
    consortium, settings = approve_after_an_expiry()
    status = study_status(consortium.bucket, settings)
    assert status.waiting
    assert [standing.state for standing in status.decisions] == ["expired", "approved", "approved"]
    with pytest.raises(ExpiryUnconfirmed, match=r"expired on .* UTC, so nothing is sent.* If it is not .* UTC now"):
        relay.prepare_study(consortium.member("alder"), STUDY)
    for _ in range(25):
        poll_ahead(consortium, 0)
        consortium.clock.advance(HOUR)
    consortium.settle()
    assert consortium.ending(settings) == ("declined", 0)
    assert not any(consortium.charged_rounds(settings).values())
    consortium.assert_clean()


def test_nobody_is_asked_to_decide_again_after_an_expiry():
    consortium, settings = approve_after_an_expiry()
    status = with_blockers(consortium.bucket, settings, study_status(consortium.bucket, settings))
    members, parent = SimpleNamespace(members=["alder"]), SimpleNamespace(last_seen=0, is_silent=False)
    step = _choose_next_step("", members, parent, [SimpleNamespace(status=status)])
    assert step.title == "ask alder to withdraw, or stop the study"
    for text in (status_table(status), step.reason):
        assert "The approval of alder has expired" in text
        assert f"start --from {STUDY}" in text
        assert "decision" not in text


def test_an_expiry_by_a_wrong_clock_only_delays_the_start():
    consortium, settings = approve_after_an_expiry()
    consortium.settle(after=-2 * HOUR)
    assert consortium.ending(settings) == ("rounds", 3)


def test_cloud_time_does_not_extend_an_approval():
    consortium = Consortium()
    consortium.approve(consortium.start(**MASKED))
    run_until(consortium, keys.Model(STUDY, 1))
    member = replace(consortium.member("alder"), clock=lambda: consortium.clock() + 61 * DAY)
    relay.clean_up(member)
    with pytest.raises(ExpiryUnconfirmed, match="clock"):
        relay.prepare_study(member, STUDY)
    assert has_key(consortium)


def test_expiry_during_training_stops_the_charge():
    consortium, settings = start_in_folders()
    run_until(consortium, keys.Model(STUDY, 1))
    learn = consortium.learners["alder"]

    def learn_past_expiry(assignment):
        learned = learn(assignment)
        consortium.clock.advance(61 * DAY)
        return learned

    consortium.learners["alder"] = learn_past_expiry
    with pytest.raises(ExceptionGroup) as failure:
        relay.sweep(consortium.member("alder"))
    assert failure.group_contains(ExpiryUnconfirmed)
    assert consortium.charged_rounds(settings)["alder"] == [0]


@pytest.mark.lengthy
@pytest.mark.parametrize("days", [61, -61])
@pytest.mark.parametrize(
    "key", [None, keys.Model(STUDY, 1), keys.Cohort(STUDY, 1)], ids=["approvals", "updates", "shares"]
)
def test_study_survives_a_wrong_reading_at_the_coordinator(key, days):
    consortium, settings = start_in_folders()
    if key:
        run_until(consortium, key)
    consortium.clock.advance(days * DAY)
    consortium.sweep_parent()
    consortium.clock.advance(-days * DAY)
    consortium.settle()
    assert consortium.ending(settings) == ("rounds", 3)


def test_coordinator_gives_up_after_a_day_of_polls():
    consortium, settings = start_in_folders()
    run_until(consortium, keys.Model(STUDY, 1))
    consortium.offline.add("alder")
    consortium.settle(after=30 * DAY)
    consortium.settle(after=23 * HOUR)
    assert consortium.ending(settings) is None
    consortium.settle(after=HOUR)
    assert consortium.ending(settings) == ("abandoned", 2)
