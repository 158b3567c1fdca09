"""Anybody can compute a hash chain, so a reader also checks what each entry claims about those before it."""

import pytest

from fedbucket.client.ledger.chain import (
    Charge,
    PrunedReleases,
    Released,
    ReservedRounds,
    SampledCharge,
    UnmaskedCohort,
    read_chain,
)
from fedbucket.client.ledger.charges import Spending
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.privacy.accounting import GaussianRelease, SampledSteps
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.settings import Budget
from tests.support.stores.buckets import Bucket, Clock, contents

BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=50.0, delta=1e-5)
STUDY = "a" * 64
RELEASE = "b" * 64
COHORT = "c" * 64
OTHER = "f" * 64


@pytest.fixture
def ledger():
    """Return a ledger with two charges. The first round is released and unmasked."""
    ledger = Ledger(Bucket(Clock()), "data")
    ledger.open("example", "add-or-remove", bytes(32))
    first = ledger.charge(BUDGET, Spending("orchard", STUDY, 0, "test", (GaussianRelease(5.0),)))
    ledger.note_released(first, RELEASE)
    ledger.note_unmasked(STUDY, 0, COHORT)
    ledger.charge(BUDGET, Spending("orchard", STUDY, 1, "test", (GaussianRelease(5.0),)))
    return ledger


def read_with_appended(ledger, kind, **fields):
    """Store a correctly linked entry without the ledger's checks, and read the ledger again."""
    chain = ledger.chain()
    entry = kind(previous=chain.last, **fields)
    ledger.state.create(str(keys.LedgerEntry("data", chain.length)), entry.to_bytes())
    return Ledger(ledger.state, "data").chain()


def test_consistent_entries_are_accepted(ledger):
    first, second = ledger.chain().charges
    read_with_appended(ledger, Released, charge=second, sha256=OTHER)
    read_with_appended(ledger, PrunedReleases, charges=(first,))
    chain = read_with_appended(ledger, UnmaskedCohort, settings_sha256=STUDY, round=1, cohort_sha256=OTHER)
    assert chain.released == {first: RELEASE, second: OTHER}
    assert chain.pruned == {first}
    assert chain.unmasked == {(STUDY, 0): COHORT, (STUDY, 1): OTHER}


def test_release_of_an_unknown_charge_is_refused(ledger):
    with pytest.raises(LedgerError, match="unknown charge"):
        read_with_appended(ledger, Released, charge=OTHER, sha256=RELEASE)


def test_second_release_of_a_charge_is_refused(ledger):
    first, _ = ledger.chain().charges
    with pytest.raises(LedgerError, match="second release"):
        read_with_appended(ledger, Released, charge=first, sha256=OTHER)


def test_pruning_of_an_unknown_charge_is_refused(ledger):
    first, _ = ledger.chain().charges
    with pytest.raises(LedgerError, match="unknown charge"):
        read_with_appended(ledger, PrunedReleases, charges=(first, OTHER))


def test_second_cohort_of_a_round_is_refused(ledger):
    with pytest.raises(LedgerError, match="one cohort per round"):
        read_with_appended(ledger, UnmaskedCohort, settings_sha256=STUDY, round=0, cohort_sha256=OTHER)


@pytest.mark.parametrize("probability", [0.0, 1.001])
def test_stored_sampling_probability_is_a_probability(probability):
    assert SampledCharge(sampling_probability=1.0, noise_multiplier=1.0, steps=1).sampling_probability == 1
    with pytest.raises(ValueError, match="sampling_probability"):
        SampledCharge(sampling_probability=probability, noise_multiplier=1.0, steps=1)


@pytest.mark.parametrize("event", [GaussianRelease(5.0), SampledSteps(0.5, 8.0, 1)])
def test_new_charge_leaves_the_costs_of_an_earlier_chain(ledger, event):
    """Threads can extend the same cached chain, and would otherwise count a charge twice."""
    earlier = ledger.chain()
    costs = earlier.costs.copy()
    ledger.charge(BUDGET, Spending("orchard", STUDY, 2, "test", (event,)))
    assert earlier.costs == costs


def test_stored_entries_give_the_chain_without_a_store(ledger):
    sources, entries = zip(*sorted(contents(ledger.state).items()), strict=True)
    chain = read_chain(entries, sources)
    assert chain.length == 5
    assert chain == ledger.chain()


@pytest.mark.parametrize("content", [b"{}", b'{"kind": []}', b"[]"])
def test_entry_without_a_kind_is_reported_as_a_change(ledger, content):
    ledger.state.create(str(keys.LedgerEntry("data", ledger.chain().length)), content)
    with pytest.raises(LedgerError, match="was changed"):
        ledger.chain()


def test_stored_rounds_are_not_negative():
    with pytest.raises(ValueError, match="round"):
        Charge(previous=OTHER, federation="orchard", settings_sha256=STUDY, round=-1, mechanism="test", events=())
    with pytest.raises(ValueError, match="round"):
        UnmaskedCohort(previous=OTHER, settings_sha256=STUDY, round=-1, cohort_sha256=COHORT)
    with pytest.raises(ValueError, match="first"):
        ReservedRounds(first=-1, count=1, events=(), held_out=False)
