"""A round that asks a sample of the clients: anybody can compute whom, and whoever is not asked is left alone."""

import hashlib
from random import Random

import pytest

from fedbucket.aggregator.inspection import outcome, status, verify
from fedbucket.protocol import keys
from fedbucket.protocol.public import participants
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from tests.support.federations.federation import Federation
from tests.support.federations.masked import FIVE, MaskedFederation, masked_settings
from tests.support.settings import DEADLINE, federation_settings

SIX = ("alder", "birch", "cedar", "dogwood", "elm", "fir")
ROUNDS = 5


def sampling(sample: int = 3, quorum: int = 3) -> FederationSettings:
    sampled = {"quorum": quorum, "deadline": DEADLINE, "sample": sample}
    return federation_settings(SIX, ROUNDS, quorum, SIX[:4], round=sampled)


def drawn(federation: Federation, round_: int) -> list[str]:
    """Return whom a round asks, as docs/specification/format.md tells others to compute it."""
    if round_:
        before = federation.models[round_ - 1]
    else:
        before = federation.folder("public/federation.json").popitem()[1]
    seed = hashlib.sha256(before).hexdigest()
    order = sorted(SIX, key=lambda client: hashlib.sha256(f"{seed}/{round_}/{client}".encode()).digest())
    return sorted(order[: federation.settings.round.sample])


def test_each_round_averages_those_whom_anybody_can_compute_from_public_objects():
    federation = Federation(sampling())
    began = federation.clock()
    federation.run()
    asked = [drawn(federation, round_) for round_ in range(ROUNDS)]
    assert [list(federation.summary(round_).averaged) for round_ in range(ROUNDS)] == asked
    assert len({tuple(clients) for clients in asked}) > 1
    assert federation.clock() < began + DEADLINE, "no round waits for a client that it did not ask"
    for client in SIX[:4]:
        assert [ticket.round for ticket in federation.tickets(client)] == [
            round_ for round_ in range(ROUNDS) if client in asked[round_]
        ]
    assert {verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")} == {"good"}


def test_a_first_model_does_not_choose_its_clients():
    federation = Federation(sampling()).start()
    asked = drawn(federation, 0)
    own = layout.load(federation.models[0])
    for guess in "abcd":
        federation.parent_bucket.replace(str(keys.Model("orchard", 0)), layout.dump(own, {"before": guess}))
        assert participants(federation.parent_bucket, federation.settings, 0) == asked


def test_the_same_clients_are_asked_however_events_come():
    calm = Federation(sampling()).run()
    rough = Federation(sampling()).run(Random(3), duplicates=True, sweeps=Random(4))
    assert calm.models == rough.models


def test_an_answer_that_was_not_asked_for_has_no_receipt_and_changes_nothing():
    federation = Federation(sampling()).start()
    stranger = next(client for client in SIX if client not in drawn(federation, 0))
    federation.upload(stranger, 0, b"an update")
    federation.run()
    assert federation.receipt(stranger, 0) is None
    assert federation.models == Federation(sampling()).run().models


def test_status_tells_of_those_who_were_asked_alone():
    federation = Federation(sampling()).start()
    federation.clock.advance(DEADLINE + 1)
    answers = status(federation.parent_bucket, "orchard").answers
    assert [(answer.client, answer.state) for answer in answers] == [
        (client, "late") for client in drawn(federation, 0)
    ]


def test_who_was_never_asked_is_not_missing_from_the_model():
    federation = Federation(sampling(sample=1, quorum=1)).run()
    asked = {client for round_ in range(ROUNDS) for client in drawn(federation, round_)}
    found = outcome(federation.parent_bucket, federation.settings, ROUNDS, "rounds")
    assert set(found.clients) == asked
    assert found.never_averaged == {}
    assert asked < set(SIX)


def test_a_cohort_with_a_client_that_was_not_asked_is_bad():
    federation = Federation(sampling()).run()
    cohort = federation.cohort(1)
    stranger = next(client for client in SIX if client not in drawn(federation, 1))
    forged = cohort.model_copy(update={"absent": (stranger,)})
    federation.parent_bucket.replace(str(keys.Cohort("orchard", 1)), forged.to_bytes())
    bad = [verdict for verdict in verify(federation.parent_bucket, "orchard") if verdict.verdict == "bad"]
    assert [verdict.round for verdict in bad] == [1]
    assert f"names clients that the round did not ask: {stranger}" in bad[0].detail


@pytest.mark.lengthy
@pytest.mark.parametrize("sample", [None, 4])
def test_masks_of_a_sample_are_removed_with_the_help_of_all(sample: int | None):
    sampled = {"quorum": 4, "deadline": DEADLINE} | ({"sample": sample} if sample else {})
    federation = MaskedFederation(masked_settings(FIVE, round=sampled)).run()
    for round_ in range(3):
        assert len(federation.summary(round_).averaged) == (sample or len(FIVE))
    assert {verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")} == {"good"}
