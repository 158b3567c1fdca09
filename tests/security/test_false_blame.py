"""What one client can cost the others by what it deals, and by what it says of others: rounds, and never the run.

Five clients, of which one may be missing: K − q = 1. So a lie and one honest client's absence cost a round together.
"""

import json
from collections.abc import Callable

import pytest

from fedbucket.client import rounds as client_rounds
from fedbucket.client.ledger.ledger import Ledger
from tests.support.federations.masked import FIVE, MaskedFederation, masked_settings
from tests.support.settings import PRIVATE

HONEST = FIVE[1:]


def complain(federation: MaskedFederation, about: str, round_: int) -> None:
    """Let alder say, once it is asked, that it was dealt nothing sound by another client."""
    given = client_rounds.unmask(federation.client("alder"), "orchard", round_)
    if given is None:
        return
    key = str(given)
    lie = json.loads(federation.parent_bucket.read(key))
    lie["shares"][about] = None
    federation.parent_bucket.remove(key)
    federation.parent_bucket.create(key, json.dumps(lie).encode())


def play(federation: MaskedFederation, alder: Callable[[int], None], unasked: set[tuple[str, int]]) -> None:
    """Run to the end; alder does as it likes.

    Args:
        unasked: (client, round) → the client is not there to unmask that round.
    """
    for client, round_ in unasked:
        federation.instead[client, round_] = lambda client=client, round_=round_: client_rounds.train(
            federation.client(client), "orchard", round_
        )
    for round_ in range(federation.settings.rounds):
        federation.instead["alder", round_] = lambda round_=round_: alder(round_)
    federation.run()


def answer(federation: MaskedFederation, round_: int) -> bool:
    """Let alder upload if it can; return whether it did."""
    return client_rounds.train(federation.client("alder"), "orchard", round_) is not None


@pytest.mark.parametrize("then", ["absent", "silent"])
def test_a_false_complaint_and_an_honest_absence_cost_two_rounds_and_not_the_run(then: str) -> None:
    """The liar takes an honest dealer from a federation that can spare one, and then stays away itself."""
    federation = MaskedFederation(masked_settings(rounds=4, secure_aggregation={"unmask_deadline": 100})).start()

    def alder(round_: int) -> None:
        if round_ == 0 and not answer(federation, 0):
            complain(federation, "birch", 0)
        elif then == "silent":
            answer(federation, round_)

    play(federation, alder, {("cedar", 0)})
    averaged = [federation.summary(round_).averaged for round_ in range(4)]
    assert averaged == [(), ()] + [HONEST] * 2
    assert federation.ending().reason == "rounds"


def test_an_absence_costs_the_honest_one_of_two_no_more_than_the_round() -> None:
    """Birch was left out for a lie of alder's, and came back; then it is missing itself, and comes back again."""
    federation = MaskedFederation(masked_settings(rounds=6, secure_aggregation={"unmask_deadline": 100})).start()

    def alder(round_: int) -> None:
        if round_ == 0 and not answer(federation, 0):
            complain(federation, "birch", 0)

    federation.instead["birch", 3] = lambda: None
    play(federation, alder, {("cedar", 0)})
    averaged = [federation.summary(round_).averaged for round_ in range(6)]
    assert averaged == [(), (), HONEST, (), (), HONEST]


def test_a_client_that_is_left_out_neither_trains_nor_pays_and_holds_up_nobody(
    caplog: pytest.LogCaptureFixture,
) -> None:
    uniform = {"name": "fedavg", "weights": "uniform"}
    secure = {"unmask_deadline": 100}
    settings = masked_settings(rounds=2, privacy=PRIVATE, strategy=uniform, secure_aggregation=secure)
    federation = MaskedFederation(settings).start()
    began = federation.clock.now

    def alder(round_: int) -> None:
        if not answer(federation, round_):
            complain(federation, "birch", round_)

    federation.instead["cedar", 0] = lambda: client_rounds.train(federation.client("cedar"), "orchard", 0)
    federation.instead["alder", 0] = lambda: alder(0)
    federation.run()
    assert federation.summary(1).averaged == ("alder", "cedar", "doug", "elm")
    assert federation.summary(1).rejected == {"birch": "disputed"}
    assert federation.learners["birch"].calls == [0]
    birch = federation.client("birch")
    assert [charge.round for charge in Ledger(birch.state, birch.settings.dataset).charges(settings.sha256)] == [0]
    assert (
        "birch is excluded after a secure aggregation dispute; it does not train and spends no privacy budget"
        in caplog.text
    )
    assert federation.clock.now - began < settings.secure_aggregation.unmask_deadline + settings.round.deadline
