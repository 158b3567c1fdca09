"""The head, a classifier on a frozen encoder's embeddings: the bound on one row's influence, and the fit's quality."""

import numpy as np
import pytest

from benchmarks.training.encoders import NOISES, embedding_table, fit_and_measure
from fedbucket.protocol.settings.tables.rules import count_extra_rounds
from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states, hostile_state
from fedbucket.table_models.encoder import learner as head_learner
from fedbucket.table_models.encoder.head import Head
from fedbucket.table_models.sums.learner import StudyParameters, Total, run_in_memory
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.tables.rows.columns import Columns, Split
from tests.support.learners.sensitivity import measure_sensitivities

PRIVATE_NOISE_SD = NOISES["ε = 4, secure aggregation"]
UNWHITENED_WIDTH = 1100  # the learner whitens only embeddings of up to 1,024 elements


def learner_of(width=24, classes=3, rounds=2, rows=2000, noise_sd=2.0):
    return learner_for(StudyParameters(embedding_table(width, classes), rounds, rows, noise_sd))


def clusters(count, shares, spread, width=32):
    """Return embeddings around a common mean, whose classes differ by `spread` in each element."""
    generator = np.random.default_rng(0)
    labels = generator.choice(len(shares), count, p=shares)
    centres = 3 + spread * generator.normal(size=(len(shares), width))
    scatter = generator.normal(size=(count, width)) * np.linspace(0.5, 2, width)
    return centres[labels] + scatter, labels


@pytest.mark.lengthy
@pytest.mark.parametrize(("width", "classes"), [(24, 2), (24, 5), (UNWHITENED_WIDTH, 3)])
def test_one_row_moves_every_sum_by_at_most_its_bound(width, classes):
    """Each move is the largest change that a search finds for one row, as a multiple of the bound."""
    moves = measure_sensitivities(learner_of(width, classes), probes=8)
    assert (moves <= 1).all(), moves
    assert (moves > 0.5).all(), moves


def test_search_detects_unclipped_residuals(monkeypatch):
    monkeypatch.setattr(head_learner, "limit_norms", lambda rows, shortest: rows)
    assert measure_sensitivities(learner_of(), probes=8).max() > 1.1


@pytest.mark.parametrize("width", [24, UNWHITENED_WIDTH])
def test_training_and_held_out_budget_shares_each_sum_to_one(width):
    plan = learner_of(width, classes=3, rounds=2).plan
    assert len(plan) == 2 + count_extra_rounds(embedding_table(width, 3), is_private=True)
    for held_out in (False, True):
        shares = [planned.share for planned in plan if planned.held_out == held_out]
        assert sum(shares) == pytest.approx(1)


def test_prediction_is_independent_of_other_rows():
    learner = learner_of(width=131)
    generator = np.random.default_rng(0)
    table = learner.study.table
    rows = generate_rows(table, 67, generator, extreme=0.1)
    *_, honest = honest_states(learner, rows)
    for state in (honest, *(hostile_state(honest, generator) for _ in range(10))):
        head = Head.from_state(table, learner.sanitize(state))
        single_rows = [rows.take(slice(index, index + 1)) for index in range(len(rows))]
        singly = [head.outputs(row.values) for row in single_rows]
        np.testing.assert_array_equal(head.outputs(rows.values), np.concatenate(singly))


@pytest.mark.parametrize("noise_sd", [0.0, 2.0])
@pytest.mark.parametrize("scale", [0.0, 1.0, 1e4, 1e150])
def test_parent_tolerates_extreme_totals(noise_sd, scale):
    learner = learner_of(noise_sd=noise_sd)
    generator = np.random.default_rng(3)
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        total = Total(scale * generator.normal(size=planned.size), learner.study.noise_at(planned.share))
        state = learner.advance(round_, state, total)
    for name, tensor in state.items():
        assert np.isfinite(tensor).all(), name


@pytest.mark.lengthy
def test_the_fit_comes_close_to_a_pooled_logistic_regression():
    from sklearn.linear_model import LogisticRegression

    embeddings, labels = clusters(3000, shares=[0.25] * 4, spread=0.3)
    tested, trained = np.split(np.random.default_rng(0).permutation(3000), [1000])  # as the benchmark splits them
    reference = LogisticRegression(max_iter=1000).fit(embeddings[trained], labels[trained])
    expected = reference.score(embeddings[tested], labels[tested])
    # None fits the pooled baseline, and 0.0 runs the federated fit without noise.
    for noise_sd, tolerance in ((None, 0.02), (0.0, 0.02), (PRIVATE_NOISE_SD, 0.04)):
        metrics = fit_and_measure(embeddings, labels, trained=2000, noise_sd=noise_sd, seed=0)
        assert metrics["accuracy"] > expected - tolerance
        assert metrics["calibration_error"] < 0.06


@pytest.mark.lengthy
@pytest.mark.parametrize("declared", [4000, 9000])
def test_a_rare_class_gets_its_frequency_as_mean_probability(declared):
    """The learner estimates the true number of rows ("fit.rows"), so declaring too many must not bias the risks."""
    embeddings, labels = clusters(4000, shares=[0.94, 0.06], spread=0.2)
    learner = learner_of(width=32, classes=2, rounds=25, rows=declared, noise_sd=PRIVATE_NOISE_SD)
    rows = Columns({"x": embeddings, "y": labels}, np.ones(4000))
    state = run_in_memory(learner, Split(rows, rows), np.random.default_rng(0).standard_normal)
    assert state["fit.rows"][0] == pytest.approx(4000, rel=0.05)
    risks = Head.from_state(learner.study.table, state).outputs(rows.values)[:, 1]
    assert risks.mean() == pytest.approx(labels.mean(), rel=0.2)
