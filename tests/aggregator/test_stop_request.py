"""A stop request ends a federation at any moment without a further charge, and leaves a history that verifies."""

import logging
from dataclasses import replace
from random import Random

import numpy as np
import pytest

from fedbucket.aggregator.diagnostics.inspection import status, verify
from fedbucket.aggregator.rounds import request_stop
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.public import newest_model
from fedbucket.protocol.weights import layout
from fedbucket.reports.runs.table_models import read_bucket_model
from tests.support.data.tables import TableFederation, table_settings
from tests.support.federations.federation import Federation
from tests.support.federations.sum_rounds import charges_of
from tests.support.settings import PRIVATE, federation_settings
from tests.support.stores.buckets import contents
from tests.support.stores.watched import Crash, CrashingStore, Flaky, Killed

PAIR = ("alder", "birch")


def private_federation(**sections):
    return Federation(federation_settings(PAIR, rounds=3, privacy=PRIVATE, **sections)).start()


def stop(federation):
    request_stop(federation.parent_bucket, federation.settings)
    return federation


def count_charges(federation):
    return [len(charges_of(federation, client)) for client in federation.settings.roster]


def assert_stopped_and_verified(federation):
    assert federation.ending().reason == "stopped"
    assert {verdict.verdict for verdict in verify(federation.parent_bucket, federation.settings.name)} == {"good"}


@pytest.mark.lengthy
@pytest.mark.parametrize("sections", [{}, {"strategy": {"name": "fedadam", "learning_rate": 0.1}}])
def test_stop_keeps_the_weights_and_charges_nothing(sections):
    for events_before_stop in range(20):
        federation = private_federation(**sections)
        for _ in range(events_before_stop):
            federation.deliver(federation.events.pop(0))
        charges = count_charges(federation)
        models = federation.models
        stop(federation).run(duplicates=True)
        assert_stopped_and_verified(federation)
        assert count_charges(federation) == charges
        np.testing.assert_equal(layout.load(federation.models[-1]), layout.load(models[-1]))


def test_stop_during_training_prevents_the_charge():
    federation = private_federation()
    client = federation.client("alder")

    def learn(assignment):
        stop(federation)
        return client.learn(assignment)

    assert client_rounds.train(replace(client, learn=learn), "orchard", 0) is None
    assert count_charges(federation) == [0, 0]


@pytest.mark.lengthy
@pytest.mark.parametrize("when", ["before", "after"])
def test_stop_survives_a_crash_at_any_call(when):
    def run(plan):
        federation = private_federation()
        federation.deliver_until(keys.Model("orchard", 1))
        federation.watch = lambda store: CrashingStore(store, plan)
        return stop(federation).run()

    no_crash = Crash()
    expected = run(no_crash).models
    for call_index in range(len(no_crash.calls)):
        federation = run(Crash(call_index, when, Killed))
        assert_stopped_and_verified(federation)
        assert federation.models == expected
        assert count_charges(federation) == [1, 1]  # each client paid only for round 0


def test_stop_succeeds_and_logs_a_structured_event(caplog):
    caplog.set_level(logging.INFO)
    federation = private_federation()
    federation.deliver_until(keys.Model("orchard", 1))
    assert status(stop(federation).parent_bucket, "orchard").stopping
    outcome = status(federation.run().parent_bucket, "orchard").outcome
    assert outcome.exit_status == 0
    assert outcome.warning is None
    # The stop discards round 1. That still writes model 2, with the weights of model 1.
    event = {"event_type": "federation_ended", "federation": "orchard", "round": 2, "reason": "stopped"}
    assert event in [getattr(record, "fields", None) for record in caplog.records]


def test_verify_refuses_a_discarded_round_without_a_stop_request():
    objects = contents(stop(private_federation()).run().parent_bucket)
    del objects[str(keys.Stop("orchard"))]
    copy = Federation()
    for key, data in objects.items():
        copy.parent_bucket.create(key, data)
    (verdict,) = verify(copy.parent_bucket, "orchard")
    assert verdict.verdict == "bad"
    assert "stop.json" in verdict.detail


@pytest.mark.lengthy
@pytest.mark.parametrize(("masked", "frozen"), [(False, False), (True, False), (True, True)])
def test_stopped_table_study_keeps_its_fitted_model(tmp_path, masked, frozen):
    """The stop arrives in round 5. `frozen` says whether that round's cohort (the updates to average) is final."""
    if masked:
        sections = {"secure_aggregation": {"unmask_deadline": 10**6}}
    else:
        sections = {}
    # Rounds 0 to 3 prepare the fit, so the 4 fitting rounds are rounds 4 to 7.
    long_round = {"quorum": 3, "deadline": 10**6}
    settings = table_settings(rounds=4, masked=masked, examples=80, round=long_round, **sections)
    federation = TableFederation(tmp_path, settings, rows=100).start()
    while newest_model(federation.parent_bucket, "study") < 5:
        for client in "abc":
            federation.sweep_client(client)
        federation.deliver_all()
    uploaders = "abc" if frozen else "ab"  # the third upload freezes the cohort
    for client in uploaders:
        federation.sweep_client(client)
    federation.deliver_all()
    has_cohort = federation.cohort(5) is not None
    assert has_cohort == frozen
    if frozen:
        for client in "abc":
            federation.sweep_client(client)  # sends its shares, without which the stop would discard the round
    charges = count_charges(federation)
    cohort = federation.cohort(5)
    plan = Flaky(seed=1, probability=0.02)
    federation.watch = lambda store: CrashingStore(store, plan)
    stop(federation).run(Random(1), duplicates=True)
    assert plan.crashed
    assert_stopped_and_verified(federation)
    assert count_charges(federation) == charges
    if (
        frozen
    ):  # round 5 is paid for and can be unmasked, so it is completed with the same cohort, and round 6 is discarded
        assert federation.cohort(5) == cohort
        assert federation.summary(5).averaged == ("a", "b", "c")
    else:
        assert not [key for key in contents(federation.parent_bucket) if key.endswith("000005.unmask.json")]
    discarded_round = 6 if frozen else 5
    assert federation.ending().round == discarded_round + 1
    final = read_bucket_model(federation.parent_bucket, "study")
    before = read_bucket_model(federation.parent_bucket, "study", discarded_round)
    assert final.is_fitted
    rows = pytest.importorskip("pandas").read_csv(federation.files["a"])
    with pytest.warns(UserWarning, match="no evaluation was completed"):
        np.testing.assert_array_equal(final.predict_proba(rows), before.predict_proba(rows))
    assert status(federation.parent_bucket, "study").outcome.exit_status == 0
