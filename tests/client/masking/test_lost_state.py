"""A client reveals secret shares for only one cohort per round, even if it loses parts of its private state.

Shares for two different cohorts would let the parent subtract the two sums, and so expose single updates.
"""

from collections.abc import Mapping
from typing import Any

import pytest

from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError, SecondCohort
from tests.support.federations.masked import MaskedFederation, masked_settings
from tests.support.federations.unmasking import replace_object, request, start_unmasking
from tests.support.settings import PRIVATE

WITHOUT_DP: Mapping[str, Any] = {}
WITH_DP = {"privacy": PRIVATE, "strategy": {"name": "fedavg", "weights": "uniform"}}
MECHANISMS = pytest.mark.parametrize("sections", [WITHOUT_DP, WITH_DP], ids=["none", "noised"])
EVERY_KEY = ""  # the empty string is part of every key
ANSWER = keys.UnmaskAnswer("orchard", "alder", 0)
REQUEST = keys.UnmaskRequest("orchard", "alder", 0)


def answered_once(sections: Mapping[str, Any]) -> MaskedFederation:
    """Return a federation in which alder has revealed shares for one cohort, and is now asked about a smaller one."""
    federation = start_unmasking(**sections)
    client_rounds.unmask(federation.client("alder"), "orchard", 0)
    federation.parent_bucket.remove(str(ANSWER))  # alder ignores a request while its answer exists
    original = request(federation, "alder")
    replace_object(federation, REQUEST, original.model_copy(update={"members": original.members[1:]}).to_bytes())
    return federation


def remove_state_matching(federation: MaskedFederation, *parts: str) -> None:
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
        ([EVERY_KEY], LedgerError),
    ],
)
def test_no_loss_allows_a_second_cohort(sections: Mapping[str, Any], lost: list[str], error: type[Exception]) -> None:
    """The first cohort is recorded both in "unmasked/" and in the ledger, so the ledger alone still detects a second.

    If the ledger or the stored update ("releases/") is missing, the client knows that it has lost state, and refuses to
    answer for any cohort.
    """
    federation = answered_once(sections)
    remove_state_matching(federation, *lost)
    with pytest.raises(error):
        client_rounds.unmask(federation.client("alder"), "orchard", 0)
    assert not federation.folder("updates/alder/000000.unmask")


@MECHANISMS
def test_rolled_back_state_reveals_no_shares(sections: Mapping[str, Any]) -> None:
    federation = MaskedFederation(masked_settings(rounds=1, **sections)).start()
    state = federation.states["alder"]
    backup = {info.key: state.read(info.key) for info in state.list("")}
    federation.deliver_until(keys.UnmaskTicket("orchard", 0))
    remove_state_matching(federation, EVERY_KEY)
    for key, data in backup.items():
        state.create(key, data)
    with pytest.raises(LedgerError, match="private state was lost, or rolled back"):
        client_rounds.unmask(federation.client("alder"), "orchard", 0)


def test_rolled_back_site_without_an_upload_reveals_no_shares() -> None:
    settings = masked_settings(rounds=2, **WITH_DP)
    federation = MaskedFederation(settings).start()
    state = federation.states["alder"]
    backup = {info.key: state.read(info.key) for info in state.list("")}
    federation.deliver_until(keys.Model("orchard", 1))
    federation.offline.add("alder")
    federation.sweep_parent()
    federation.deliver_all()
    federation.clock.advance(settings.round.deadline)
    federation.sweep_parent()
    remove_state_matching(federation, EVERY_KEY)
    for key, data in backup.items():
        state.create(key, data)
    with pytest.raises(LedgerError, match="missing from the privacy ledger"):
        client_rounds.unmask(federation.client("alder"), "orchard", 1)
    assert {info.key for info in state.list("")} == backup.keys()


def test_truncated_ledger_gets_no_new_entry() -> None:
    """A new entry would occupy the key of an entry that must be restored."""
    federation = start_unmasking(**WITH_DP)
    state = federation.states["alder"]
    opening, *later = [info.key for info in state.list(keys.LEDGERS)]
    for key in later:
        state.remove(key)
    with pytest.raises(LedgerError, match="restore the ledger"):
        client_rounds.unmask(federation.client("alder"), "orchard", 0)
    assert [info.key for info in state.list(keys.LEDGERS)] == [opening]


@MECHANISMS
def test_lost_answer_is_sent_again(sections: Mapping[str, Any]) -> None:
    federation = start_unmasking(**sections)
    client_rounds.unmask(federation.client("alder"), "orchard", 0)
    first = federation.parent_bucket.read(str(ANSWER))
    federation.parent_bucket.remove(str(ANSWER))
    client_rounds.unmask(federation.client("alder"), "orchard", 0)
    assert federation.parent_bucket.read(str(ANSWER)) == first


def test_federation_name_cannot_create_a_privacy_ledger() -> None:
    """A masked federation without DP creates a ledger under its own name, which here is also the data set's name.

    That must not create the data set's privacy ledger, or a lost ledger would become a fresh budget.
    """
    federation = MaskedFederation(masked_settings(name="data")).start()
    federation.deliver_until(keys.UnmaskTicket("data", 0))
    assert federation.client("alder").settings.dataset == "data"
    assert list(federation.states["alder"].list("ledger/data.masks/"))
    assert not list(federation.states["alder"].list("ledger/data/"))
