"""A round's account checks the site's history before training, and again before the charge."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from fedbucket.client.ledger.entries import Entries
from fedbucket.client.ledger.ledger import ENTRY, Ledger
from fedbucket.client.ledger.open_metrics import list_open_metrics
from fedbucket.client.ledger.round_account import RoundAccount, spending_of
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol import keys
from fedbucket.protocol.errors import BudgetExceeded, LedgerError
from fedbucket.protocol.settings.client import NamedTable
from fedbucket.protocol.weights import layout
from tests.support.data.tables import PATIENTS, PRIVACY, schema, table_settings
from tests.support.settings import client_settings, federation_settings
from tests.support.stores.buckets import Bucket, Clock

SETTINGS = federation_settings(privacy=PRIVACY, metrics={"share": "open"})
CLIENT = client_settings("alder", SETTINGS)
PARENT = Bucket(Clock())  # without any upload
RELEASE = keys.Release("orchard", 0)
MODEL = "d" * 64


def account_of(state, round_=0, **fields):
    return RoundAccount(CLIENT, state, SETTINGS, round_, mechanism_of(SETTINGS, "alder"), **fields)


@pytest.fixture
def state():
    state = Bucket(Clock())
    Ledger(state, CLIENT.dataset).open("example", "add-or-remove", bytes(32))
    return state


def test_open_metrics_are_noted_before_their_upload(state):
    account = account_of(state)
    account.record_release(RELEASE, layout.dump({}, {ENTRY: account.charge(MODEL), "metrics": "{}"}))
    assert list_open_metrics(state, account.chain()) == ["orchard"]  # the state has no copy of the release


def test_trained_weights_are_not_charged_as_an_evaluation(state):
    account = account_of(state)
    entry = account.charge(MODEL)
    assert not account.chain().charges[entry].held_out


def test_site_may_declare_two_columns_to_identify_the_same_persons(state):
    Ledger(state, "people").open("person", "add-or-remove", bytes(32))
    per_person = PRIVACY | {"unit": "person"}
    declared = {"dataset": "people", "person": "id", "tables": {"visits": NamedTable(data="visits", person="patient")}}
    for column in ("id", "patient"):
        settings = table_settings(name=f"by-{column}", privacy=per_person, table=schema(PATIENTS, person=column))
        client = client_settings("a", settings).model_copy(update=declared)
        account = RoundAccount(client, state, settings, 0, mechanism_of(settings, "a"))
        account.charge(MODEL)
    assert [charge.person for charge in account.chain().charges.values()] == ["id", "patient"]


def test_round_with_a_lost_release_is_refused(state):
    account = account_of(state)
    account.record_release(RELEASE, layout.dump({}, {ENTRY: account.charge(MODEL)}))
    with pytest.raises(LedgerError, match="is lost"):
        account_of(state).check(PARENT)
    with pytest.raises(LedgerError, match="is lost"):
        account_of(state).charge(MODEL)


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_consortiums_are_checked_again_only_after_a_rollback(state, is_rolled_back):
    entries = Entries(state)
    account_of(state, entries=entries).charge(MODEL)
    check_consortiums = Mock()
    account = account_of(state, 1, entries=entries, check_consortiums=check_consortiums)
    account.check(PARENT)
    assert check_consortiums.call_count == 1
    if is_rolled_back:
        state.remove(str(keys.LedgerEntry(CLIENT.dataset, 1)))
    account.charge(MODEL)
    assert check_consortiums.call_count == 1 + is_rolled_back


@pytest.mark.parametrize("charge_follows", [False, True])
@pytest.mark.parametrize(("is_cached", "round_", "lost_round"), [(True, 11, 10), (False, 3, 25)])
def test_upload_with_a_lost_charge_is_found_behind_an_intact_one(state, is_cached, round_, lost_round, charge_follows):
    entries = Entries(state)
    paid = account_of(state, entries=entries if is_cached else None).charge(MODEL)
    parent = Bucket(Clock())
    for uploaded_round, entry in [(0, paid), (lost_round, "f" * 64)]:
        key = f"{keys.updates('orchard', 'alder')}{uploaded_round:06}.safetensors"
        parent.create(key, layout.dump({}, {ENTRY: entry}))
    with pytest.raises(LedgerError, match="missing from the privacy ledger"):
        account_of(state, round_, entries=entries).check(parent, charge_follows=charge_follows)


@pytest.mark.parametrize("charge_follows", [False, True])
def test_round_needs_a_budget_that_covers_it(state, charge_follows):
    entries = Entries(state)
    account_of(state, entries=entries).charge(MODEL)
    account = account_of(state, 1, entries=entries)
    small_budget = CLIENT.budget.model_copy(update={"epsilon": 0.1})
    for budget, error in [(small_budget, BudgetExceeded), (None, LedgerError)]:
        client = CLIENT.model_copy(update={"budget": budget})
        with pytest.raises(error, match="budget"):
            replace(account, client=client).check(PARENT, charge_follows=charge_follows)


def test_check_without_a_later_charge_does_not_trust_the_cache(state):
    entries = Entries(state)
    account_of(state, entries=entries).charge(MODEL)
    for number in (0, 1):
        state.remove(str(keys.LedgerEntry(CLIENT.dataset, number)))
    with pytest.raises(LedgerError, match="has no privacy ledger"):
        account_of(state, 1, entries=entries).check(PARENT)


def test_charge_names_the_column_of_persons_only_with_that_unit():
    settings = table_settings()
    table = settings.table.model_copy(update={"person": "patient"})
    for unit, column in [("person", "patient"), ("example", None)]:
        privacy = settings.privacy.model_copy(update={"unit": unit})
        mechanism = mechanism_of(settings.model_copy(update={"table": table, "privacy": privacy}), "a")
        assert spending_of(mechanism, 0).person == column
