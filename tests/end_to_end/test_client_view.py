"""A client with only its own permissions sees rejections, outcomes, failures and an insufficient budget."""

import json
from dataclasses import replace

import pytest

import fedbucket
from fedbucket.aggregator.rounds import request_stop, start
from fedbucket.client.consortium.budgets import plan_spending
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.self_hosted.client_loop import Participation
from fedbucket.deployment.self_hosted.parent_loop import list_finished, report_outcomes
from fedbucket.protocol import keys
from fedbucket.protocol.errors import AccessDenied, TaskError
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.render import page
from fedbucket.reports.runs.watch import Watch, status_of
from tests.support.federations.arithmetic import FIRST, model_file
from tests.support.federations.federation import Federation
from tests.support.settings import PRIVATE, federation_settings
from tests.support.stores.permitted import parent_bucket_of_client
from tests.support.stores.watched import Crash, CrashingStore, Killed

# Exit statuses.
SUCCESS = 0
FAILURE = 1
NOT_AVERAGED = 4  # a site's updates did not enter the model


def new_federation(**options):
    return Federation(federation_settings(**{"inboxes": False, "rounds": 2} | options)).start()


def view_of(federation, client):
    return parent_bucket_of_client(federation.parent_bucket, client)


def poll_once(federation, name, **changes):
    """Let one client poll with only its own permissions, and return its exit status."""
    client = replace(federation.client(name), open_parent=lambda _: view_of(federation, name), **changes)
    return Participation(client, alone=False).once()


def upload_invalid_updates(federation, client, rounds):
    for round_ in rounds:
        federation.upload(client, round_, b"not a weight file")
    return federation


def test_a_client_sees_the_round_and_only_its_own_answer():
    federation = new_federation()
    federation.sweep_client("alder")
    federation.sweep_client("birch")
    status = Watch(view_of(federation, "alder"), "orchard", None).poll().status
    assert status.limited  # a client's permissions hide the receipts and the other clients
    assert [(answer.client, answer.state) for answer in status.answers] == [("alder", "uploaded")]
    assert not status_of(federation.parent_bucket, "orchard", None).limited


def test_report_distinguishes_hidden_from_missing_rounds():
    summary, rounds = read_bucket(view_of(new_federation().run(), "alder"), "orchard")
    assert summary["rounds"] == 2
    assert summary["exit_status"] == SUCCESS
    assert rounds == []
    html = page.render(summary, rounds)
    assert "all 2 rounds" in html
    assert "cannot read rounds/" in html


def test_open_works_with_client_permissions(monkeypatch):
    federation = new_federation().run()
    monkeypatch.setattr("fedbucket.reports.runs.lookup.open_shared", lambda _: view_of(federation, "alder"))
    run = fedbucket.open("s3://parent", federation="orchard")
    assert run.finished
    assert layout.load(federation.models[-1]).keys() == run.weights().keys()
    with pytest.raises(AccessDenied, match="--study"):
        fedbucket.open("s3://parent")


def test_only_the_rejected_client_sees_the_rejection_code(caplog):
    federation = upload_invalid_updates(new_federation(), "alder", [0, 1]).run()
    notice = json.loads(federation.parent_bucket.read(str(keys.Rejection("orchard", "alder", 1))))
    assert notice == {"federation": "orchard", "round": 1, "client": "alder", "code": "not-safetensors"}
    caplog.clear()
    assert poll_once(federation, "birch") == SUCCESS
    assert "alder (0 of 2) answered under half" in caplog.text
    assert "rejected" not in caplog.text
    assert "not-safetensors" not in caplog.text
    assert poll_once(federation, "alder") == NOT_AVERAGED
    assert "round 1 ended for alder: rejected: not-safetensors" in caplog.text
    assert status_of(view_of(federation, "alder"), "orchard", None).outcome.exit_status == NOT_AVERAGED


def test_single_rejection_does_not_fail_the_client(caplog):
    federation = upload_invalid_updates(new_federation(), "alder", [0]).run()
    assert poll_once(federation, "alder") == SUCCESS
    assert "round 0 ended for alder: rejected" in caplog.text


def test_once_reports_a_rejected_final_update():
    federation = upload_invalid_updates(new_federation(), "alder", [1]).run()
    # The client looks up its latest answer in its private state, where `upload_invalid_updates` stores nothing.
    federation.states["alder"].create(str(keys.Release("orchard", 1)), b"the site's copy of its rejected upload")
    assert poll_once(federation, "alder") == NOT_AVERAGED


def test_a_crash_cannot_lose_a_rejection_notice():
    federation = upload_invalid_updates(new_federation(), "alder", [0])
    key = str(keys.Rejection("orchard", "alder", 0))
    plan = Crash(f"create {key}", "before", Killed)
    federation.watch = lambda store: CrashingStore(store, plan)
    assert federation.run().parent_bucket.read(key)
    assert plan.crashed


@pytest.mark.parametrize("rounds", [2, 5], ids=["all-rounds-void", "ended-as-void"])
def test_study_of_void_rounds_fails_for_the_client(rounds):
    """Alder alone is below the quorum, so every round is void. Three void rounds in a row end a study early."""
    federation = new_federation(rounds=rounds)
    federation.offline |= set(federation.settings.roster) - {"alder"}
    assert poll_once(federation.run(), "alder") == FAILURE


def test_parent_reports_failure_until_the_next_study():
    federation = new_federation()
    bucket = federation.parent_bucket
    request_stop(bucket, federation.settings)  # before any update is averaged
    federation.run()
    assert report_outcomes(bucket, finished_before=[]) == NOT_AVERAGED
    # A restarted parent finds the study already finished, and reports it again.
    assert report_outcomes(bucket, finished_before=list_finished(bucket)) == NOT_AVERAGED
    later = federation.settings.model_copy(update={"name": "meadow"})
    start(bucket, later, model_file(later, 0, FIRST))
    assert report_outcomes(bucket, finished_before=list_finished(bucket)) == SUCCESS


def test_failure_is_reported_at_every_poll_until_fixed(caplog):
    def fail(_):
        raise TaskError("more rows than declared")

    federation = new_federation()
    for _ in range(3):
        assert poll_once(federation, "alder", learn=fail) == FAILURE
    assert caplog.text.count("more rows than declared") == 3
    assert poll_once(federation, "alder") == SUCCESS
    assert list(federation.parent_bucket.list(keys.updates("orchard", "alder")))


def count_averaged_rounds(federation, client):
    """Return the number of rounds that averaged this client's update."""
    summaries = [federation.summary(round_) for round_ in range(federation.settings.rounds)]
    return sum(client in summary.averaged for summary in summaries)


@pytest.mark.parametrize("budget_share", [1.0, 0.7])
def test_insufficient_budget_warns_once(caplog, budget_share):
    federation = new_federation(rounds=5, privacy=PRIVATE)
    original_client = federation.client

    def client(name):
        original = original_client(name)
        budget = original.settings.budget.model_copy(update={"epsilon": PRIVATE["epsilon"] * budget_share})
        if name == "alder":
            return replace(original, settings=original.settings.model_copy(update={"budget": budget}))
        return original

    federation.client = client
    federation.run()
    paid_rounds = count_averaged_rounds(federation, "alder")
    warnings = [message for message in caplog.messages if "covers only" in message]
    if budget_share < 1:
        assert paid_rounds < 5
        (warning,) = warnings
        assert f"covers only {paid_rounds} of the 5" in warning
    else:
        assert paid_rounds == 5
        assert warnings == []


def test_the_budget_warning_counts_reservations(caplog):
    federation = new_federation(rounds=5, privacy=PRIVATE)
    alder = federation.client("alder")
    budget = alder.settings.budget
    other_study = federation_settings(privacy=PRIVATE | {"epsilon": 0.7 * budget.epsilon})
    Ledger(alder.state, alder.settings.dataset).reserve(budget, plan_spending("alder", other_study))
    federation.run()
    paid_rounds = count_averaged_rounds(federation, "alder")
    assert f"alder covers only {paid_rounds} of the 5" in caplog.text
