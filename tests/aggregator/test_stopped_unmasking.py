"""What `status` and `verify` say of a study that is stopped, or left, while a round waits for secret shares."""

import pytest

from fedbucket.aggregator.diagnostics.inspection import verify
from fedbucket.aggregator.rounds import request_stop
from fedbucket.aggregator.stopping import finish_stopped
from fedbucket.client.consortium import relay
from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.protocol import keys
from fedbucket.reports.runs.watch import status_of
from tests.simulation.mutants import Edit, Mutant
from tests.support.studies.consortium import MASKED, Consortium


def await_shares(late):
    """Return a consortium and its study, whose first round lacks the shares of the members `late`."""
    consortium = Consortium()
    settings = consortium.start(**MASKED)
    consortium.approve(settings)
    consortium.sweep_clients()
    consortium.deliver_until(keys.Cohort(settings.name, 0))
    consortium.offline.update(late)
    consortium.sweep_clients()
    consortium.clock.advance(2)
    return consortium, settings


def leave(consortium, settings, client):
    record_withdrawal(consortium.member(client), settings.name, "tester")
    relay.sweep(consortium.member(client))


@pytest.mark.parametrize("accident", ["stop", "withdrawal"])
def test_status_awaits_no_shares_after_the_end(accident):
    consortium, settings = await_shares(["cedar"])
    assert status_of(consortium.bucket, settings.name, None).blocking.clients == ["cedar"]
    if accident == "stop":
        request_stop(consortium.bucket, settings)
    else:
        leave(consortium, settings, "cedar")
    status = status_of(consortium.bucket, settings.name, None)
    assert status.blocking is None
    assert status.parent_due is not None


def test_the_operator_ends_a_study_that_is_being_abandoned():
    consortium, settings = await_shares(["cedar"])
    leave(consortium, settings, "alder")
    consortium.settle()
    assert consortium.ending(settings) is None, "cedar can still complete the round"
    request_stop(consortium.bucket, settings)
    finish_stopped(consortium.parent, settings, "stop")
    assert consortium.ending(settings) == ("abandoned", 1)
    assert [verdict.verdict for verdict in verify(consortium.bucket, settings.name)] == ["good"]


def test_verify_refuses_a_discarded_round_whose_shares_sufficed():
    consortium, settings = await_shares([])
    request_stop(consortium.bucket, settings)
    always_discard = Edit("fedbucket.aggregator.stopped_unmasking:end_unmasking", "if outcome.void:", "if True:")
    with Mutant("a dishonest coordinator", (always_discard,)).applied():
        finish_stopped(consortium.parent, settings, "stop")
    (verdict,) = verify(consortium.bucket, settings.name)
    assert verdict.verdict == "bad"
    assert "before the stop" in verdict.detail
