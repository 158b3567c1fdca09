"""The additive model through the production handlers: noise, ledger, secure aggregation, absences and verification.

The default study has six rounds besides its `rounds` fitting rounds. Rounds 0 to 2 estimate ranges, round 3 estimates
marginal distributions, and the last two rounds evaluate the model on held-out rows. The study has ε = 4 and δ = 1e-5,
and each client has about 800 training rows. The best possible AUC is about 0.86.

Clients have one-letter names, so "ab" means the clients a and b. By default there are three, with a quorum of two.
"""

import json
import math
from dataclasses import replace
from random import Random

import dp_accounting
import numpy as np
import pytest
from numpy.linalg import eigh

from fedbucket.aggregator.diagnostics.inspection import outcome, verify
from fedbucket.aggregator.next_model import commit, read_summary
from fedbucket.aggregator.receipts import validate_answer
from fedbucket.client import rounds as client_rounds
from fedbucket.client.holdout_key import public_holdout_key
from fedbucket.client.ledger.ledger import events_of
from fedbucket.client.privacy.accounting import epsilon, epsilon_without_masks
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.learners.kinds import kind_of
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused, DifferentContent, SettingsError
from fedbucket.protocol.masking.numbers import count_honest_clients, sum_fixed_point
from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.public import newest_model, open_model
from fedbucket.protocol.records import Cohort
from fedbucket.protocol.stores import ANY_SIZE
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.reader import read_findings, read_result
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.sums.plans import learner_of, unused_settings
from fedbucket.table_models.sums.row_flow import FlowCountingLearner
from fedbucket.tables.rows.columns import read_split
from tests.support.data.tables import PATIENTS, PRIVACY, TableFederation, patients, schema, table_settings
from tests.support.federations.sum_rounds import NO_PRIVACY, charges_of, run_with_absences
from tests.support.stores.buckets import contents


def auc_of(federation):
    rows = patients(4000, np.random.default_rng(99))
    model = AdditiveModel.from_state(federation.settings.table, federation.state())
    return measure(model.outputs(rows.values), rows.values["y"])["auc"]


def verdicts(store):
    return {verdict.verdict for verdict in verify(store, "study")}


def with_object(store, key, data):
    """Return a copy of a bucket in which one object has other bytes."""
    copy = MemoryStore(lambda: 0.0)
    for name, content in (contents(store) | {key: data}).items():
        copy.create(name, content)
    return copy


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    return TableFederation(tmp_path_factory.mktemp("tables"), table_settings(rounds=4)).run(Random(0), duplicates=True)


def test_study_learns_despite_unreliable_events(finished):
    assert auc_of(finished) > 0.83
    assert verdicts(finished.parent_bucket) == {"good"}
    assert newest_model(finished.parent_bucket, "study") == 4 + 8


@pytest.mark.parametrize("held_out", [False, True])
def test_independent_accountant_confirms_epsilon(finished, held_out):
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for charge in charges_of(finished, "a"):
        if charge.held_out == held_out:
            accountant.compose(dp_accounting.GaussianDpEvent(charge.events[0].noise_multiplier))
    assert accountant.get_epsilon(1e-5) == pytest.approx(4, abs=0.01)


def test_parallel_composition_applies_only_within_a_study(finished):
    """Training rows and held-out rows are disjoint, so each group of rounds may spend the whole ε."""
    charges = charges_of(finished, "a")
    training = [charge for charge in charges if not charge.held_out]
    held_out = [charge for charge in charges if charge.held_out]
    assert 3.999 < epsilon(events_of(charges), 1e-5) <= 4
    # If a client misses rounds of one group, the other group still costs the whole ε.
    assert epsilon(events_of([training[0], *held_out]), 1e-5) == pytest.approx(4, abs=1e-6)
    assert epsilon(events_of([*training, held_out[0]]), 1e-5) == pytest.approx(4, abs=1e-6)
    # Another study may hold out other rows, so its costs add to those of training.
    of_other_study = [charge.model_copy(update={"settings_sha256": "0" * 64}) for charge in held_out]
    assert epsilon(events_of([*training, *of_other_study]), 1e-5) > 5.9


def test_every_upload_has_the_noise_that_its_charge_claims(finished):
    learner = learner_of(finished.settings)
    standardized = {}
    for client in finished.settings.roster:
        key = public_holdout_key(client)
        split = read_split(finished.files[client], finished.settings.table, holdout_key=key)
        for charge in charges_of(finished, client):
            upload = finished.parent_bucket.read(str(keys.Answer("study", client, charge.round)))
            uploaded = layout.load(upload)["sum"]
            noise = uploaded - learner.row_sum(charge.round, finished.state(charge.round), split)
            standardized.setdefault(charge.round, []).extend(noise / charge.events[0].noise_multiplier)
    for draws in standardized.values():  # both tolerances are four standard errors
        sd_tolerance = 4 / math.sqrt(2 * len(draws))
        mean_tolerance = 4 / math.sqrt(len(draws))
        assert np.std(draws) == pytest.approx(1, abs=sd_tolerance)
        assert np.mean(draws) == pytest.approx(0, abs=mean_tolerance)


def test_a_client_refuses_a_round_beyond_the_plan(finished):
    beyond = finished.settings.total_rounds
    store = with_object(finished.parent_bucket, str(keys.Model("study", beyond)), layout.dump(finished.state(), {}))
    # The hostile parent offers one more round, and hides that the study has finished.
    hostile = MemoryStore(lambda: 0.0)
    for key, data in contents(store).items():
        if key != str(keys.Finished("study")):
            hostile.create(key, data)
    client = replace(finished.client("a"), open_parent=lambda _: hostile)
    with pytest.raises(ConsentRefused, match=f"{beyond} rounds"):
        client_rounds.train(client, "study", beyond)


def distort_eigensolver(monkeypatch, value_factor, vector_factor):
    """Scale NumPy's eigenvalues and eigenvectors. Factors near 1 imitate another machine's rounding."""

    def distorted_eigh(matrix):
        values, vectors = eigh(matrix)
        return values * value_factor, vectors * vector_factor

    monkeypatch.setattr(np.linalg, "eigh", distorted_eigh)


@pytest.mark.parametrize(("factor", "expected"), [(1 + 1e-10, {"good"}), (1 + 1e-4, {"good", "bad"})])
def test_verify_tolerates_only_solver_rounding(finished, monkeypatch, factor, expected):
    """The larger distortion makes the rounds that use the eigensolver "bad". The other rounds stay "good"."""
    distort_eigensolver(monkeypatch, value_factor=factor, vector_factor=factor)
    assert verdicts(finished.parent_bucket) == expected


def test_racing_aggregator_tolerates_solver_rounding(finished, monkeypatch):
    key = str(keys.Cohort("study", 5))
    cohort = Cohort.from_bytes(finished.parent_bucket.read(key), key)
    before = contents(finished.parent_bucket)
    distort_eigensolver(monkeypatch, value_factor=1 + 1e-12, vector_factor=1)
    commit(finished.parent_bucket, finished.settings, cohort, workers=1)
    assert contents(finished.parent_bucket) == before
    distort_eigensolver(monkeypatch, value_factor=2, vector_factor=2)
    with pytest.raises(DifferentContent):
        commit(finished.parent_bucket, finished.settings, cohort, workers=1)


def absent_in(rounds, clients):
    """Return a schedule for `run_with_absences`, in which these clients miss these rounds."""

    def absent(round_):
        return clients if round_ in rounds else ""

    return absent


@pytest.mark.lengthy
def test_masked_study_with_pairs_and_absences_verifies(tmp_path):
    table = schema(PATIENTS, pairs=True, site_effects=True)
    federation = TableFederation(tmp_path, table_settings("abcd", rounds=2, quorum=3, masked=True, table=table))
    missed_fitting_rounds = (4, 5, 8)  # rounds 4 and 5 fit the main effects, and round 8 fits pairs
    run_with_absences(federation, absent_in(missed_fitting_rounds, clients="d"))
    assert verdicts(federation.parent_bucket) == {"good"}
    assert list(AdditiveModel.from_state(federation.settings.table, federation.state()).site_effects) == ["a", "b", "c"]
    assert read_bucket(federation.parent_bucket, "study")[0]["row_flow"]["missing_sites"] == {"d": {"fitting": 3}}
    # In Gaussian DP, a release with the noise multiplier z adds 1/z² to μ².
    mu_squared = sum(
        charge.events[0].noise_multiplier ** -2 for charge in charges_of(federation, "a") if not charge.held_out
    )
    assert mu_squared**0.5 == pytest.approx(gaussian_mu(4, 1e-5), rel=1e-3)


def test_verify_checks_the_total_to_the_byte(finished):
    key = str(keys.Model("study", finished.settings.total_rounds - 1))
    data = finished.parent_bucket.read(key, limit=ANY_SIZE)
    other = layout.dump(layout.load(data), {**layout.layout_of(data).metadata, "sum_sha256": "0" * 64})
    assert "bad" in verdicts(with_object(finished.parent_bucket, key, other))


@pytest.mark.parametrize(
    ("spoil", "code"),
    [(lambda v: v[:-1], "wrong-shape"), (lambda v: v * np.nan, "non-finite"), (lambda v: v * 1e3, "norm")],
)
def test_invalid_sum_is_rejected(finished, spoil, code):
    key = keys.Answer("study", "a", 0)
    data = finished.parent_bucket.read(str(key))
    spoiled = layout.dump({"sum": spoil(layout.load(data)["sum"])}, layout.layout_of(data).metadata)
    store = with_object(finished.parent_bucket, str(key), spoiled)
    model = open_model(store, "study", 0)
    receipt = validate_answer(store, finished.settings, finished.settings.declared("a"), key, model)
    assert receipt.code == code


@pytest.mark.lengthy
def test_masked_totals_have_the_expected_noise(tmp_path, monkeypatch):
    totals = {}
    advance = FlowCountingLearner.advance

    def record(learner, round_, state, total):
        totals[round_] = total
        return advance(learner, round_, state, total)

    monkeypatch.setattr(FlowCountingLearner, "advance", record)
    federation = TableFederation(tmp_path, table_settings(quorum=3, masked=True)).run()
    settings = federation.settings
    learner = learner_of(federation.settings)
    splits = [
        read_split(file, settings.table, holdout_key=public_holdout_key(site))
        for site, file in federation.files.items()
    ]
    for round_, (planned, charge) in enumerate(zip(learner.plan, charges_of(federation, "a"), strict=True)):
        exact = sum(learner.row_sum(round_, federation.state(round_), split) for split in splits)
        # The honest clients share the charged noise: each adds an equal part of its variance.
        client_sd = charge.events[0].noise_multiplier / math.sqrt(count_honest_clients(settings))
        total_sd = client_sd * 3**0.5  # the total has the noise of three clients
        tolerance = 4 / math.sqrt(2 * planned.size)  # four standard errors
        noise = totals[round_].values - exact
        assert np.std(noise) == pytest.approx(total_sd, rel=tolerance)
        # The fixed-point step is the largest power of two up to about 1/64 of the noise's standard deviation.
        assert client_sd / 128 < sum_fixed_point(settings, planned).step <= client_sd / 63
    upload = layout.load(federation.parent_bucket.read(str(keys.Answer("study", "a", 0))))
    assert set(upload) == {"masked", "commit", "sealed"}
    assert epsilon_without_masks(events_of(charges_of(federation, "a")), 1e-5) == pytest.approx(
        epsilon_if_masks_fail(settings)
    )
    assert auc_of(federation) > 0.83
    assert verdicts(federation.parent_bucket) == {"good"}


@pytest.mark.lengthy
def test_secure_aggregation_does_not_change_the_model(tmp_path):
    states = [
        TableFederation(tmp_path, table_settings(quorum=3, masked=masked, privacy=NO_PRIVACY)).run().state()
        for masked in (False, True)
    ]
    np.testing.assert_allclose(states[0]["model.effects"], states[1]["model.effects"], atol=1e-4)


@pytest.mark.parametrize("masked", [False, pytest.param(True, marks=pytest.mark.lengthy)])
def test_study_learns_with_rotating_absences(tmp_path, masked):
    clients = "abcde" if masked else "abc"
    settings = table_settings(clients, rounds=5, quorum=len(clients) - 1, masked=masked)

    def absent_in_turn(round_number):
        return clients[round_number % len(clients)]

    federation = run_with_absences(TableFederation(tmp_path, settings), absent_in_turn)
    for round_ in range(settings.total_rounds):
        assert len(read_summary(federation.parent_bucket, "study", round_).absent) == 1
    assert auc_of(federation) > 0.83
    training_rows = 800 * len(clients)
    assert federation.state()["fit.rows"][0] == pytest.approx(training_rows, rel=0.1)
    assert verdicts(federation.parent_bucket) == {"good"}


@pytest.mark.sampled(cases=2)
@pytest.mark.lengthy
@pytest.mark.parametrize("void", range(12))
def test_study_continues_after_any_void_round(tmp_path, void):
    federation = TableFederation(tmp_path, table_settings(rounds=6))
    run_with_absences(federation, absent_in([void], clients="ab"))
    assert read_summary(federation.parent_bucket, "study", void).void_rounds == 1
    assert auc_of(federation) > 0.81
    assert epsilon(events_of(charges_of(federation, "c")), 1e-5) <= 4
    assert verdicts(federation.parent_bucket) == {"good"}


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("masked", [False, True])
def test_missing_sites_and_excluded_rows_are_reported(tmp_path, masked):
    table = schema(PATIENTS, include={"age": {"at_least": 83.0}})
    settings = table_settings("abcde", quorum=4, masked=masked, examples=90, table=table)
    # Rounds 4 to 6 fit the model. Client e misses the last two of them, and both level and both evaluation rounds.
    federation = TableFederation(tmp_path, settings)
    run_with_absences(federation, lambda round_: "e" if round_ > 4 else "")
    results = kind_of(settings).read_results(federation.parent_bucket, settings.total_rounds)
    assert results["row_flow"]["missing_sites"] == {"e": {"fitting": 2, "other": 4}}
    assert any("e is missing from 2 of 3 fitting rounds" in line for line in read_findings(settings, results).warnings)
    assert verdicts(federation.parent_bucket) == {"good"}
    assert results["row_flow"]["counts"] is None  # they come from the last fitting round, which e has missed
    excluded = kind_of(settings).read_results(federation.parent_bucket, 5)["row_flow"]["counts"]["excluded"]
    exact = sum(read_split(federation.files[name], settings.table).left_out.excluded for name in "abcde")
    assert exact > 4400
    assert excluded["value"] == pytest.approx(exact, abs=6 * excluded["error"])


@pytest.mark.lengthy
@pytest.mark.parametrize("absent", ["", "c"])
def test_a_regression_does_not_count_the_events_of_an_absent_site(tmp_path, absent):
    table = schema(PATIENTS, model="glm", method=2, glm={"family": "binomial", "inputs": ["age"]})
    settings = table_settings(rounds=6, quorum=2, table=table)
    federation = run_with_absences(TableFederation(tmp_path, settings), lambda _: absent)
    results = kind_of(settings).read_results(federation.parent_bucket, settings.total_rounds)
    assert (results["regression"]["cases"] is None) == bool(absent)


def test_a_study_without_a_fitted_round_ends_as_failed(tmp_path):
    federation = TableFederation(tmp_path, table_settings(rounds=1))
    only_fitting_round = 4
    run_with_absences(federation, absent_in([only_fitting_round], clients="ab"))
    run_outcome = outcome(federation.parent_bucket, federation.settings, federation.settings.total_rounds, "rounds")
    assert run_outcome.exit_status == 1
    assert "No fitting round" in run_outcome.warning
    result = read_result(*read_bucket(federation.parent_bucket, federation.settings.name))
    assert result.answer is None
    assert "We fitted" not in " ".join(result.methods)


def test_rows_beyond_the_declared_count_are_used(tmp_path):
    federation = TableFederation(tmp_path, table_settings(rounds=1, examples=500)).run()
    # The last three entries count the rows whose target is 0, 1 or an unlisted value.
    # They total 3 × 800 training rows, not the declared 3 × 500.
    rows_by_target = federation.state()["model.mass"][-3:]
    assert rows_by_target.sum() == pytest.approx(2400, rel=0.1)


@pytest.mark.parametrize("rounds", [1, 2, 15, 200])
@pytest.mark.parametrize("privacy_epsilon", [0.05, 4.0, 1000.0])
def test_budget_shares_add_up_to_one(rounds, privacy_epsilon):
    settings = table_settings(rounds=rounds, privacy=PRIVACY | {"epsilon": privacy_epsilon})
    plan = learner_of(settings).plan
    assert len(plan) == settings.total_rounds
    assert sum(step.kind == "fit" for step in plan) == rounds
    for held_out in (False, True):
        shares = [step.share for step in plan if step.held_out == held_out]
        assert math.fsum(shares) == pytest.approx(1, abs=1e-12)


def test_unused_settings_get_a_warning():
    assert unused_settings(table_settings()) == []
    (warning,) = unused_settings(table_settings(train={"learning_rate": 4.0}, strategy={"name": "fedavgm"}))
    assert "train.learning_rate" in warning
    assert "strategy.name" in warning


@pytest.mark.parametrize(
    "section",
    [
        {"privacy": PRIVACY | {"unit": "client"}},
        {"privacy": PRIVACY | {"mechanism": "dp-sgd", "sampling_probability": 0.1}},
        {"strategy": {"name": "median"}},
    ],
)
def test_unsupported_protection_is_refused(section):
    with pytest.raises(SettingsError, match="--model"):
        table_settings(**section)


def test_the_model_file_holds_the_schema_and_the_privacy_statement(finished):
    metadata = open_model(finished.parent_bucket, "study", finished.settings.total_rounds).layout.metadata
    assert json.loads(metadata["table"])["columns"]["y"]["levels"] == ["0", "1"]
    assert all(part in metadata["privacy"] for part in ("ε = 4", "one example", "δ = 1e-05"))
