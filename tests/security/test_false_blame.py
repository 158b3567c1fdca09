"""A client's false complaints can void some rounds, but cannot end the run.

With secure aggregation, each client sends the others secret shares of its masks. A complaint claims that such a share
was invalid. Nobody can tell which of the two clients is at fault, so an honest client may be excluded.

Alder is the attacker. The quorum is four of five clients, so a false complaint and an honest client's absence together
void a round.
"""

import json
import logging
from collections.abc import Callable
from functools import partial

import pytest

from fedbucket.aggregator.round_inputs import read_outcome
from fedbucket.client import rounds as client_rounds
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.self_hosted.client_loop import Participation
from tests.support.federations.masked import FIVE_CLIENTS, MaskedFederation, masked_settings
from tests.support.settings import PRIVATE

HONEST = FIVE_CLIENTS[1:]


def complain(federation: MaskedFederation, about: str, round_: int) -> None:
    """If alder has a request for its shares, make it claim that the client `about` sent it an invalid share."""
    answer_key = client_rounds.unmask(federation.client("alder"), "orchard", round_)
    if answer_key is None:
        return
    key = str(answer_key)
    complaint = json.loads(federation.parent_bucket.read(key))
    complaint["shares"][about] = None
    federation.parent_bucket.remove(key)
    federation.parent_bucket.create(key, json.dumps(complaint).encode())


def run_with_attacker(
    federation: MaskedFederation, alder: Callable[[int], None], dropouts: set[tuple[str, int]]
) -> None:
    """Run to the end, with `alder(round_)` in place of alder's handlers.

    Args:
        dropouts: each (client, round) in which the client uploads, but does not help to unmask.
    """

    def only_upload(client: str, round_: int) -> None:
        client_rounds.train(federation.client(client), "orchard", round_)

    for client, round_ in dropouts:
        federation.overrides[client, round_] = partial(only_upload, client, round_)
    for round_ in range(federation.settings.rounds):
        federation.overrides["alder", round_] = partial(alder, round_)
    federation.run()


def upload_or_accuse_birch(federation: MaskedFederation) -> None:
    """Handle one of alder's events in round 0: the first call uploads, and a later call complains about birch."""
    uploaded_key = client_rounds.train(federation.client("alder"), "orchard", 0)
    if uploaded_key is None:
        complain(federation, about="birch", round_=0)


@pytest.mark.lengthy
@pytest.mark.parametrize("later_behaviour", ["absent", "silent"])
def test_false_complaint_and_absence_void_two_rounds(later_behaviour: str) -> None:
    """Alder gets an honest client excluded. Alder is then absent, or "silent": it uploads but reveals no shares."""
    federation = MaskedFederation(masked_settings(rounds=4, secure_aggregation={"unmask_deadline": 100})).start()

    def alder(round_: int) -> None:
        if round_ == 0:
            upload_or_accuse_birch(federation)
        elif later_behaviour == "silent":
            client_rounds.train(federation.client("alder"), "orchard", round_)

    run_with_attacker(federation, alder, dropouts={("cedar", 0)})
    averaged = [federation.summary(round_).averaged for round_ in range(4)]
    assert averaged == [(), (), HONEST, HONEST]
    assert federation.ending().reason == "rounds"


@pytest.mark.lengthy
def test_falsely_accused_client_returns_after_an_absence() -> None:
    """Birch returns after alder's false complaint, and again after its own absence.

    One side of a dispute is excluded. If the other side then makes a round void, it is excluded instead.
    """
    federation = MaskedFederation(masked_settings(rounds=6, secure_aggregation={"unmask_deadline": 100})).start()

    def alder(round_: int) -> None:
        if round_ == 0:
            upload_or_accuse_birch(federation)

    federation.overrides["birch", 3] = lambda: None  # birch is absent from round 3
    run_with_attacker(federation, alder, dropouts={("cedar", 0)})
    averaged = [federation.summary(round_).averaged for round_ in range(6)]
    assert averaged == [
        (),  # alder accuses birch
        (),  # birch is excluded, and alder is absent
        HONEST,  # alder is excluded
        (),  # alder is excluded, and birch is absent
        (),  # birch is excluded, and alder is absent
        HONEST,  # alder is excluded
    ]


def test_excluded_client_neither_trains_nor_pays(
    caplog: pytest.LogCaptureFixture,
) -> None:
    uniform = {"name": "fedavg", "weights": "uniform"}
    secure = {"unmask_deadline": 100}
    settings = masked_settings(rounds=2, privacy=PRIVATE, strategy=uniform, secure_aggregation=secure)
    federation = MaskedFederation(settings).start()
    began = federation.clock.now

    # Cedar uploads, but does not help to unmask.
    federation.overrides["cedar", 0] = lambda: client_rounds.train(federation.client("cedar"), "orchard", 0)
    federation.overrides["alder", 0] = lambda: upload_or_accuse_birch(federation)
    # In round 1, birch polls as `fedbucket client run` does. `alone` means that it has no other process.
    federation.overrides["birch", 1] = lambda: Participation(federation.client("birch"), alone=True).poll()
    caplog.set_level(logging.INFO)
    federation.run()
    assert "skipped: this site is excluded" in caplog.text
    assert federation.summary(1).averaged == ("alder", "cedar", "doug", "elm")
    assert federation.summary(1).rejected == {"birch": "disputed"}
    assert federation.learners["birch"].calls == [0]  # the rounds in which birch trained
    birch = federation.client("birch")
    assert [charge.round for charge in Ledger(birch.state, birch.settings.dataset).charges(settings.sha256)] == [0]
    assert (
        "birch is excluded after a secure aggregation dispute; it does not train and spends no privacy budget"
        in caplog.text
    )
    # The run waited for cedar's shares in round 0, but not for the excluded birch in round 1.
    assert federation.clock.now - began < settings.secure_aggregation.unmask_deadline + settings.round.deadline


def test_only_a_site_that_gave_no_shares_replaces_its_opponent_as_a_suspect() -> None:
    federation = MaskedFederation(masked_settings(rounds=2, secure_aggregation={"unmask_deadline": 100})).start()

    def alder(round_: int) -> None:
        if round_ == 0:
            upload_or_accuse_birch(federation)
        else:
            client_rounds.train(federation.client("alder"), "orchard", round_)

    run_with_attacker(federation, alder, dropouts={("cedar", 0)})
    outcome = read_outcome(federation.parent_bucket, "orchard", 1)
    assert (outcome.void_because, outcome.suspects) == ("answers", ("alder",))
