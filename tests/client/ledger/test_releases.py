"""A release or an upload names its charge, and so proves which entries the ledger must have."""

from dataclasses import replace

import pytest

from fedbucket.client.ledger.charges import Spending
from fedbucket.client.ledger.entries import Entries
from fedbucket.client.ledger.ledger import ENTRY, Ledger
from fedbucket.client.ledger.releases import (
    list_newest_releases,
    list_upload_witnesses,
    record_release,
    require_entries,
    require_first_release,
    snapshot_checked_ledgers,
)
from fedbucket.client.privacy.accounting import GaussianRelease
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.settings import Budget
from fedbucket.protocol.weights import layout
from tests.support.stores.buckets import Bucket, Clock

BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=50.0, delta=1e-5)
STUDY = "a" * 64
MODEL = "d" * 64
LOST = "f" * 64
RELEASE = keys.Release("orchard", 0)


def spend(round_=0, model=MODEL):
    return Spending("orchard", STUDY, round_, "test", (GaussianRelease(5.0),), model)


def naming(entry, **metadata):
    return layout.dump({}, {ENTRY: entry, **metadata})


def upload(parent, round_, data):
    parent.create(f"{keys.updates('orchard', 'alder')}{round_:06}.safetensors", data)


def test_newest_readable_release_of_each_federation_is_listed(state):
    expected = [str(keys.Release("apiary", 0)), str(keys.Release("orchard", 1))]
    for key in [str(RELEASE), *expected]:
        state.create(key, naming(LOST))
    state.create(str(keys.Release("orchard", 2)), b"damaged")
    state.create(str(keys.Release("meadow", 0, withdrawn=True)), b"{}")
    assert [file.key for file in list_newest_releases(state)] == expected


def test_replaced_newest_release_is_read_again(state, ledger):
    entries = Entries(state)
    entry = ledger.charge(BUDGET, spend())
    newest = str(keys.Release("orchard", 1))
    state.create(str(RELEASE), naming(entry))
    state.create(newest, naming(entry))
    snapshot_checked_ledgers(state, entries)
    state.replace(newest, naming(LOST))
    with pytest.raises(LedgerError, match=f"{LOST}, which is missing"):
        snapshot_checked_ledgers(state, entries)


def test_upload_shows_that_the_whole_state_was_rolled_back(state, ledger):
    parent = Bucket(Clock())
    entries = Entries(state)
    entries.note_seen(entries.read_all())  # a listing from before the charge
    upload(parent, 0, naming(ledger.charge(BUDGET, spend())))
    require_entries(snapshot_checked_ledgers(state, entries), list_upload_witnesses(parent, "orchard", "alder"))

    upload(parent, 1, naming(LOST))
    upload(parent, 2, layout.dump({}, {}))  # another tool's upload
    with pytest.raises(LedgerError, match=f"{LOST}, which is missing"):
        require_entries(snapshot_checked_ledgers(state, entries), list_upload_witnesses(parent, "orchard", "alder"))


@pytest.mark.parametrize("last_closed", [None, 3, 23])
def test_newest_upload_is_found_from_any_later_round(last_closed):
    parent = Bucket(Clock())
    assert list_upload_witnesses(parent, "orchard", "alder", last_closed) == []
    upload(parent, 2, naming(MODEL))
    upload(parent, 3, naming(LOST))
    (witness,) = list_upload_witnesses(parent, "orchard", "alder", last_closed)
    assert witness.entry == LOST


def test_release_must_name_the_charge_of_its_own_round(ledger):
    other_round = ledger.charge(BUDGET, spend(1))
    other_study = ledger.charge(BUDGET, replace(spend(), federation="meadow", settings_sha256="b" * 64))
    for data in (naming(other_round), naming(other_study), naming(LOST), layout.dump({}, {})):
        with pytest.raises(LedgerError, match="did not charge that round"):
            record_release(ledger, RELEASE, data)
    with pytest.raises(LedgerError, match="is damaged"):
        record_release(ledger, RELEASE, b"damaged")
    assert ledger.chain().released == {}


def test_charge_pays_for_one_release(ledger):
    entry = ledger.charge(BUDGET, spend())
    for _ in range(2):
        record_release(ledger, RELEASE, naming(entry))
    with pytest.raises(LedgerError, match="has SHA-256"):
        record_release(ledger, RELEASE, naming(entry, attempt="second"))
    assert ledger.chain().length == 3


def test_only_known_charges_are_released_or_pruned(state, ledger):
    entry = ledger.charge(BUDGET, spend())
    with pytest.raises(LedgerError, match=f"{LOST} is not a charge"):
        ledger.note_released(LOST, MODEL)
    with pytest.raises(LedgerError, match=f"{LOST} is not a charge"):
        ledger.note_pruned([entry, LOST])
    assert Ledger(state, "data").chain().length == 2


def test_pruned_round_is_never_released_again(ledger):
    entry = ledger.charge(BUDGET, spend())
    for _ in range(2):
        ledger.note_pruned([entry])
    assert ledger.chain().length == 3
    with pytest.raises(LedgerError, match="was pruned"):
        require_first_release(ledger, RELEASE, STUDY)
    with pytest.raises(LedgerError, match="was pruned"):
        record_release(ledger, RELEASE, naming(entry))


@pytest.mark.parametrize("has_digests", [False, True])
def test_lost_release_is_not_recomputed_if_it_may_have_been_uploaded(state, ledger, has_digests):
    entry = ledger.charge(BUDGET, spend(model=MODEL if has_digests else None))
    if has_digests:
        require_first_release(ledger, RELEASE, STUDY)  # an attempt that ended before its upload
        record_release(ledger, RELEASE, naming(entry))
    with pytest.raises(LedgerError, match="is lost"):
        require_first_release(ledger, RELEASE, STUDY)
    state.create(str(RELEASE), naming(entry))
    require_first_release(ledger, RELEASE, STUDY)


def test_only_a_restored_charge_replaces_a_lost_one(state, ledger):
    ledger.restore(spend(0))
    state.create(str(RELEASE), naming(LOST))
    snapshot_checked_ledgers(state, Entries(state))
    ledger.charge(BUDGET, spend(1))
    state.create(str(keys.Release("orchard", 1)), naming(LOST))
    with pytest.raises(LedgerError, match="missing from the privacy ledger"):
        snapshot_checked_ledgers(state, Entries(state))


def test_each_study_of_a_consortium_has_its_own_newest_release(state, ledger):
    state.create(str(keys.Release("cardio.first", 0)), naming(LOST))
    state.create(str(keys.Release("cardio.second", 0)), naming(ledger.charge(BUDGET, spend())))
    with pytest.raises(LedgerError, match="missing from the privacy ledger"):
        snapshot_checked_ledgers(state, Entries(state))
