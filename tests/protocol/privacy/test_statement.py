"""A study's statement gives the ε that really holds, and lists everything that this ε does not cover."""

import math

import pytest
from dp_accounting import get_epsilon_gaussian, get_sigma_gaussian

from fedbucket.protocol.privacy.absence_cost import (
    describe_absence_cost,
    describe_needed_approvals,
    warn_of_exposing_absence,
)
from fedbucket.protocol.privacy.promise import can_cost_both_totals, epsilon_if_masks_fail, state_total_epsilon
from fedbucket.protocol.privacy.statement import ALWAYS_OUTSIDE, NO_PRIVACY, Statement, privacy_statement
from tests.support.data.tables import NUMERIC, PATIENTS, PRIVACY, schema, table_settings
from tests.support.federations.masked import masked_settings
from tests.support.settings import PRIVATE, federation_settings

NO_DP = {"mechanism": "none"}
DP_SGD = {"mechanism": "dp-sgd", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0, "sampling_probability": 0.25}
MU = 1 / get_sigma_gaussian(4.0, 1e-5)  # of `PRIVACY`
SECRET = {"holdout": "secret"}
LABEL = {"kind": "category", "levels": ["no", "yes"]}
ENCODER = {
    "column": "note",
    "reads": "text",
    "name": "/encoder",
    "width": 8,
    "size": 16,
    "pooling": "mean",
    "sha256": dict.fromkeys(["config.json", "model.safetensors", "tokenizer.json"], "0" * 64),
}


def epsilon_of(mu_squared):
    return get_epsilon_gaussian(1 / math.sqrt(mu_squared), 1e-5)


def table_study(privacy=PRIVACY, **table):
    rounds = 1 if table.get("model") == "statistics" else 6
    return table_settings(rounds=rounds, privacy=privacy, table=schema(PATIENTS, **table))


def list_own_subjects(settings):
    outside = privacy_statement(settings).outside
    assert outside[-len(ALWAYS_OUTSIDE) :] == ALWAYS_OUTSIDE
    return [subject for subject, _ in outside[: -len(ALWAYS_OUTSIDE)]]


@pytest.mark.parametrize(("holdout", "totals"), [("secret", 1), ("divided", 2)])
def test_total_epsilon_counts_both_totals_and_failed_masks(holdout, totals):
    settings = table_settings("abcde", quorum=4, masked=True, table=schema(PATIENTS, holdout=holdout))
    honest = 3
    expected = epsilon_of(totals * MU**2), epsilon_of(honest * totals * MU**2), 1e-5
    assert state_total_epsilon(settings) == pytest.approx(expected)
    assert ("the true bound is" in privacy_statement(settings).guarantee) == (totals == 2)


def test_failed_masks_leave_the_noise_of_a_metric():
    metrics = {"share": "noised", "noise_multiplier": 5.0}
    roster = [entry.model_dump(exclude_none=True) | {"validation_examples": 5} for entry in masked_settings().client]
    settings = federation_settings(quorum=4, client=roster, secure_aggregation={}, privacy=PRIVACY, metrics=metrics)
    metric_cost = settings.rounds / 5.0**2
    honest = 3
    assert epsilon_if_masks_fail(settings) == pytest.approx(epsilon_of(honest * (MU**2 - metric_cost) + metric_cost))


def test_sampled_rounds_state_their_own_epsilon_if_masks_fail():
    sampled = {"sampling_probability": 0.25, "noise_multiplier": 3.0, "epsilon_if_masks_fail": 7.5}
    settings = masked_settings(privacy=PRIVACY)
    privacy = settings.privacy.model_copy(update=sampled)  # skips the validation, which would run the accountant
    assert epsilon_if_masks_fail(settings.model_copy(update={"privacy": privacy})) == 7.5


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({}, False),
        ({"holdout": "divided"}, True),
        ({"holdout": "inputs"}, False),
        ({"holdout": "inputs", "method": 2}, True),
        ({"holdout": "secret", "method": 2}, False),
        ({"version": 1}, False),
        ({"model": "statistics"}, False),
        ({"model": "glm", "method": 2, "glm": {"family": "binomial"}}, False),
        ({"privacy": NO_DP}, False),
    ],
)
def test_only_outdated_holdout_rules_cost_both_totals(table, expected):
    assert can_cost_both_totals(table_study(**table)) is expected


@pytest.mark.parametrize(
    ("sections", "subjects"),
    [
        ({"privacy": PRIVATE}, []),
        ({"privacy": PRIVACY}, ["Several examples"]),
        ({"privacy": PRIVATE, "metrics": {"share": "open"}}, ["Metrics shared openly"]),
        ({"privacy": PRIVATE, "trainer": "external"}, ["own failure"]),
        ({"privacy": PRIVACY, "trainer": "external"}, ["own failure", "one example from others", "Several examples"]),
    ],
)
def test_exceptions_of_a_trained_model(sections, subjects):
    listed = list_own_subjects(federation_settings(**sections))
    for expected, subject in zip(["Declared example counts", *subjects], listed, strict=True):
        assert expected in subject


@pytest.mark.parametrize(
    ("table", "subjects"),
    [
        ({"holdout": "divided"}, ["file format", "Several rows"]),
        (SECRET, ["Rows corrected", "file format", "Several rows"]),
        (SECRET | {"model": "encoder", "columns": {"y": LABEL}, "encoder": ENCODER}, ["Inputs", "file format", "rows"]),
        ({"holdout": "inputs"}, ["Inputs corrected", "file format", "Several rows"]),
        ({"version": 1}, ["Cells corrected", "file format", "Several rows"]),
        ({"model": "statistics", "method": 1}, ["A file that changes", "file format", "Several rows"]),
        ({"model": "statistics", "method": 2}, ["file format", "Several rows"]),
        (
            {"include": {"age": {"at_least": 18}}},
            ["inclusion criteria", "Rows corrected", "file format", "Several rows"],
        ),
        (
            SECRET | {"person": "id", "privacy": PRIVACY | {"unit": "person"}},
            ["Identifiers corrected", "file format", "several sites"],
        ),
    ],
)
def test_exceptions_of_a_table_study(table, subjects):
    listed = list_own_subjects(table_study(**table))
    for expected, subject in zip(["The schema", *subjects], listed, strict=True):
        assert expected in subject


@pytest.mark.parametrize(
    ("learned", "named"), [("abc", "of a, b, c reveal"), ("abcde", "of a, b, c and 2 more reveal")]
)
def test_learned_columns_are_named(learned, named):
    settings = table_settings(table=schema(dict.fromkeys("abcde", NUMERIC), learned=list(learned)))
    (_, explanation), *_ = privacy_statement(settings).outside
    assert named in explanation


def test_network_on_a_table_has_no_evaluation_rounds_to_pay_for():
    settings = table_settings(table=schema({"smokes": LABEL}, model="mlp"), train={"learning_rate": 0.1})
    assert not can_cost_both_totals(settings)
    assert list_own_subjects(settings) == ["The schema", "Each site's file format", "Several rows of one person"]


def test_statement_without_dp_promises_nothing():
    assert state_total_epsilon(federation_settings()) is None
    assert str(privacy_statement(federation_settings())) == NO_PRIVACY
    assert str(privacy_statement(table_study(NO_DP))) == NO_PRIVACY
    assert "Inclusion criteria: age" in str(privacy_statement(table_study(NO_DP, include={"age": {"at_least": 18}})))


def test_text_lists_the_subjects():
    assert str(Statement("ε = 1", (("Timing", ""), ("A DP trial", "")))).endswith(": timing; a DP trial.")


@pytest.mark.parametrize(
    ("quorum", "privacy", "ending"),
    [
        (5, PRIVACY, "no site may be absent"),
        (4, NO_DP, "1 of 5 sites may be absent from a round"),
        (4, DP_SGD, "adds no noise"),
        (4, PRIVACY, "15% more noise"),  # √(4/3): three honest sites instead of four
    ],
)
def test_cost_of_absences(quorum, privacy, ending):
    assert describe_absence_cost(masked_settings(quorum=quorum, privacy=privacy)).endswith(ending)


def test_needed_approvals():
    assert "Every member" in describe_needed_approvals(masked_settings())
    assert "2 of the 3" in describe_needed_approvals(federation_settings())


def test_only_repeated_exact_sums_can_expose_an_absent_site():
    assert [notice.code for notice in warn_of_exposing_absence(masked_settings(rounds=2))] == ["absent-site"]
    for sections in ({"rounds": 1}, {"quorum": 5}, {"privacy": PRIVACY}):
        assert warn_of_exposing_absence(masked_settings(**sections)) == []
    assert warn_of_exposing_absence(federation_settings()) == []
