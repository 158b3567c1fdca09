"""The estimates and warnings that follow from the totals of scoring rounds."""

import numpy as np
import pytest
from scipy.special import expit
from sklearn.metrics import roc_auc_score

from fedbucket.networks.tasks.score_estimates import MANY_FAILED, OUT_OF_RANGE, estimate_score
from fedbucket.networks.tasks.score_results import read_private_score, state_score
from fedbucket.networks.tasks.score_vectors import (
    encode_accuracy,
    encode_failure,
    encode_risks,
    encode_scores,
    place_score_edges,
)
from fedbucket.protocol.scoring import ScoredRound, ScoreRecord
from fedbucket.studies.create.external import ExternalRequest, draft_settings

SITES = {"north": 1000, "south": 1000, "west": 1000}
SETTINGS = draft_settings("study", ExternalRequest(b"", SITES, epsilon=4, unit="example", private_score=True))
NOISE_SD = 13.2  # with these settings and secure aggregation


def play(sum_vectors, generator, rounds=4, sites=3):
    record = ScoreRecord()
    for _ in range(rounds):
        sums = generator.normal(sum_vectors(record.edges), NOISE_SD)
        scored = ScoredRound(sums=tuple(sums.tolist()), noise_sd=NOISE_SD, sites=sites)
        record = ScoreRecord(rounds=(*record.rounds, scored), edges=record.edges or tuple(place_score_edges(scored)))
    return record


def read(sum_vectors, final_round=100, **options):
    record = play(sum_vectors, np.random.default_rng(0), **options)
    evaluation, notices = read_private_score(SETTINGS, {"round": str(final_round), "score": record.model_dump_json()})
    return evaluation.metrics, [notice.code for notice in notices]


def classify(correct, wrong, labels=range(10)):
    return correct * encode_accuracy(1, np.array(labels)) + wrong * encode_accuracy(0, np.array(labels))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("probability", "max_width"), [(1.0, 0.08), (0.1, 0.12)])
def test_an_accuracy_has_a_narrow_interval_that_covers_the_truth(probability, max_width):
    generator = np.random.default_rng(0)

    def draw():
        counts = generator.multinomial(1500, [0.7, 0.3])
        record = play(lambda _: classify(*generator.binomial(counts, probability)) / probability, generator)
        return estimate_score(record, (), probability).evaluation.metrics.get("accuracy")

    given = [accuracy.ends for accuracy in (draw() for _ in range(300)) if accuracy]
    assert len(given) >= 299  # in one run, noise of 4.4 standard deviations looks like failed examples
    lows, highs = np.array(given).T
    assert 0.92 < np.mean((lows <= 0.7) & (highs >= 0.7)) < 0.985
    assert (highs - lows).max() < max_width


@pytest.mark.parametrize("rounds", [1, 2, 4])
@pytest.mark.parametrize(("shift", "codes"), [(0, []), (1.5, ["miscalibrated"]), (-2, ["miscalibrated"])])
def test_risks_give_the_auc_and_the_calibration(shift, codes, rounds):
    generator = np.random.default_rng(1)
    logits = generator.normal(-1, 1.5, 5000)
    events = (generator.random(5000) < expit(logits)).astype(float)
    risks = expit(logits + shift)
    metrics, found = read(lambda edges: 5000 * encode_risks(risks, events, edges), rounds=rounds)
    truth = {"auc": roc_auc_score(events, risks), "predicted_over_observed": risks.sum() / events.sum()}
    assert metrics.keys() == truth.keys()
    for name, value in truth.items():
        assert metrics[name].value == pytest.approx(value, abs=2.5 * metrics[name].error)
    assert found == codes


@pytest.mark.parametrize(
    ("sum_vectors", "codes"),
    [
        (lambda _: classify(900, 100), []),
        (lambda _: classify(100, 900), ["no-better-than-constant"]),
        (lambda _: classify(900, 0, [0]) + classify(0, 100, [1, 2]), ["no-better-than-constant"]),
        (
            lambda edges: 2000 * encode_risks(np.full(2, 0.5), np.arange(2.0), edges),
            ["no-better-than-constant", "withheld"],
        ),
        (lambda _: classify(700, 0) + 300 * encode_failure(0), ["no-evaluation"]),
        (lambda _: classify(20, 5), ["no-evaluation"]),
        (lambda _: classify(0, 0), ["no-evaluation"]),
    ],
    ids=["good", "guessing", "majority", "constant-risk", "failures", "few", "only-noise"],
)
def test_warnings(sum_vectors, codes):
    assert read(sum_vectors)[1] == codes


def test_few_events_give_no_ratio():
    events = (np.arange(1000) < 60).astype(float)
    metrics, _ = read(lambda edges: 1000 * encode_risks(np.full(1000, 0.001), events, edges))
    assert "predicted_over_observed" not in metrics


def test_an_absent_site_is_reported():
    assert read(lambda _: classify(900, 100), sites=2)[1] == ["missing-sites"]


def test_examples_are_not_counted_without_a_site():
    record = play(lambda _: classify(900, 100), np.random.default_rng(0), sites=2)
    evaluation, _ = read_private_score(SETTINGS, {"round": "100", "score": record.model_dump_json()})
    assert evaluation.rows is None
    assert "on held-out examples, from rounds that lacked some sites" in str(state_score(SETTINGS, evaluation))


def test_a_study_that_stops_among_its_scoring_rounds_has_no_score():
    assert read(lambda _: classify(900, 100), final_round=98, rounds=2) == ({}, ["no-evaluation"])


@pytest.mark.parametrize(("scores", "reported"), [([1.00001, 1.56], ["dice"]), ([-2, 1.56], [])])
def test_a_score_that_is_often_clamped_is_withheld(scores, reported):
    vector = encode_scores(np.array(scores))
    assert np.linalg.norm(vector) == pytest.approx(1)
    sums = 300 * vector + 600 * encode_scores(np.full(2, 0.5))
    record = ScoreRecord(rounds=(ScoredRound(sums=tuple(sums.tolist()), noise_sd=NOISE_SD, sites=3),) * 4)
    evaluation = estimate_score(record, ["dice", "mae"], 1.0).evaluation
    assert list(evaluation.metrics) == reported
    assert (evaluation.withheld or evaluation.withheld_metrics["mae"]) == OUT_OF_RANGE


def test_failures_that_would_lower_the_score_withhold_it():
    record = play(lambda _: classify(700, 0) + 300 * encode_failure(0), np.random.default_rng(0))
    evaluation = estimate_score(record, (), 1.0).evaluation
    assert evaluation.withheld == MANY_FAILED
    assert evaluation.metrics == {}


def test_failures_within_the_scores_error_leave_it():
    record = play(lambda _: classify(7000, 3000) + 20 * encode_failure(0), np.random.default_rng(0))
    assert estimate_score(record, (), 1.0).evaluation.metrics["accuracy"].value == pytest.approx(0.7, abs=0.01)
