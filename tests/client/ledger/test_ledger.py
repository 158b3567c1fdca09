"""A data set's privacy ledger is created once, is append-only, and is never overdrawn, even by concurrent charges.

A ledger is a hash chain whose first entry is the genesis. A damaged ledger is an error, and never a fresh budget.

A *release* is a client's stored copy of a noised update. Its metadata field ENTRY holds the digest of its charge.
"""

import json
import math
import subprocess
import sys
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from hashlib import sha256
from itertools import count
from pathlib import Path
from threading import Barrier

import pytest

from fedbucket.client.ledger.chain import Genesis
from fedbucket.client.ledger.entries import Entries
from fedbucket.client.ledger.ledger import ENTRY, Ledger, Spending, events_of
from fedbucket.client.ledger.releases import (
    snapshot_checked_ledgers,
)
from fedbucket.client.ledger.round_account import RoundAccount
from fedbucket.client.privacy.accounting import GaussianRelease, PrivacyEvent, SampledSteps
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol import keys
from fedbucket.protocol.errors import BudgetExceeded, LedgerError
from fedbucket.protocol.settings import Budget
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.weights import layout
from tests.client.ledger import charging_process
from tests.support.federations.private import DELTA, gaussian_epsilon, oracle_epsilon
from tests.support.settings import PRIVATE, client_settings, federation_settings
from tests.support.stores.buckets import Bucket, Clock, contents
from tests.support.stores.turns import Interleaver, interruptions
from tests.support.stores.watched import WatchedStore

PARENT = Bucket(Clock())  # a parent bucket without any upload from this client
NONCE = bytes(range(32))
LARGE_BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=50.0, delta=DELTA)
SAMPLED = SampledSteps(0.5, 1.0, 4)
MODEL = "d" * 64  # the digest of every round's global model


def spending(round_: int, *events: PrivacyEvent, federation: str = "orchard", settings: str = "a" * 64) -> Spending:
    """Return a round's spending: by default, one Gaussian release with a noise multiplier of 5."""
    return Spending(federation, settings, round_, "test", events or (GaussianRelease(5.0),), MODEL)


def budget_of(epsilon: float) -> Budget:
    return LARGE_BUDGET.model_copy(update={"epsilon": epsilon})


def budget_for(charges: int) -> Budget:
    """Return a budget that just covers this many charges of the default `spending`."""
    return budget_of(gaussian_epsilon([5.0] * charges) * 1.0001)


def charges_in(ledger: Ledger):
    _, charges, _ = ledger.read()
    return charges


def open_ledger(store: Store | None = None, dataset: str = "data") -> Ledger:
    if store is None:
        store = Bucket(Clock())
    ledger = Ledger(store, dataset)
    ledger.open("example", "add-or-remove", NONCE)
    return ledger


def bucket_of(objects: Mapping[str, bytes]) -> Bucket:
    bucket = Bucket(Clock())
    for key, data in objects.items():
        bucket.create(key, data)
    return bucket


def entry_key(number: int, dataset: str = "data") -> str:
    return str(keys.LedgerEntry(dataset, number))


# Creating a ledger.


def test_genesis_records_the_unit_of_privacy():
    state = Bucket(Clock())
    Ledger(state, "admissions").open("client", "replace-one", NONCE)
    assert contents(state).keys() == {"ledger/admissions/000000.json"}
    assert json.loads(state.read(entry_key(0, "admissions"))) == {
        "kind": "genesis",
        "dataset": "admissions",
        "unit": "client",
        "adjacency": "replace-one",
        "nonce": NONCE.hex(),
    }


def test_missing_ledger_is_an_error():
    state = Bucket(Clock())
    ledger = Ledger(state, "data")
    for act in (
        ledger.read,
        lambda: ledger.check(LARGE_BUDGET, spending(0)),
        lambda: ledger.charge(LARGE_BUDGET, spending(0)),
    ):
        with pytest.raises(
            LedgerError, match=r"'data' has no privacy ledger in memory://; .*create.*`fedbucket privacy open`"
        ):
            act()
    assert contents(state) == {}


def test_ledger_is_created_only_once():
    state = Bucket(Clock())
    open_ledger(state).charge(LARGE_BUDGET, spending(0))
    before = contents(state)
    for unit, adjacency in (("example", "add-or-remove"), ("client", "replace-one")):
        with pytest.raises(LedgerError, match="'data' already has a privacy ledger, which stays in use"):
            Ledger(state, "data").open(unit, adjacency, bytes(32))
    assert contents(state) == before


def test_entry_digests_depend_on_the_nonce():
    hashes = set()
    for nonce in (bytes(32), NONCE):
        ledger = Ledger(Bucket(Clock()), "data")
        ledger.open("example", "add-or-remove", nonce)
        hashes.add(ledger.charge(LARGE_BUDGET, spending(0)))
    assert len(hashes) == 2


@pytest.mark.parametrize("nonce", [b"", bytes(31), bytes(33)])
def test_nonce_must_have_32_bytes(nonce: bytes):
    state = Bucket(Clock())
    with pytest.raises(ValueError, match="nonce"):
        Ledger(state, "data").open("example", "add-or-remove", nonce)
    assert contents(state) == {}


@pytest.mark.parametrize(
    ("unit", "adjacency", "budget_unit"),
    [
        ("client", "replace-one", r"unit client \(replace-one\)"),
        ("example", "replace-one", r"unit example \(replace-one\)"),
    ],
)
def test_budget_must_match_the_unit_and_adjacency(unit: str, adjacency: str, budget_unit: str):
    state = Bucket(Clock())
    ledger = open_ledger(state)
    other = LARGE_BUDGET.model_copy(update={"unit": unit, "adjacency": adjacency})
    ledger.charge(LARGE_BUDGET, spending(0))
    before = contents(state)
    for act in (ledger.check, ledger.charge):
        for round_ in (0, 1):  # the mismatch is refused even for round 0, which is already charged
            with pytest.raises(
                LedgerError, match=rf"is for unit example \(add-or-remove\), the budget is for {budget_unit}"
            ):
                act(other, spending(round_))
    assert contents(state) == before


# A charge.


def test_charge_links_to_the_previous_entry():
    state = Bucket(Clock())
    ledger = open_ledger(state)
    first = ledger.charge(LARGE_BUDGET, spending(0))
    second = ledger.charge(LARGE_BUDGET, spending(1, GaussianRelease(4.0), SAMPLED))
    assert contents(state).keys() == {entry_key(0), entry_key(1), entry_key(2)}
    entries = [state.read(entry_key(number)) for number in range(3)]
    digests = [sha256(entry).hexdigest() for entry in entries]
    assert first == digests[1]
    assert second == digests[2]
    assert json.loads(entries[1])["previous"] == digests[0]
    assert json.loads(entries[2]) == {
        "kind": "charge",
        "previous": first,
        "federation": "orchard",
        "settings_sha256": "a" * 64,
        "round": 1,
        "model_sha256": MODEL,
        "mechanism": "test",
        "events": [
            {"kind": "gaussian", "noise_multiplier": 4.0},
            {"kind": "sampled-steps", "sampling_probability": 0.5, "noise_multiplier": 1.0, "steps": 4},
        ],
    }
    genesis, charges, hashes = ledger.read()
    assert isinstance(genesis, Genesis)
    assert [charge.round for charge in charges] == [0, 1]
    assert hashes[1:] == [first, second]


def test_ledger_sees_outside_changes():
    ledger = open_ledger()
    assert len(ledger.chain().charges) == 0
    Ledger(ledger.state, "data").charge(LARGE_BUDGET, spending(1))
    assert len(ledger.chain().charges) == 1
    ledger.state.remove(entry_key(0))
    with pytest.raises(LedgerError, match="is missing entries"):
        ledger.chain()


def test_charging_a_round_is_idempotent():
    state = Bucket(Clock())
    ledger = open_ledger(state)
    digests = [ledger.charge(LARGE_BUDGET, spending(round_)) for round_ in range(3)]
    before = contents(state)
    attempts = len(state.attempts)
    tiny_budget = budget_of(1e-6)  # a paid round is not checked against the budget again
    for budget in (LARGE_BUDGET, tiny_budget):
        for round_, digest in enumerate(digests):
            assert ledger.charge(budget, spending(round_)) == digest
            # A charge is identified by the settings' digest and the round, and not by the federation's name.
            assert ledger.charge(budget, spending(round_, federation="by-another-name")) == digest
            ledger.check(budget, spending(round_))
    assert contents(state) == before
    assert len(state.attempts) == attempts


def test_repeated_charge_tolerates_only_rounding():
    """Each machine recomputes the noise multiplier, and another library may round its last digit differently."""
    ledger = open_ledger()
    paid = ledger.charge(LARGE_BUDGET, spending(0, GaussianRelease(4.0)))
    rounded_differently = GaussianRelease(4.0 * (1 - 1e-12))
    assert ledger.charge(LARGE_BUDGET, spending(0, rounded_differently)) == paid
    with pytest.raises(LedgerError, match=r"is charged as .* and would be released as"):
        ledger.charge(LARGE_BUDGET, spending(0, GaussianRelease(4.0 * (1 - 1e-9))))
    with pytest.raises(LedgerError, match=r"is charged as .* and would be released as"):
        ledger.charge(LARGE_BUDGET, spending(0, SampledSteps(0.5, 4.0, 1)))


def test_charged_round_cannot_change_its_noise():
    """Another version of fedbucket may calibrate the same settings differently."""
    ledger = open_ledger()
    ledger.charge(LARGE_BUDGET, spending(0, GaussianRelease(4.0)))
    with pytest.raises(LedgerError, match=r"is charged as .* and would be released as"):
        ledger.charge(LARGE_BUDGET, spending(0, GaussianRelease(3.0)))


def test_the_same_round_under_other_settings_is_another_charge():
    ledger = open_ledger()
    original = ledger.charge(LARGE_BUDGET, spending(0))
    under_other_settings = ledger.charge(LARGE_BUDGET, spending(0, settings="b" * 64))
    assert original != under_other_settings
    assert len(ledger.charges("a" * 64)) == 1
    assert len(ledger.charges("b" * 64)) == 1
    assert len(ledger.charges("c" * 64)) == 0


def test_privacy_event_round_trips_exactly():
    ledger = open_ledger()
    events = (GaussianRelease(math.nextafter(7.0, 8)), SampledSteps(1 / 3, math.pi, 7), SampledSteps(1.0, 2.5, 1))
    ledger.charge(LARGE_BUDGET, spending(0, *events[:2]))
    ledger.charge(LARGE_BUDGET, spending(1, events[2]))
    assert events_of(charges_in(ledger)) == list(events)


# Enforcing the budget.


def test_overdraft_reports_its_cost_and_writes_nothing():
    state = Bucket(Clock())
    ledger = open_ledger(state)
    ledger.charge(budget_of(1.5), spending(3, GaussianRelease(4.0)))
    before = contents(state)
    attempts = len(state.attempts)
    cost = gaussian_epsilon([4.0, 2.5])
    message = (
        f"round 4 of orchard would take the privacy ledger to ε = {cost:.4g}, but the budget is 1.5 "
        "(unit: one example, add-or-remove; δ = 1e-05)"
    )
    for act in (ledger.check, ledger.charge):
        with pytest.raises(BudgetExceeded) as caught:
            act(budget_of(1.5), spending(4, GaussianRelease(2.5)))
        assert str(caught.value) == message
    assert contents(state) == before
    assert len(state.attempts) == attempts


def test_budget_boundary_is_exact():
    budget = budget_of(gaussian_epsilon([5.0] * 3) * (1 + 1e-9))
    ledger = open_ledger()
    for round_ in range(3):
        ledger.charge(budget, spending(round_))
    with pytest.raises(BudgetExceeded):
        ledger.charge(budget, spending(3, GaussianRelease(1000.0)))  # much noise, so a tiny cost
    ledger = open_ledger()
    just_below_one = 1 - 1e-9
    with pytest.raises(BudgetExceeded):
        ledger.charge(budget_of(gaussian_epsilon([5.0]) * just_below_one), spending(0))


@pytest.mark.lengthy
def test_gaussian_and_sampled_charges_are_composed():
    ledger = open_ledger()
    ledger.charge(LARGE_BUDGET, spending(0, SAMPLED, GaussianRelease(4.0)))
    ledger.charge(LARGE_BUDGET, spending(0, GaussianRelease(5.0), settings="b" * 64))
    truth = oracle_epsilon([4.0, 5.0], [(0.5, 1.0, 2 * SAMPLED.steps)])  # includes the round that is checked below
    with pytest.raises(BudgetExceeded) as caught:
        ledger.check(budget_of(0.999 * truth), spending(1, SAMPLED))
    assert f"ε = {truth:.4g}, " in str(caught.value)
    ledger.check(budget_of(1.001 * truth), spending(1, SAMPLED))


def test_a_budget_is_for_the_data_set_over_all_federations():
    ledger = open_ledger()
    budget = budget_for(charges=3)
    ledger.charge(budget, spending(0, settings="a" * 64))
    ledger.charge(budget, spending(0, settings="b" * 64, federation="apiary"))
    ledger.charge(budget, spending(1, settings="a" * 64))
    for settings in ("a" * 64, "b" * 64, "c" * 64):
        with pytest.raises(BudgetExceeded):
            ledger.charge(budget, spending(7, settings=settings))


def test_each_data_set_has_its_own_ledger():
    state = Bucket(Clock())
    budget = budget_for(charges=1)
    open_ledger(state, "data").charge(budget, spending(0))
    with pytest.raises(LedgerError, match="'data-2' has no privacy ledger"):
        Ledger(state, "data-2").charge(budget, spending(0))
    open_ledger(state, "data-2").charge(budget, spending(0))
    for dataset in ("data", "data-2"):
        with pytest.raises(BudgetExceeded):
            Ledger(state, dataset).charge(budget, spending(1))


def test_pruning_an_unknown_charge_writes_nothing():
    state = Bucket(Clock())
    ledger = open_ledger(state)
    ledger.charge(LARGE_BUDGET, spending(0))
    before = contents(state)
    with pytest.raises(LedgerError, match="is not a charge"):
        ledger.note_pruned(["f" * 64])
    assert contents(state) == before


# Tampering. Three rounds were charged and released. The client crashed before it recorded the last release's digest,
# and is about to answer a fourth round.

ENTRIES = 6  # genesis, then charge and release, charge and release, charge
LAST = ENTRIES - 1
NOISED = federation_settings(rounds=4, privacy=PRIVATE | {"unit": "example"})


def account_of(state: Store) -> RoundAccount:
    """Return the client's account for round 3, the fourth round."""
    mechanism = mechanism_of(NOISED, "birch")
    assert mechanism is not None
    return RoundAccount(client_settings("birch", NOISED), state, NOISED, 3, mechanism)


@pytest.fixture(scope="module")
def released() -> Mapping[str, bytes]:
    """The objects in the client's state after the three releases."""
    state = Bucket(Clock())
    open_ledger(state)
    for round_ in range(3):
        account = replace(account_of(state), round=round_)
        release = keys.Release("orchard", round_)
        data = layout.dump({}, {ENTRY: account.charge(MODEL)})
        state.create(str(release), data)
        if round_ < 2:
            account.record_release(release, data)
    for number in range(ENTRIES):
        assert entry_key(number) in contents(state)
    return contents(state)


def test_intact_ledger_accepts_the_next_charge(released: Mapping[str, bytes]):
    account = account_of(bucket_of(released))
    account.check(PARENT)
    charged = account.charge(MODEL)
    account.check(PARENT)
    assert account.charge(MODEL) == charged


@pytest.mark.lengthy
def test_any_changed_byte_is_detected(released: Mapping[str, bytes]):
    state = bucket_of(released)
    account = account_of(state)
    for number in range(ENTRIES):
        data = released[entry_key(number)]
        for place in range(len(data)):
            changed = bytearray(data)
            changed[place] ^= 1
            state.replace(entry_key(number), bytes(changed))
            with pytest.raises(LedgerError):
                account.check(PARENT)
        state.replace(entry_key(number), data)
    account.check(PARENT)


def rewritten(data: bytes) -> bytes:
    """Return the same JSON content with different formatting."""
    return json.dumps(json.loads(data)).encode()


def forge_field(data: bytes) -> bytes:
    """Return a ledger entry with one field forged. A charge loses its events, and so costs nothing."""
    content = json.loads(data)
    changes_by_kind = {
        "genesis": {"adjacency": "replace-one"},
        "charge": {"events": []},
        "released": {"sha256": "0" * 64},
    }
    content |= changes_by_kind[content["kind"]]
    return (json.dumps(content, indent=2, sort_keys=True) + "\n").encode()


def without(number: int) -> Callable[[dict[str, bytes]], None]:
    def tamper(objects: dict[str, bytes]) -> None:
        del objects[entry_key(number)]

    return tamper


def exchanged(one: int, other: int) -> Callable[[dict[str, bytes]], None]:
    def tamper(objects: dict[str, bytes]) -> None:
        objects[entry_key(one)], objects[entry_key(other)] = objects[entry_key(other)], objects[entry_key(one)]

    return tamper


def edit_entry(number: int, change: Callable[[bytes], bytes]) -> Callable[[dict[str, bytes]], None]:
    def tamper(objects: dict[str, bytes]) -> None:
        objects[entry_key(number)] = change(objects[entry_key(number)])

    return tamper


def shift_last_entry(objects: dict[str, bytes]) -> None:
    objects[entry_key(LAST - 1)] = objects.pop(entry_key(LAST))


def renumber_last_entry(objects: dict[str, bytes]) -> None:
    objects[entry_key(LAST + 2)] = objects.pop(entry_key(LAST))


def duplicate_last_entry(objects: dict[str, bytes]) -> None:
    objects[entry_key(LAST + 1)] = objects[entry_key(LAST)]


def substitute_ledger(objects: dict[str, bytes]) -> None:
    other = Bucket(Clock())
    ledger = Ledger(other, "data")
    ledger.open("example", "add-or-remove", bytes(32))
    for round_ in range(3):
        ledger.charge(LARGE_BUDGET, spending(round_))
    objects |= contents(other)


def add_stray_object(objects: dict[str, bytes]) -> None:
    objects["ledger/data/notes.txt"] = b"do not look here"


def keep_only_genesis(objects: dict[str, bytes]) -> None:
    for number in range(1, ENTRIES):
        del objects[entry_key(number)]


def remove_all_entries(objects: dict[str, bytes]) -> None:
    for number in range(ENTRIES):
        del objects[entry_key(number)]


TAMPERINGS: dict[str, Callable[[dict[str, bytes]], None]] = {
    **{f"entry {number} removed": without(number) for number in range(ENTRIES)},
    **{
        f"entries {one} and {other} exchanged": exchanged(one, other)
        for one, other in ((0, 1), (1, 2), (1, 3), (2, 4), (4, 5))
    },
    **{f"entry {number} rewritten": edit_entry(number, rewritten) for number in range(ENTRIES)},
    **{f"entry {number} forged": edit_entry(number, forge_field) for number in range(ENTRIES)},
    **{f"entry {number} emptied": edit_entry(number, lambda data: b"") for number in range(ENTRIES)},
    "the last entry in place of its predecessor": shift_last_entry,
    "the last entry under another number": renumber_last_entry,
    "the last entry duplicated": duplicate_last_entry,
    "the entries of another ledger": substitute_ledger,
    "an object that is no entry": add_stray_object,
    "only the genesis left": keep_only_genesis,
    "no entry left": remove_all_entries,
}


@pytest.mark.parametrize("what", TAMPERINGS)
def test_tampering_is_detected(released: Mapping[str, bytes], what: str):
    objects = dict(released)
    TAMPERINGS[what](objects)
    state = bucket_of(objects)
    with pytest.raises(LedgerError):
        account_of(state).check(PARENT)
    assert contents(state) == objects


def test_release_with_a_lost_entry_requires_a_restore(released: Mapping[str, bytes]):
    objects = dict(released)
    lost = sha256(objects.pop(entry_key(LAST))).hexdigest()
    state = bucket_of(objects)
    with pytest.raises(
        LedgerError, match=rf"orchard/releases/000002.safetensors .*{lost}.* missing from the privacy ledger; restore"
    ):
        snapshot_checked_ledgers(state, Entries(state))
    state.create(entry_key(LAST), released[entry_key(LAST)])
    snapshot_checked_ledgers(state, Entries(state))


def test_lost_charge_without_a_release_is_repeated(released: Mapping[str, bytes]):
    lost = {entry_key(LAST), str(keys.Release("orchard", 2))}
    state = bucket_of({key: data for key, data in released.items() if key not in lost})
    account = replace(account_of(state), round=2)
    account.check(PARENT)
    assert account.charge(MODEL) == sha256(released[entry_key(LAST)]).hexdigest()


def test_newest_release_of_every_federation_is_checked(released: Mapping[str, bytes]):
    state = bucket_of(released)
    state.create(str(keys.Release("apiary", 0)), layout.dump({}, {"federation": "apiary"}))  # without privacy
    state.create(str(keys.Release("meadow", 5, withdrawn=True)), b"{}")
    snapshot_checked_ledgers(state, Entries(state))
    # Round 5 is only a withdrawal, so this is meadow's newest release. It names a charge that does not exist.
    state.create(str(keys.Release("meadow", 4)), layout.dump({}, {ENTRY: "f" * 64}))
    with pytest.raises(LedgerError, match="meadow/releases/000004"):
        snapshot_checked_ledgers(state, Entries(state))


# Concurrent charges.


def with_hook(store: Store, hook: Callable[[str], None]) -> Store:
    """Wrap `store` so that `hook("METHOD KEY")` runs before each call."""

    def before(call: str) -> int:
        hook(call)
        return 0  # `WatchedStore` passes this value to `after`, which ignores it

    return WatchedStore(store, before, after=lambda _: None)


def with_concurrent_release(state: Store, before_call: int) -> Store:
    """Wrap `state` so that round 3 is charged and released just before the call with this index."""
    call_indices = count()

    def release_once(call: str) -> None:
        if next(call_indices) == before_call:
            digest = account_of(state).charge(MODEL)
            state.create(str(keys.Release("orchard", 3)), layout.dump({}, {ENTRY: digest}))

    return with_hook(state, release_once)


def test_concurrent_release_is_not_mistaken_for_a_loss(released: Mapping[str, bytes]):
    calls: list[str] = []
    hooked = with_hook(bucket_of(released), calls.append)
    snapshot_checked_ledgers(hooked, Entries(hooked))
    for index in range(len(calls)):
        state = bucket_of(released)
        hooked = with_concurrent_release(state, before_call=index)
        snapshot_checked_ledgers(hooked, Entries(hooked))
        assert str(keys.Release("orchard", 3)) in contents(state), "the concurrent release did not happen"


def test_interleaved_charges_never_overdraw():
    """Try every schedule in which one charge interrupts the other at a store call."""
    budgets = {1: budget_for(charges=1), 2: budget_for(charges=2)}

    def two_charges(affordable: int, turns: Interleaver, store: Store) -> list[Callable[[], object]]:
        """Return two functions that each charge one round, to a budget that covers `affordable` charges."""
        ledger = Ledger(turns.watch(store), "data")
        budget = budgets[affordable]
        return [
            lambda: ledger.charge(budget, spending(0)),
            lambda: ledger.charge(budget, spending(1)),
        ]

    # Run the charges one after the other, to count a charge's store calls.
    serial_run = Interleaver()
    store = Bucket(Clock())
    open_ledger(store)
    for charge in two_charges(2, serial_run, store):
        serial_run.run([charge], lambda waiting: waiting[0])
    calls_of_one_charge = serial_run.calls[0]
    schedules = list(interruptions([calls_of_one_charge, calls_of_one_charge]))
    assert len(schedules) > 10
    for affordable in (1, 2):
        for schedule in schedules:
            turns = Interleaver()
            store = Bucket(Clock())
            open_ledger(store)
            turns.run(two_charges(affordable, turns, store), schedule)
            failed = [error for error in turns.errors if error is not None]
            unaffordable = 2 - affordable
            assert [type(error) for error in failed] == [BudgetExceeded] * unaffordable, turns.steps
            _, charges, _ = Ledger(store, "data").read()
            assert len(charges) == affordable
            assert len({charge.round for charge in charges}) == affordable


def overtaken(store: Bucket, act: Callable[[], object]) -> Store:
    """Wrap `store` so that `act` runs just before entry 1 is created."""

    def overtake(call: str) -> None:
        key = entry_key(1)
        if call == f"create {key}" and key not in contents(store):
            act()

    return with_hook(store, overtake)


def test_overtaken_charge_rechecks_the_budget():
    store = Bucket(Clock())
    open_ledger(store)
    budget = budget_for(charges=1)

    def spend_the_budget():
        Ledger(store, "data").charge(budget, spending(1))

    late = Ledger(overtaken(store, spend_the_budget), "data")
    with pytest.raises(BudgetExceeded):
        late.charge(budget, spending(0))
    assert [charge.round for charge in charges_in(late)] == [1]


def test_overtaken_duplicate_charge_is_paid_once():
    store = Bucket(Clock())
    open_ledger(store)
    hashes = []

    def charge_same_round() -> None:
        hashes.append(Ledger(store, "data").charge(LARGE_BUDGET, spending(0)))

    late = Ledger(overtaken(store, charge_same_round), "data")
    assert [late.charge(LARGE_BUDGET, spending(0))] == hashes
    assert len(charges_in(late)) == 1


def charge_concurrently(store: Store, rounds: list[int], budget: Budget) -> list[str | None]:
    """Charge all `rounds` at the same time; return their entries' hashes, None where the budget was exceeded."""
    barrier = Barrier(len(rounds))

    def charge(round_: int) -> str | None:
        barrier.wait(10)
        try:
            return Ledger(store, "data").charge(budget, spending(round_))
        except BudgetExceeded:
            return None

    with ThreadPoolExecutor(len(rounds)) as pool:
        return list(pool.map(charge, rounds))


@pytest.mark.parametrize("kind", ["memory", "file"])
def test_concurrent_threads_never_overdraw(tmp_path: Path, kind: str):
    store = Bucket(Clock()) if kind == "memory" else FileStore(tmp_path)
    open_ledger(store)
    hashes = charge_concurrently(store, list(range(20)), budget_for(charges=7))
    _, charges, entry_hashes = Ledger(store, "data").read()
    _genesis_hash, *charge_hashes = entry_hashes
    paid_hashes = [digest for digest in hashes if digest]
    assert sorted(paid_hashes) == sorted(charge_hashes)
    assert len(charges) == len({charge.round for charge in charges}) == 7


def test_concurrent_charges_of_one_round_pay_once():
    store = Bucket(Clock())
    open_ledger(store)
    hashes = charge_concurrently(store, [0] * 20, budget_for(charges=1))
    assert len(set(hashes)) == 1
    assert len(charges_in(Ledger(store, "data"))) == 1


@pytest.mark.lengthy
def test_concurrent_processes_never_overdraw(tmp_path: Path):
    store = FileStore(tmp_path)
    open_ledger(store)
    budget = gaussian_epsilon([charging_process.MULTIPLIER] * 9) * 1.0001
    command = [sys.executable, "-m", charging_process.__name__, store.url, str(budget)]
    # The four processes divide 24 rounds among themselves, and each also charges round 0.
    rounds = [map(str, [*range(first, 24, 4), 0]) for first in range(4)]
    processes = [
        subprocess.Popen([*command, *process_rounds], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        for process_rounds in rounds
    ]
    try:
        for process in processes:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
        for process in processes:
            process.stdin.close()  # the signal to start charging, which all must get before any is awaited
        for process in processes:
            process.wait(timeout=60)
        answers = [process.stdout.read() for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()
            process.stdout.close()
    _, charges, _ = Ledger(store, "data").read()
    assert len(charges) == 9
    paid = [charge.round for charge in charges]
    reported_as_paid = set()
    for answer in answers:
        reported_as_paid.update(json.loads(answer))
    assert sorted(reported_as_paid) == sorted(paid)
    assert len(set(paid)) == 9
