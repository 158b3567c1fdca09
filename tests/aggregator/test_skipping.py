"""Rounds stop waiting for a site that is away, and wait for it again when it returns."""

from dataclasses import replace

import pytest

from fedbucket.aggregator.diagnostics.inspection import verify
from fedbucket.aggregator.diagnostics.public_view import public_status
from fedbucket.client import rounds as client_rounds
from fedbucket.client.announcing import announce_return
from fedbucket.protocol import keys
from fedbucket.reports.runs.watch import status_of
from fedbucket.studies.monitor.status_text import status_table
from tests.support.federations.federation import Federation
from tests.support.settings import DEADLINE, federation_settings

FIVE = ["alder", "birch", "cedar", "dogwood", "elm"]


def answer(federation, clients=("alder", "birch")):
    """Let these sites answer, and return whether the events alone close the round."""
    num_models = len(federation.models)
    for client in clients:
        federation.sweep_client(client)
    federation.deliver_all()
    return len(federation.models) > num_models


def pass_deadline(federation):
    federation.clock.advance(DEADLINE)
    federation.sweep_parent()


def announce(federation, round_):
    announce_return(federation.parent_bucket, federation.settings, "cedar", round_)


def start_skipping_cedar(rounds=10):
    federation = Federation(federation_settings(rounds=rounds, inboxes=False)).start()
    for _ in range(2):
        assert not answer(federation)
        pass_deadline(federation)
    return federation


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "deadlines"), [(100, 2), (110, 3)])
def test_site_away_for_good_costs_two_deadlines_in_100_rounds(rounds, deadlines):
    federation = Federation(federation_settings(FIVE, rounds=rounds, quorum=4))
    federation.offline.add("elm")
    started_at = federation.clock()
    federation.run()
    assert federation.clock() - started_at == deadlines * DEADLINE
    assert {verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")} == {"good"}


def test_skipping_keeps_the_quorum():
    federation = start_skipping_cedar()
    assert not answer(federation, ["alder"])
    pass_deadline(federation)
    assert federation.cohort(2) is None


def test_slow_returning_site_is_awaited_and_starts_afresh():
    federation = start_skipping_cedar()

    def learn_slowly(assignment):
        assert not answer(federation)
        return federation.learners["cedar"](assignment)

    client_rounds.sweep(replace(federation.client("cedar"), learn=learn_slowly))
    federation.deliver_all()
    assert "cedar" in federation.summary(2).averaged
    assert not answer(federation)


def test_announcement_for_a_closed_round_holds_for_the_next():
    federation = start_skipping_cedar()
    assert answer(federation)
    announce(federation, 2)
    assert not answer(federation)


def test_failing_site_is_retried_with_growing_pauses():
    federation = start_skipping_cedar(rounds=35)
    delayed = []
    for round_ in range(2, 35):
        announce(federation, round_)
        if not answer(federation):
            delayed.append(round_)
            pass_deadline(federation)
    assert delayed == [2, 7, 16, 33]


@pytest.mark.parametrize(("delay", "is_awaited"), [(1, True), (DEADLINE, False)])
def test_punctual_update_that_was_not_awaited_ends_a_pause(delay, is_awaited):
    federation = start_skipping_cedar()
    announce(federation, 2)
    answer(federation)
    pass_deadline(federation)
    assert answer(federation)
    federation.clock.advance(delay)
    federation.upload("cedar", 3, b"an update")
    assert status_of(federation.parent_bucket, "orchard", None).skipped == ([] if is_awaited else ["cedar"])


def test_status_names_the_skipped_site():
    status = status_of(start_skipping_cedar().parent_bucket, "orchard", None)
    assert "Skipping cedar" in status_table(status)
    assert status.blocking.clients == ["alder", "birch"]


@pytest.mark.parametrize("rounds", [3, 4])
def test_result_warns_of_a_site_in_under_half_of_the_rounds(rounds):
    federation = start_skipping_cedar(rounds).run()
    bucket = federation.parent_bucket
    for status in (status_of(bucket, "orchard", None), public_status(bucket, "orchard")):
        assert status.outcome.exit_status == 0
        if rounds == 3:
            assert "cedar (1 of 3)" in status.outcome.warning
        else:
            assert status.outcome.warning is None


def test_older_versions_take_an_announcement_for_a_probe():
    assert str(keys.Announcement("orchard", "cedar", 7)) == keys.probe(keys.updates("orchard", "cedar"), "start-000007")


def start_after_one_miss(rounds=10):
    federation = Federation(federation_settings(rounds=rounds, inboxes=False)).start()
    answer(federation)
    pass_deadline(federation)
    return federation


@pytest.mark.parametrize(("start", "round_"), [(start_after_one_miss, 1), (start_skipping_cedar, 2)])
@pytest.mark.parametrize(("announced", "closed"), [(0, 1), (0.75, 1.75), (1.5, 2)])  # in deadlines
def test_late_starter_gets_a_whole_deadline_up_to_twice_the_rounds(start, round_, announced, closed):
    federation = start()
    federation.clock.advance(announced * DEADLINE)
    announce(federation, round_)
    federation.clock.advance((closed - announced) * DEADLINE - 1)
    assert not answer(federation)
    federation.sweep_parent()
    assert federation.cohort(round_) is None
    federation.clock.advance(1)
    federation.sweep_parent()
    assert federation.cohort(round_).absent == ("cedar",)


def test_extended_round_blames_neither_quorum_nor_coordinator(caplog):
    federation = start_after_one_miss()
    answer(federation)
    federation.clock.advance(DEADLINE / 2)
    announce(federation, 1)
    federation.clock.advance(DEADLINE * 0.75)
    federation.sweep_parent()
    status = status_of(federation.parent_bucket, "orchard", None)
    assert status.parent_due is None
    assert status.blocking.limit == 1.5 * DEADLINE
    assert "started late" in status_table(status)
    assert "without its quorum" not in caplog.text
    assert answer(federation, ["cedar"])


def test_site_that_only_announces_late_delays_few_rounds():
    federation = start_after_one_miss(rounds=12)
    extended = []
    for round_ in range(1, 12):
        federation.clock.advance(DEADLINE)
        announce(federation, round_)
        if not answer(federation):
            extended.append(round_)
            pass_deadline(federation)
    assert extended == [1, 2, 7]


def test_unreadable_announcement_does_not_block_the_round():
    federation = start_after_one_miss()
    answer(federation)
    announce(federation, 1)
    federation.parent_bucket.closed.add(str(keys.Announcement("orchard", "cedar", 1)))
    pass_deadline(federation)
    assert federation.cohort(1).absent == ("cedar",)
