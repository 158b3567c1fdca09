"""Evaluations of synthetic predictions, compared with scikit-learn on the same rows."""

import numpy as np
import pytest
from scipy.special import expit, softmax
from sklearn.metrics import log_loss, r2_score, roc_auc_score

from benchmarks.tables.coverage import score_evaluation, summarise_trials
from benchmarks.tables.r2_coverage import run_evaluation_rounds
from fedbucket.learners.evaluation.risk_bins import RiskBins
from fedbucket.learners.evaluation.risk_figures import evaluate_risks
from fedbucket.learners.evaluation.risk_sums import RiskCounts, RiskSums, read_risk_counts
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.studies.audit.hostile_tables import hostile_state
from fedbucket.table_models.evaluation.error_figures import evaluate_errors
from fedbucket.table_models.evaluation.error_sums import ErrorSums, read_error_moments

HIGH_NOISE_SD = 7.5  # four clients at ε = 1
DEFAULT_NOISE_SD = 2.2  # four clients at ε = 4
# Each entry has two functions: one draws n true log-odds, and the other turns them into the predicted log-odds.
LOGITS = {
    "skewed": (lambda draw, n: draw.lognormal(0, 0.9, n) - 2.5, lambda true: 0.7 * true + 0.3),
    "few values": (lambda draw, n: draw.choice([-4.0, -1.1, 0.9, 3.5], n), lambda true: true),
    "overconfident": (lambda draw, n: draw.normal(0, 1.5, n), lambda true: 5 * true),
    "reversed": (lambda draw, n: draw.normal(-1, 1.5, n), lambda true: -true),
    "rare": (lambda draw, n: draw.normal(-4, 1.5, n), lambda true: true),
    "constant": (lambda draw, n: np.zeros(n), lambda true: np.full_like(true, -0.3)),
}


def predictions(kind, rows, generator):
    """Return a model's outputs, of shape (rows, outputs), and the observed outcome of each row."""
    if kind == "three classes":
        risks = softmax(2 * generator.normal(size=(rows, 3)), axis=1)
        # Draw each row's class from its predicted probabilities, by inverse transform sampling.
        uniforms = generator.random((rows, 1))
        outcomes = (uniforms > risks.cumsum(axis=1)).sum(axis=1)
        return risks, outcomes
    if kind == "numbers":
        predicted = generator.gamma(2, 0.5, rows) - 1
        return predicted[:, None], predicted + 0.5 * generator.standard_t(6, rows)
    draw_true, predict = LOGITS[kind]
    true = draw_true(generator, rows)
    predicted = predict(true)
    risks = np.column_stack([expit(-predicted), expit(predicted)])
    outcomes = (generator.random(rows) < expit(true)).astype(int)
    return risks, outcomes


def evaluate(outputs, outcomes, noise_sd, generator):
    """Simulate both rounds of an evaluation. `noise_sd` is the noise of a round that would get the whole budget."""
    is_number = outputs.shape[1] == 1
    if is_number:
        state = run_evaluation_rounds(ErrorSums(), outputs[:, 0], outcomes, noise_sd, generator)
        return evaluate_errors(read_error_moments(state))
    sums = RiskSums(outputs.shape[1], is_noised=noise_sd > 0)
    state = run_evaluation_rounds(sums, outputs, outcomes, noise_sd, generator)
    return evaluate_risks(read_risk_counts(state))


@pytest.mark.parametrize("kind", [*LOGITS, "three classes"])
def test_without_noise_the_figures_are_those_of_scikit_learn(kind, generator):
    risks, outcomes = predictions(kind, 5000, generator)
    metrics = evaluate(risks, outcomes, 0.0, generator).metrics
    scores = risks[:, 1] if risks.shape[1] == 2 else risks
    assert metrics["auc"].value == pytest.approx(roc_auc_score(outcomes, scores, multi_class="ovr"), abs=1e-3)
    assert metrics["log_loss"].value == pytest.approx(log_loss(outcomes, risks), rel=1e-6)
    if risks.shape[1] == 2:
        assert metrics["predicted_over_observed"].value == pytest.approx(scores.sum() / outcomes.sum())


def test_exact_r2_matches_scikit_learn_without_clipping(generator):
    predicted, observed = predictions("numbers", 2000, generator)
    evaluation = evaluate(predicted, observed, 0.0, generator)
    assert evaluation.metrics["r2"].value == pytest.approx(r2_score(observed, predicted))
    assert evaluation.clipping is None


def test_r2_interval_covers_an_outcome_with_a_long_tail(generator):
    signal_variance = (np.e - 1) * np.e  # of the standard log-normal distribution
    true_r2 = signal_variance / (signal_variance + 1)
    covered = []
    for _ in range(200):
        predicted = generator.lognormal(size=2000)
        observed = predicted + generator.normal(size=2000)
        low, high = evaluate(predicted[:, None], observed, 0.0, generator).metrics["r2"].ends
        covered.append(low <= true_r2 <= high)
    assert np.mean(covered) >= 0.92


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("kind", [*LOGITS, "three classes", "numbers"])
def test_intervals_cover_and_are_given_for_large_tables(kind):
    generator = np.random.default_rng(0)
    trials = {}
    for rows, noise_sd in [(120, DEFAULT_NOISE_SD), (500, HIGH_NOISE_SD), (8000, DEFAULT_NOISE_SD)]:
        outputs, outcomes = predictions(kind, rows, generator)
        runs = (evaluate(outputs, outcomes, noise_sd, generator) for _ in range(40))
        trials[rows] = [trial for evaluation in runs for trial in score_evaluation(evaluation, outputs, outcomes)]
    pooled = summarise_trials([trial for group in trials.values() for trial in group])
    large = summarise_trials(trials[8000])
    # The entry "calibration plot" only records whether a plot was possible. It has no interval.
    for name in pooled.keys() - {"calibration plot"}:
        assert pooled[name]["coverage"] >= 0.9, name
        assert large[name]["given"] == 1, name  # the share of the figures that were not withheld


def test_metrics_are_withheld_if_all_rows_share_the_last_bin(generator):
    _, outcomes = predictions("few values", 400, generator)
    edges = expit(np.array([-7.8, -7.5, -7.2]))
    # The edges are so low that all rows fall into the last of the four bins. The shape is (outputs, outcomes, bins).
    counts = np.array([[[0.0, 0, 0, (outcomes == outcome).sum()] for outcome in (0, 1)]])
    evaluation = evaluate_risks(RiskCounts(RiskBins(edges), counts, DEFAULT_NOISE_SD))
    assert "auc" not in evaluation.metrics
    assert "log_loss" not in evaluation.metrics


def test_figures_are_withheld_individually(generator):
    evaluation = evaluate(*predictions("rare", 600, generator), HIGH_NOISE_SD, generator)
    assert set(evaluation.metrics) == {"log_loss"}
    assert set(evaluation.withheld_metrics) == {"auc", "predicted_over_observed"}


@pytest.mark.lengthy
@pytest.mark.parametrize("classes", [0, 2, 4])
def test_row_bound_holds_for_any_state_and_prediction(classes, generator):
    """One row's vector has a norm of at most 1 in both rounds. Zero classes stand for a numeric outcome."""
    sums = RiskSums(classes, is_noised=True) if classes else ErrorSums()
    norms = []
    for _ in range(300):
        # A learner makes every state finite and limits it to ±1e100 before it uses the state. Do the same here.
        state = {
            name: np.clip(np.nan_to_num(tensor), -1e100, 1e100)
            for name, tensor in hostile_state(sums.initial_state(), generator).items()
        }
        extremes = [np.nan, np.inf, -1e300, -1.0, 0.0, 1e-20, 0.3, 1.0, 7.0]
        if classes:
            predicted = generator.choice(extremes, (1, classes))
            observed = generator.integers(classes, size=1)
        else:
            predicted, observed = generator.choice(extremes, (2, 1))
        norms += [np.linalg.norm(sums.sum_rows(index, state, predicted, observed, np.ones(1))) for index in (0, 1)]
    assert 0.95 < np.max(norms) <= 1 + 1e-12


def test_constant_target_has_no_r2():
    assert measure(np.zeros((3, 1)), np.full(3, 0.1)) == pytest.approx({"mae": 0.1})


@pytest.mark.parametrize(
    ("predictions", "targets", "expected"),
    [
        # The risks 0.2 and 0.9 meet the event rates 0.5 and 0.75.
        ([[0.8, 0.2], [0.1, 0.9]], [0, 0, 1, 1, 0, 1, 1, 1], (0.3 + 0.15) / 2),
        # The classes of probability 0.5 and 0.8 are right in 0.75 and 0.25 of their rows.
        ([[0.5, 0.3, 0.2], [0.1, 0.1, 0.8]], [0, 0, 0, 1, 2, 0, 1, 1], (0.25 + 0.55) / 2),
    ],
    ids=["two classes", "three classes"],
)
def test_calibration_error_is_the_mean_absolute_gap(predictions, targets, expected):
    probabilities = np.repeat(predictions, 4, axis=0)
    assert measure(probabilities, np.array(targets))["calibration_error"] == pytest.approx(expected)
