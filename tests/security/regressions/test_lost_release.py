"""While the ledger is intact, a round is released only once, whatever else private state loses.

A release is a round's noised update. The client stores it, because drawing its noise again would cost more privacy.
"""

import json
from collections.abc import Callable

import pytest

from fedbucket.client.ledger.ledger import ENTRY, Ledger, Spending
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.weights import layout
from tests.security.regressions import lost_release
from tests.support.federations.arithmetic import FIRST
from tests.support.federations.private import (
    LEDGER,
    MECHANISMS,
    RELEASE,
    UPDATE,
    WITHDRAWN,
    PrivateFederation,
    agreed_settings,
)
from tests.support.stores.buckets import Bucket

LAST_RELEASE = str(keys.Release("orchard", 1))
every_mechanism = pytest.mark.parametrize("mechanism", MECHANISMS)


def test_lost_release_is_refused_and_control_succeeds(capsys: pytest.CaptureFixture[str]) -> None:
    """The parent requests one round four times, and the client loses its stored release each time.

    One release is charged ("claimed") and one is uploaded ("seen"). The control disables the ledger's check, and so
    uploads four different releases.
    """
    lost_release.main()
    report = json.loads(capsys.readouterr().out)
    assert report == {"case": "lost_release", "claimed": 1, "seen": 1, "control": 4, "refused_by": "LedgerError"}


@pytest.mark.lengthy
@every_mechanism
@pytest.mark.parametrize("new_models", [False, True], ids=["same model", "new models"])
def test_a_lost_release_is_not_drawn_again(mechanism: str, new_models: bool) -> None:
    charge_count, upload_count, refused_by = lost_release.repeat_request(
        mechanism, lost_release.remove_release, new_models
    )
    assert charge_count == 1
    assert upload_count == 1
    assert refused_by == "LedgerError"


def truncated(state: Bucket) -> bytes:
    return state.read(LAST_RELEASE)[:-3]


def emptied(state: Bucket) -> bytes:
    return b""


def of_the_round_before(state: Bucket) -> bytes:
    return state.read(str(keys.Release("orchard", 0)))


def without_its_entry(state: Bucket) -> bytes:
    """Return the release without its reference to the ledger entry that charged it."""
    metadata = dict(layout.layout_of(state.read(LAST_RELEASE)).metadata)
    del metadata[ENTRY]
    return layout.dump(layout.load(state.read(LAST_RELEASE)), metadata)


CORRUPTIONS = [truncated, emptied, of_the_round_before, without_its_entry]


@pytest.fixture(params=["digest recorded", "digest missing"])
def answered(request: pytest.FixtureRequest) -> PrivateFederation:
    """A federation in which alder has released two rounds, and whose parent has lost the second answer.

    "digest missing" means that the ledger lacks that release's digest, because of a crash or a truncation.

    Entry 0 opens the ledger. Each round then adds two entries: its charge, and the digest of its release.
    """
    federation = PrivateFederation(agreed_settings("example", rounds=3))
    federation.start()
    federation.deliver_until(keys.Answer("orchard", "alder", 1))
    federation.parent_bucket.remove(str(keys.Answer("orchard", "alder", 1)))
    if request.param == "digest missing":
        federation.states["alder"].remove(f"{LEDGER}000004.json")  # the entry with the digest of round 1's release
    return federation


@pytest.mark.parametrize("corrupt", CORRUPTIONS, ids=lambda corrupt: corrupt.__name__)
def test_corrupted_release_is_not_uploaded(answered: PrivateFederation, corrupt: Callable[[Bucket], bytes]) -> None:
    state = answered.states["alder"]
    uploads = answered.uploads()
    state.replace(LAST_RELEASE, corrupt(state))
    with pytest.raises(LedgerError, match=rf"{LAST_RELEASE} in|has SHA-256"):
        answered.train(round_=1)
    assert answered.uploads() == uploads


def test_second_draw_under_one_charge_is_not_uploaded() -> None:
    federation = PrivateFederation(agreed_settings("example")).opened()
    federation.train()
    uploads = federation.uploads()
    state = federation.states["alder"]
    # Other weights with the same metadata stand for a second draw of the noise.
    state.replace(RELEASE, layout.dump(FIRST, layout.layout_of(state.read(RELEASE)).metadata))
    federation.parent_bucket.remove(UPDATE)
    with pytest.raises(LedgerError, match=r"has SHA-256 .*, got"):
        federation.train()
    assert federation.uploads() == uploads


def test_stored_release_is_uploaded_again_unchanged(answered: PrivateFederation) -> None:
    uploads = answered.uploads()
    charges = answered.charges()
    answered.train(round_=1)
    # `uploads` has the set of digests ever sent for each key, so sending the same bytes again leaves it unchanged.
    assert answered.uploads() == uploads
    assert answered.charges() == charges
    assert answered.learners["alder"].calls == [0, 1]  # each round was trained only once


def test_release_without_its_charge_is_not_uploaded(answered: PrivateFederation) -> None:
    for number in (3, 4):  # round 1's charge, and the digest of its release
        answered.states["alder"].remove(f"{LEDGER}{number:06d}.json")
    with pytest.raises(LedgerError, match="missing from the privacy ledger; restore"):
        answered.train(round_=1)


def test_a_lost_withdrawal_is_made_again_and_costs_nothing() -> None:
    federation = PrivateFederation(agreed_settings("example")).opened()
    federation.set_budget(0.5)  # too little for a round, so alder skips it
    for _ in range(2):
        federation.train()
        federation.states["alder"].remove(WITHDRAWN)
        federation.parent_bucket.remove(str(keys.Answer("orchard", "alder", 0, withdrawn=True)))
    (withdrawal_digests,) = federation.uploads().values()
    assert len(withdrawal_digests) == 1  # the same bytes both times
    assert federation.charges() == []
    federation.set_budget(50.0)
    federation.train()
    assert federation.charges() == [("orchard", 0)], "with more budget the round is released after all, and paid for"


def test_legacy_charge_allows_only_its_stored_release() -> None:
    """Entries of earlier versions have no digests, so the client cannot know whether a missing release was uploaded."""
    federation = PrivateFederation(agreed_settings("example")).opened()
    mechanism = mechanism_of(federation.settings, "alder")
    state = federation.states["alder"]
    assert mechanism is not None
    legacy_spending = Spending("orchard", federation.settings.sha256, 0, "ornstein-uhlenbeck", mechanism.events)
    charge_digest = Ledger(state, "data").charge(federation.client("alder").settings.budget, legacy_spending)
    with pytest.raises(LedgerError, match="is lost, but the privacy ledger has charged it"):
        federation.train()
    assert federation.uploads() == {}
    release = layout.dump(FIRST, {ENTRY: charge_digest})
    state.create(RELEASE, release)
    federation.train()
    assert federation.parent_bucket.read(UPDATE) == release
    assert Ledger(state, "data").chain().released == {charge_digest: sha256(release)}
