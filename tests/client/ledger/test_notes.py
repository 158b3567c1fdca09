"""The notes beside a ledger, and a site's releases, show what the ledger's ε does not cover."""

import math
from dataclasses import replace

import pytest
from dp_accounting import get_epsilon_gaussian

from fedbucket.client.ledger.caveats import describe_caveats
from fedbucket.client.ledger.charges import Spending, events_of
from fedbucket.client.ledger.entries import Entries, LedgerSnapshot
from fedbucket.client.ledger.holdout_rules import find_true_bound, note_disjoint_sets
from fedbucket.client.ledger.ledger import ENTRY, Ledger
from fedbucket.client.ledger.open_metrics import list_open_metrics, note_open_metrics
from fedbucket.client.ledger.other_units import describe_other_unit_spending
from fedbucket.client.ledger.releases import parse_header
from fedbucket.client.ledger.totals import count_events
from fedbucket.client.ledger.without_dp import WithoutDp, list_without_dp, record_without_dp
from fedbucket.client.privacy.accounting import GaussianRelease, SampledSteps
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find, sha256
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.settings import Budget
from fedbucket.protocol.weights import layout
from tests.support.data.tables import PATIENTS, PRIVACY, schema, table_settings
from tests.support.federations.masked import masked_settings
from tests.support.settings import federation_settings

DELTA = 1e-5
BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=50.0, delta=DELTA)
RELEASE = GaussianRelease(2.0)
STUDY = {"purpose": "A test.", "members_sha256": "0" * 64}


def epsilon_of(releases):
    return get_epsilon_gaussian(2.0 / math.sqrt(releases), DELTA)


def spend(study, round_=0, events=(RELEASE,), **fields):
    return Spending(study, sha256(study.encode()), round_, "ornstein-uhlenbeck", events, **fields)


def store_release(state, study, **metadata):
    key = str(keys.Release(study, 0))
    state.create(key, layout.dump({}, metadata))
    return parse_header(key, metadata)


def list_caveats(ledger):
    snapshot = LedgerSnapshot(ledger.entries)
    snapshot.refresh()
    return describe_caveats(ledger.state, snapshot, ledger.chain(), DELTA)


def remove_matching(state, part):
    for info in list(state.list("")):
        if part in info.key:
            state.remove(info.key)


@pytest.mark.parametrize("evidence", ["note", "settings", None])
@pytest.mark.parametrize("holdout", ["secret", "divided"])
def test_both_totals_count_unless_the_holdout_rule_is_known_to_be_safe(state, ledger, holdout, evidence):
    settings = table_settings(name="cardio.old", study=STUDY, table=schema(PATIENTS, holdout=holdout))
    safe_settings = table_settings(name="safe", table=schema(PATIENTS, holdout="secret"))
    note_disjoint_sets(state, "data", safe_settings)
    if evidence == "note":
        note_disjoint_sets(state, "data", settings)
    elif evidence == "settings":
        state.create(str(keys.Settings(settings.name)), settings.to_bytes())
    ledger.charge(BUDGET, spend("trained"))
    for study in ("cardio.old", "safe"):
        ledger.charge(BUDGET, spend(study, 0))
        ledger.charge(BUDGET, spend(study, 1, held_out=True))

    bound = find_true_bound(state, ledger.chain(), DELTA)
    if holdout == "secret" and evidence:
        assert bound is None
    else:
        assert bound == (("cardio.old",), pytest.approx(epsilon_of(1 + 2 + 1)))
    assert list_caveats(ledger) == ([str(bound)] if bound else [])


@pytest.mark.parametrize(
    ("events", "metadata", "is_open"), [(1, {"metrics": "{}"}, True), (2, {"metrics": "{}"}, False), (1, {}, False)]
)
def test_uncharged_metrics_are_reported_even_after_their_release_is_removed(state, ledger, events, metadata, is_open):
    def assert_reported():
        assert list_open_metrics(state, ledger.chain()) == ["orchard"] * is_open
        caveats = list_caveats(Ledger(state, "data"))
        assert ["metrics that orchard shared" in caveat for caveat in caveats] == [True] * is_open

    entry = ledger.charge(BUDGET, spend("orchard", events=(RELEASE,) * events))
    header = store_release(state, "orchard", **{ENTRY: entry}, **metadata)
    assert_reported()
    note_open_metrics(ledger, [header])
    state.remove(header.key)
    assert_reported()


@pytest.mark.parametrize("share", ["open", "none"])
def test_copied_settings_show_open_metrics(state, ledger, share):
    study = STUDY | {"task_sha256": "0" * 64}
    settings = federation_settings(
        name="cardio.new", inboxes=False, study=study, privacy=PRIVACY, metrics={"share": share}
    )
    state.create(str(keys.Settings(settings.name)), settings.to_bytes())
    ledger.charge(BUDGET, spend(settings.name))
    assert list_open_metrics(state, ledger.chain()) == [settings.name] * (share == "open")
    assert len(list_caveats(ledger)) == (share == "open")


def test_studies_without_dp_are_found_by_their_notes_or_their_releases(state, ledger):
    record_without_dp(state, "data", federation_settings(name="noted"))
    record_without_dp(state, "other", federation_settings(name="elsewhere"))
    store_release(state, "elsewhere")
    store_release(state, "older")
    store_release(state, "noised", privacy="{}")
    store_release(state, "charged", **{ENTRY: ledger.charge(BUDGET, spend("charged"))})
    assert list_without_dp(state, "data") == ["noted", "older"]
    (caveat,) = list_caveats(ledger)
    assert "no ε covers noted, older," in caveat


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_note_remembers_an_update_from_before_it(state, is_withdrawn):
    state.create(str(keys.Release("orchard", 0, withdrawn=is_withdrawn)), b"{}")
    record_without_dp(state, "data", federation_settings())
    state.create(str(keys.Release("orchard", 1)), b"{}")
    assert find(state, str(keys.WithoutDp("data", "orchard")), WithoutDp).began_earlier != is_withdrawn


def test_spending_per_person_and_per_row_is_shown_to_the_other(state, ledger):
    per_person = BUDGET.model_copy(update={"unit": "person"})
    Ledger(state, "orchard.masks").open("client", "replace-one", bytes(32))
    Ledger(state, "people").open("person", "add-or-remove", bytes(32))
    ledger.charge(BUDGET, spend("orchard", 0))
    ledger.charge(BUDGET, spend("orchard", 1, held_out=True))

    (line,) = describe_other_unit_spending(state, per_person)
    assert line.startswith(f"data: spent ε = {epsilon_of(1):.4g} ")
    assert f"true bound is ε = {epsilon_of(2):.4g}" in line
    (line,) = describe_other_unit_spending(state, BUDGET)
    assert line.startswith("people: spent ε = 0 ")
    assert line.endswith(")")


def enter_sampled(ledger, spending, kind):
    if kind == "restore":
        ledger.restore(spending)
    else:
        getattr(ledger, kind)(BUDGET, [spending] if kind == "reserve" else spending)


def list_sharing(state):
    chain = Ledger(state, "data", Entries(state)).chain()
    return [event.shared_by for event in events_of([*chain.charges.values(), *chain.reserved_charges()])]


@pytest.mark.parametrize("kind", ["charge", "restore", "reserve"])
def test_sampled_round_keeps_its_number_of_sharing_sites(state, ledger, kind):
    settings = masked_settings(privacy=PRIVACY)
    spending = replace(
        spend("orchard", events=(SampledSteps(0.5, 4.0, 1, shared_by=3),)), settings_sha256=settings.sha256
    )
    ledger.charge(BUDGET, spend("earlier"))
    enter_sampled(ledger, spending, kind)
    assert list_sharing(state) == [1, 3]
    expected_totals = [(RELEASE, 1)] if kind == "reserve" else [(RELEASE, 1), (spending.events[0], 1)]
    assert count_events(ledger.chain().costs.values()) == expected_totals

    note = state.read(str(keys.SharedNoise("data", settings.sha256)))
    remove_matching(state, "shared-noise")
    state.create(str(keys.SharedNoise("other", settings.sha256)), note)
    with pytest.raises(LedgerError, match="shared-noise"):
        list_sharing(state)
    state.create(str(keys.Settings("orchard")), masked_settings(privacy=PRIVACY, rounds=9).to_bytes())
    with pytest.raises(LedgerError, match="shared-noise"):
        list_sharing(state)
    if kind != "charge":
        remove_matching(state, str(keys.Settings("orchard")))
        state.create(str(keys.Settings("orchard")), settings.to_bytes())
        assert list_sharing(state) == [1, 3]


@pytest.mark.parametrize(("kind", "steps"), [("charge", 1), ("restore", 1), ("restore", 2), ("reserve", 2)])
def test_dp_sgd_needs_no_note(state, ledger, kind, steps):
    settings = federation_settings(privacy=PRIVACY)
    if steps == 1:  # only the settings tell this from a sampled round
        state.create(str(keys.Settings("orchard")), settings.to_bytes())
    enter_sampled(ledger, Spending("orchard", settings.sha256, 0, "dp-sgd", (SampledSteps(0.5, 4.0, steps),)), kind)
    assert list_sharing(state) == [1]
    assert [info.key for info in state.list("") if "shared-noise" in info.key] == []
