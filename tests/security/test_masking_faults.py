"""What a client deals and when it comes, and which cohorts a parent shows: the rest of what can go wrong with masks."""

from collections.abc import Callable
from itertools import combinations
from typing import Any

import numpy as np
import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.inspection import verify
from fedbucket.client import rounds as client_rounds
from fedbucket.client.masking import upload
from fedbucket.client.update import Learned
from fedbucket.protocol import keys
from fedbucket.protocol.errors import Refused
from fedbucket.protocol.masking.shamir import PRIME, split
from fedbucket.protocol.masking.streams import PAIR, add_mask
from fedbucket.protocol.records import UnmaskAnswer
from fedbucket.protocol.stores import exists
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import FIRST
from tests.support.federations.masked import FIVE, MaskedFederation, masked_settings
from tests.support.federations.unmasking import opened, outcome, replaced, request
from tests.support.settings import PRIVATE

HONEST = FIVE[1:]
Change = Callable[[MaskedFederation, dict[str, Any], dict[str, str]], None]


def answer_all(federation: MaskedFederation, clients: tuple[str, ...] = FIVE) -> None:
    for client in clients:
        client_rounds.unmask(federation.client(client), "orchard", 0)


def test_any_answers_that_are_enough_give_the_same_model() -> None:
    models = set()
    for answering in combinations(FIVE, 4):
        federation = opened()
        bodies = federation.folder("updates/")
        answer_all(federation, answering)
        parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
        assert sorted(outcome(federation).answers) == list(answering)
        assert len(bodies) == 5
        models.add(federation.models[1])
    assert len(models) == 1


def test_enough_answers_of_which_one_lies_are_not_enough_and_no_reason_to_give_up() -> None:
    federation = opened()
    answer_all(federation, FIVE[:4])
    key = keys.UnmaskAnswer("orchard", "alder", 0)
    honest = UnmaskAnswer.from_bytes(federation.parent_bucket.read(str(key)), str(key))
    lie = {"birch": honest.shares["cedar"]}
    replaced(federation, key, honest.model_copy(update={"shares": honest.shares | lie}).to_bytes())
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert len(federation.models) == 1
    answer_all(federation, ("elm",))
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert sorted(outcome(federation).answers) == list(HONEST)


def cannot_be_read(federation: MaskedFederation, *clients: str) -> None:
    federation.parent_bucket.closed = {str(keys.UnmaskAnswer("orchard", client, 0)) for client in clients}


def test_an_answer_that_nobody_can_read_is_none() -> None:
    federation = opened()
    answer_all(federation)
    cannot_be_read(federation, "alder")
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert sorted(outcome(federation).answers) == list(HONEST)
    assert exists(federation.parent_bucket, str(keys.Model("orchard", 1)))


def test_an_answer_that_nobody_can_read_holds_up_no_round_when_all_others_are_silent() -> None:
    federation = opened()
    answer_all(federation, ("alder",))
    cannot_be_read(federation, "alder")
    federation.clock.advance(10**7)
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert outcome(federation).void_because == "answers"


def test_a_parent_that_can_read_no_answer_blames_nobody() -> None:
    federation = opened()
    answer_all(federation)
    cannot_be_read(federation, *FIVE)
    federation.clock.advance(10**7)
    with pytest.raises(Refused, match="refused with 400"):
        parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert not exists(federation.parent_bucket, str(keys.Outcome("orchard", 0)))


def test_shares_of_no_secret_cost_a_round_and_everybody_can_see_whose_they_are(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each share is what alder committed itself to; together they give another secret than it did."""
    federation = MaskedFederation(masked_settings(rounds=2)).start()

    def crooked(*arguments: Any) -> list[int]:
        return [(share + place**7) % PRIME for place, share in enumerate(split(*arguments))]

    with monkeypatch.context() as patched:
        patched.setattr(upload, "split", crooked)
        client_rounds.train(federation.client("alder"), "orchard", 0)
    federation.run()
    found = outcome(federation)
    assert (found.void_because, found.faulty, found.forgiven) == ("shares", ("alder",), True)
    assert [federation.summary(round_).averaged for round_ in range(2)] == [(), HONEST]
    assert [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")] == ["good"] * 2


def of_another_body(federation: MaskedFederation, tensors: dict[str, Any], metadata: dict[str, str]) -> None:
    metadata["body"] = "0" * 64


def of_the_round_before(federation: MaskedFederation, tensors: dict[str, Any], metadata: dict[str, str]) -> None:
    earlier = federation.parent_bucket.read(str(keys.Answer("orchard", "alder", 0)))
    tensors |= layout.load(earlier)
    metadata["body"] = layout.layout_of(earlier).metadata["body"]


def of_another_client(federation: MaskedFederation, tensors: dict[str, Any], metadata: dict[str, str]) -> None:
    theirs = federation.parent_bucket.read(str(keys.Answer("orchard", "birch", 0)))
    tensors |= layout.load(theirs)
    metadata["body"] = layout.layout_of(theirs).metadata["body"]


@pytest.mark.parametrize("change", [of_another_body, of_the_round_before, of_another_client])
def test_an_update_whose_shares_were_sealed_for_another_one_costs_a_round_and_its_client(change: Change) -> None:
    federation = MaskedFederation(masked_settings(rounds=3)).start()

    def deal() -> None:
        uploaded = client_rounds.train(federation.client("alder"), "orchard", 1)
        if uploaded is not None:
            data = federation.parent_bucket.read(str(uploaded))
            tensors = dict(layout.load(data))
            metadata = dict(layout.layout_of(data).metadata)
            change(federation, tensors, metadata)
            replaced(federation, uploaded, layout.dump(tensors, metadata))

    federation.instead["alder", 1] = deal
    federation.run()
    assert [federation.summary(round_).averaged for round_ in range(3)] == [FIVE, (), HONEST]
    assert {dealer for dealer, _ in outcome(federation, 1).disputes} == {"alder"}


def test_an_update_that_arrives_after_the_cohort_stays_under_its_own_mask() -> None:
    """The parent knows the masks of all its pairs by then, for the others gave their shares of them away."""
    sections = {"privacy": PRIVATE, "strategy": {"name": "fedavg", "weights": "uniform"}}
    federation = MaskedFederation(masked_settings(rounds=1, **sections))
    federation.offline.add("elm")
    federation.start().deliver_all()
    late = MaskedFederation(federation.settings).start()  # elm's view: it was under way before anybody was asked
    uploaded = client_rounds.train(late.client("elm"), "orchard", 0)
    federation.clock.advance(federation.settings.round.deadline)
    federation.sweep_parent()
    federation.deliver_all()
    secrets = outcome(federation).secrets
    assert all(list(theirs.pairs) == ["elm"] for theirs in secrets.values())
    words = layout.load(late.parent_bucket.read(str(uploaded)))["masked"].copy()
    for other, theirs in secrets.items():
        add_mask(words, PAIR, int(theirs.pairs["elm"], 16), 0, +1 if other < "elm" else -1)
    assert np.abs(words.view(np.int32).astype(float)).max() > 2**28, "without its own mask, noise of some hundred steps"


def test_without_noise_a_parent_that_has_the_same_weights_trained_twice_reads_who_was_missing() -> None:
    """Honest training from the same weights gives the same update: two sums differ by that of who was left out."""
    federation = MaskedFederation(masked_settings(rounds=2))
    moves = {client: float(place) for place, client in enumerate(FIVE, start=1)}
    for client, move in moves.items():
        learned = Learned({name: np.full(tensor.shape, move) for name, tensor in FIRST.items()})
        federation.learners[client] = lambda _, learned=learned: learned
    event = federation.start().deliver_until(keys.Model("orchard", 1))
    first, second = (layout.load(model) for model in federation.models)
    metadata = layout.layout_of(federation.models[1]).metadata
    replaced(federation, keys.Model("orchard", 1), layout.dump(first, metadata))
    federation.offline.add("elm")
    federation.deliver(event)
    federation.run()
    examples = {entry.id: entry.examples for entry in federation.settings.client}
    total = sum(examples.values())
    name = next(iter(FIRST))
    third = layout.load(federation.models[2])
    of_all = total * (second[name] - first[name])
    of_others = (total - examples["elm"]) * (third[name] - first[name])
    np.testing.assert_allclose((of_all - of_others) / examples["elm"], moves["elm"], rtol=1e-4)


def test_a_parent_that_shows_two_cohorts_gets_enough_answers_for_neither() -> None:
    for size in range(1, 5):
        federation = opened()
        for client in FIVE[:size]:
            asked = request(federation, client)
            fewer = asked.model_copy(update={"members": asked.members[:4]})
            replaced(federation, keys.UnmaskRequest("orchard", client, 0), fewer.to_bytes())
        answer_all(federation)
        cohorts = [
            UnmaskAnswer.from_bytes(data, key).cohort_sha256
            for key, data in federation.folder("updates/").items()
            if key.endswith("unmask.json")
        ]
        agreeing = sorted(cohorts.count(cohort) for cohort in set(cohorts))
        assert agreeing == sorted((size, 5 - size))
        assert agreeing[0] < 4, "of the two sums at most one can be read: their difference is an update"
