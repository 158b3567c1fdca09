"""What a client does whose private state no longer says for which cohort it answered."""

from collections.abc import Mapping
from typing import Any

import pytest

from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError, SecondCohort
from tests.support.federations.masked import MaskedFederation, masked_settings
from tests.support.federations.unmasking import opened, replaced, request
from tests.support.settings import PRIVATE

OPEN: Mapping[str, Any] = {}
NOISED = {"privacy": PRIVATE, "strategy": {"name": "fedavg", "weights": "uniform"}}
MECHANISMS = pytest.mark.parametrize("sections", [OPEN, NOISED], ids=["none", "noised"])
ANSWER = keys.UnmaskAnswer("orchard", "alder", 0)
ASKED = keys.UnmaskRequest("orchard", "alder", 0)


def answered_once(sections: Mapping[str, Any]) -> MaskedFederation:
    """Return a federation whose parent asks alder for a second cohort, after it has answered for the first."""
    federation = opened(**sections)
    client_rounds.unmask(federation.client("alder"), "orchard", 0)
    federation.parent_bucket.remove(str(ANSWER))
    asked = request(federation, "alder")
    replaced(federation, ASKED, asked.model_copy(update={"members": asked.members[1:]}).to_bytes())
    return federation


def lose(federation: MaskedFederation, *parts: str) -> None:
    state = federation.states["alder"]
    for info in list(state.list("")):
        if any(part in info.key for part in parts):
            state.remove(info.key)


@pytest.mark.lengthy
@MECHANISMS
@pytest.mark.parametrize(
    ("lost", "error"),
    [
        ([], SecondCohort),
        (["unmasked/"], SecondCohort),
        (["ledger/"], LedgerError),
        (["releases/"], LedgerError),
        (["ledger/", "unmasked/", "releases/"], LedgerError),
        ([""], LedgerError),
    ],
)
def test_whatever_is_lost_no_second_cohort_gets_an_answer(
    sections: Mapping[str, Any], lost: list[str], error: type[Exception]
) -> None:
    federation = answered_once(sections)
    lose(federation, *lost)
    with pytest.raises(error):
        client_rounds.unmask(federation.client("alder"), "orchard", 0)
    assert not federation.folder("updates/alder/000000.unmask")


@MECHANISMS
def test_private_state_put_back_to_before_the_round_gives_no_shares_away(sections: Mapping[str, Any]) -> None:
    federation = MaskedFederation(opened(**sections).settings).start()
    earlier = {info.key: federation.states["alder"].read(info.key) for info in federation.states["alder"].list("")}
    federation.deliver_until(keys.UnmaskTicket("orchard", 0))
    lose(federation, "")
    for key, data in earlier.items():
        federation.states["alder"].create(key, data)
    with pytest.raises(LedgerError, match="private state was lost, or rolled back"):
        client_rounds.unmask(federation.client("alder"), "orchard", 0)


def test_nothing_is_noted_in_an_account_that_has_lost_its_end() -> None:
    """It would take the place of what is to be restored."""
    federation = opened(**NOISED)
    state = federation.states["alder"]
    opening, *later = [info.key for info in state.list(keys.LEDGERS)]
    for key in later:
        state.remove(key)
    with pytest.raises(LedgerError, match="restore the ledger"):
        client_rounds.unmask(federation.client("alder"), "orchard", 0)
    assert [info.key for info in state.list(keys.LEDGERS)] == [opening]


@MECHANISMS
def test_an_answer_that_was_lost_on_its_way_is_given_again(sections: Mapping[str, Any]) -> None:
    federation = opened(**sections)
    client_rounds.unmask(federation.client("alder"), "orchard", 0)
    first = federation.parent_bucket.read(str(ANSWER))
    federation.parent_bucket.remove(str(ANSWER))
    client_rounds.unmask(federation.client("alder"), "orchard", 0)
    assert federation.parent_bucket.read(str(ANSWER)) == first


def test_a_federation_named_like_a_data_set_begins_no_privacy_account() -> None:
    """An account that was lost must stay an error, not become a fresh budget."""
    federation = MaskedFederation(masked_settings(name="data")).start()
    federation.deliver_until(keys.UnmaskTicket("data", 0))
    assert federation.client("alder").settings.dataset == "data"
    assert list(federation.states["alder"].list("ledger/data.masks/"))
    assert not list(federation.states["alder"].list("ledger/data/"))
