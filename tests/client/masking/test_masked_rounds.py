"""Whole rounds with masked updates, through the production handlers."""

import json
from base64 import b64encode
from dataclasses import replace
from random import Random

import numpy as np
import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.inspection import verify
from fedbucket.client import rounds as client_rounds
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused, SecondCohort
from fedbucket.protocol.records import UnmaskAnswer
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import reference
from tests.support.federations.masked import FIVE, MaskedFederation, masked_settings
from tests.support.federations.unmasking import garbled, opened, outcome, replaced, request
from tests.support.settings import PRIVATE
from tests.support.stores.buckets import contents
from tests.support.stores.watched import WatchedStore


def same(models: list[bytes], expected: list[bytes]) -> None:
    assert len(models) == len(expected)
    for found, wanted in zip(models, expected, strict=True):
        for name, tensor in layout.load(wanted).items():
            np.testing.assert_allclose(layout.load(found)[name], tensor, rtol=0, atol=1e-6)


def without(*absent: str) -> list[str]:
    return [client for client in FIVE if client not in absent]


def test_the_sum_of_masked_updates_is_the_mean_of_the_plain_ones() -> None:
    federation = MaskedFederation(masked_settings()).run()
    same(federation.models, reference(federation.settings, [FIVE] * 3))
    assert federation.summary(0).averaged == FIVE
    assert [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")] == ["good"] * 3


def test_masks_of_an_absent_client_are_removed_from_the_sum() -> None:
    federation = MaskedFederation(masked_settings())
    federation.offline.add("cedar")
    federation.run()
    same(federation.models, reference(federation.settings, [without("cedar")] * 3))


@pytest.mark.lengthy
def test_any_order_of_events_doubled_and_lost_makes_the_same_model() -> None:
    models = MaskedFederation(masked_settings()).run().models
    for seed in range(3):
        order = Random(seed)
        federation = MaskedFederation(masked_settings()).run(order, duplicates=True, sweeps=order)
        assert federation.models == models
        federation.assert_sound()
    assert MaskedFederation(masked_settings()).run(lossy=True).models == models


def test_clients_without_an_inbox_take_part() -> None:
    federation = MaskedFederation(masked_settings(inboxes=False))
    assert federation.inboxes == {}
    assert federation.run().summary(2).averaged == FIVE


def test_an_update_is_uniform_words_to_whoever_reads_it() -> None:
    federation = opened(privacy=PRIVATE, strategy={"name": "fedavg", "weights": "uniform"})
    masked = [layout.load(data)["masked"] for key, data in federation.folder("updates/").items() if "unmask" not in key]
    bits = np.unpackbits(np.concatenate(masked).view(np.uint8))
    assert len(masked) == 5
    assert abs(bits.mean() - 0.5) < 5 * 0.5 / np.sqrt(len(bits)), "a frozen tensor, or a sign, would show"


def test_a_client_gives_shares_for_one_cohort_a_round() -> None:
    federation = opened()
    client = federation.client("alder")
    client_rounds.unmask(client, "orchard", 0)
    asked = request(federation, "alder")
    fewer = asked.model_copy(update={"members": asked.members[:4]})
    replaced(federation, keys.UnmaskRequest("orchard", "alder", 0), fewer.to_bytes())
    federation.parent_bucket.remove(str(keys.UnmaskAnswer("orchard", "alder", 0)))
    with pytest.raises(SecondCohort, match="could read single updates"):
        client_rounds.unmask(client, "orchard", 0)


def test_a_lost_note_of_the_cohort_frees_nobody_to_answer_for_a_second_one() -> None:
    federation = opened(privacy=PRIVATE, strategy={"name": "fedavg", "weights": "uniform"})
    client = federation.client("alder")
    client_rounds.unmask(client, "orchard", 0)
    federation.states["alder"].remove(str(keys.Unmasked("orchard", 0)))
    federation.parent_bucket.remove(str(keys.UnmaskAnswer("orchard", "alder", 0)))
    asked = request(federation, "alder")
    fewer = asked.model_copy(update={"members": asked.members[:4]})
    replaced(federation, keys.UnmaskRequest("orchard", "alder", 0), fewer.to_bytes())
    with pytest.raises(SecondCohort, match="the privacy ledger records"):
        client_rounds.unmask(client, "orchard", 0)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda members: members[:3], "3 members, and the quorum is 4"),
        (lambda members: members[::-1], "each once and in order"),
        (lambda members: (*members, members[-1]), "each once and in order"),
        (lambda members: (members[0].model_copy(update={"body_sha256": "0" * 64}), *members[1:]), "did not upload"),
    ],
)
def test_a_cohort_that_could_give_an_update_away_gets_no_answer(change, problem) -> None:
    federation = opened()
    asked = request(federation, "alder")
    other = asked.model_copy(update={"members": tuple(change(asked.members))})
    replaced(federation, keys.UnmaskRequest("orchard", "alder", 0), other.to_bytes())
    with pytest.raises(ConsentRefused, match=problem):
        client_rounds.unmask(federation.client("alder"), "orchard", 0)
    assert not any("unmasked" in key for key in contents(federation.states["alder"]))


def test_after_its_answer_a_client_uploads_nothing_more_for_the_round() -> None:
    federation = MaskedFederation(masked_settings(rounds=1))
    federation.offline.add("elm")
    federation.start()
    federation.deliver_all()
    federation.clock.advance(federation.settings.round.deadline)
    federation.sweep_parent()
    federation.offline.clear()
    assert client_rounds.unmask(federation.client("elm"), "orchard", 0) is not None
    assert client_rounds.train(federation.client("elm"), "orchard", 0) is None


def test_a_client_that_comes_after_the_cohort_pays_for_no_update_and_gives_its_shares() -> None:
    settings = masked_settings(rounds=1, privacy=PRIVATE, strategy={"name": "fedavg", "weights": "uniform"})
    federation = MaskedFederation(settings)
    federation.offline.add("elm")
    federation.start()
    federation.deliver_all()
    federation.clock.advance(settings.round.deadline)
    federation.sweep_parent()
    elm = federation.client("elm")
    assert client_rounds.train(elm, "orchard", 0) is None
    client_rounds.sweep(elm)
    client_rounds.sweep(elm)
    assert list(federation.folder("updates/elm/")) == [str(keys.UnmaskAnswer("orchard", "elm", 0))]
    assert Ledger(elm.state, elm.settings.dataset).charges(settings.sha256) == []


def test_a_request_for_another_round_than_its_key_says_gets_no_answer() -> None:
    federation = opened()
    other = request(federation, "alder").model_copy(update={"round": 1})
    replaced(federation, keys.UnmaskRequest("orchard", "alder", 0), other.to_bytes())
    with pytest.raises(ConsentRefused, match="asks for orchard/public/requests/alder/000001"):
        client_rounds.unmask(federation.client("alder"), "orchard", 0)


def test_a_lying_answer_does_not_count() -> None:
    federation = opened()
    for client in FIVE:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    key = keys.UnmaskAnswer("orchard", "alder", 0)
    lie = json.loads(federation.parent_bucket.read(str(key)))
    lie["shares"]["birch"]["own"] = "1" * 64
    replaced(federation, key, json.dumps(lie).encode())
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert sorted(outcome(federation).answers) == without("alder")
    same(federation.models, reference(federation.settings, [FIVE]))


def test_a_dispute_costs_a_round_at_most_and_then_one_of_the_two_is_left_out() -> None:
    federation = opened(rounds=3)
    garbled(federation, "birch", ("alder", "cedar", "elm"))
    for client in FIVE:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    found = outcome(federation)
    assert found.void
    assert found.disputes == (("birch", "alder"), ("birch", "cedar"), ("birch", "elm"))
    assert found.forgiven == 1
    federation.run()
    assert [federation.summary(round_).averaged for round_ in range(3)] == [
        (),
        tuple(without("birch")),
        tuple(without("birch")),
    ]
    assert federation.receipt("birch", 1).code == "disputed"


def test_a_round_that_a_dispute_cost_is_forgiven_until_the_next_mean() -> None:
    federation = opened(rounds=9)
    garbled(federation, "birch", ("alder", "cedar", "elm"))
    for client in FIVE:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    federation.deliver_until(keys.Model("orchard", 2))
    federation.offline.update(FIVE)
    federation.run()
    ending = federation.ending()
    assert ending is not None
    assert (ending.reason, ending.round) == ("void", 5), "three void rounds after the mean of round 1"


def test_too_few_answers_make_a_void_round_after_the_deadline() -> None:
    federation = opened(rounds=2, secure_aggregation={"unmask_deadline": "1h"})
    client_rounds.unmask(federation.client("alder"), "orchard", 0)
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert len(federation.models) == 1
    federation.clock.advance(3600)
    federation.sweep_parent()
    assert outcome(federation).void
    assert federation.summary(0).void_rounds == 1
    assert (
        layout.load(federation.models[1])["layer.bias"].tolist()
        == layout.load(federation.models[0])["layer.bias"].tolist()
    )


def test_a_forged_row_is_refused() -> None:
    """Whoever lacks the secret of a pair cannot seal a row in the name of one of the two."""
    federation = opened()
    asked = request(federation, "alder")
    stolen = asked.members[1].model_copy(update={"row": b64encode(b"\1" * 240)})
    forged = asked.model_copy(update={"members": (asked.members[0], stolen, *asked.members[2:])})
    replaced(federation, keys.UnmaskRequest("orchard", "alder", 0), forged.to_bytes())
    client_rounds.unmask(federation.client("alder"), "orchard", 0)
    key = str(keys.UnmaskAnswer("orchard", "alder", 0))
    assert UnmaskAnswer.from_bytes(federation.parent_bucket.read(key), key).shares["birch"] is None


def test_an_update_of_many_clients_and_few_weights_is_not_too_large() -> None:
    """What forty clients are dealt is longer than the words of a small model."""
    many = [f"client-{number}" for number in range(40)]
    federation = MaskedFederation(masked_settings(many, quorum=39, rounds=1)).start()
    uploaded = client_rounds.train(federation.client(many[0]), "orchard", 0)
    parent_rounds.record(federation.parent, uploaded)
    assert federation.receipt(many[0], 0).detail is None


def test_of_two_that_decide_at_once_by_other_answers_the_first_outcome_stands_and_both_make_its_model() -> None:
    federation = opened()
    for client in FIVE[:4]:
        client_rounds.unmask(federation.client(client), "orchard", 0)

    def before(call: str) -> int:
        if call.startswith("create orchard/rounds/000000/outcome") and "elm" not in answering():
            client_rounds.unmask(federation.client("elm"), "orchard", 0)
            parent_rounds.aggregate(federation.parent, "orchard", 0, "the other")
        return 0

    def answering() -> list[str]:
        return [client for client in FIVE if federation.folder(f"updates/{client}/000000.unmask")]

    slow = replace(federation.parent, store=WatchedStore(federation.parent_bucket, before, lambda number: None))
    parent_rounds.aggregate(slow, "orchard", 0, "the slow one")
    assert outcome(federation).frozen_by == "the other"
    assert sorted(outcome(federation).answers) == list(FIVE)
    same(federation.models, reference(federation.settings, [FIVE]))
