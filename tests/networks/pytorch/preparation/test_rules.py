"""The rules that judge a site's inputs and labels."""

import numpy as np
import pytest

from fedbucket.networks.pytorch.preparation.input_rules import judge_inputs
from fedbucket.networks.pytorch.preparation.label_rules import judge_labels
from fedbucket.networks.pytorch.preparation.predictions import Predictions
from fedbucket.protocol.scales import Status

NORMAL = np.random.default_rng(0).normal(size=200)
IS_RARE = np.arange(200) % 10 == 0
UNTRAINED = {"classes": 0.3, "outcome 0": 0.5}


def judge(*columns, status=Status.FITTED, scale=1.0, names=()):
    ones = np.ones(len(columns))
    return judge_inputs(np.stack(columns, axis=1), 0 * ones, scale * ones, status * ones, names)


@pytest.mark.parametrize(
    ("column", "topic", "words"),
    [(0.08 * NORMAL, "scale", "below 0.1"), (7 * NORMAL, "scale", "beyond ±6"), (np.nan * NORMAL, "missing", "NaN")],
)
def test_an_unsuitable_input_is_named(column, topic, words):
    finding = judge(NORMAL, column, NORMAL, names=["age", "dose", "weight"])[topic]
    assert words in finding
    assert finding.endswith("input 'dose'")


@pytest.mark.parametrize(
    "column",
    [
        0.12 * NORMAL,
        4 * NORMAL,
        0 * NORMAL + 9,
        0.01 * (NORMAL > 0),
        0.01 * NORMAL * IS_RARE,
        np.where(IS_RARE, NORMAL, np.nan),
    ],
    ids=["narrow", "wide", "constant", "indicator", "corner", "mostly missing"],
)
def test_a_natural_input_is_spared(column):
    assert judge(NORMAL, column, NORMAL) == {}


@pytest.mark.parametrize("status", [Status.UNFITTED, Status.UNKNOWN, Status.INDICATOR])
def test_an_input_without_a_scale_is_spared(status):
    assert judge(0.01 * NORMAL, 100 * NORMAL, status=status) == {}


def test_a_mostly_black_channel_in_other_units_is_found():
    assert "scale" in judge(NORMAL * IS_RARE, scale=80)


def test_one_badly_scaled_pixel_is_spared_but_one_large_column_is_not():
    assert judge(*[NORMAL] * 64, scale=np.r_[0.01, np.ones(63)]) == {}
    assert "scale" in judge(100 * NORMAL, *[NORMAL] * 63)


def predict(truth, labels, classes, strength=4.0):
    noise = np.random.default_rng(0).normal(size=(len(truth), classes))
    return Predictions.of(strength * (np.eye(classes)[truth] + noise / 4), labels.astype(float), len(truth))


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [([0, 2, 3], []), ([0, 1, 2], ["1 → 2", "2 → 3"]), ([1, 3, 4], ["1 → 0", "3 → 2", "4 → 3"])],
    ids=["lacks a class", "shifted", "counts from 1"],
)
def test_the_renumbering_is_found(numbers, expected):
    predictions = predict(np.tile([0, 2, 3], 30), np.tile(numbers, 30), classes=4)
    assert list(judge_labels(predictions, UNTRAINED).suspects.values()) == expected


def test_a_shift_of_only_the_last_class_is_found():
    predictions = predict(np.tile([0, 2], 30), np.tile([0, 1], 30), classes=3)
    assert judge_labels(predictions, UNTRAINED).suspects == {1: "1 → 2"}


def test_a_gain_below_twenty_points_is_spared():
    sizes = [410, 45, 45]
    assert not judge_labels(predict(np.repeat([0, 1, 2], sizes), np.repeat([0, 2, 1], sizes), 3), UNTRAINED).suspects


def test_a_site_whose_main_class_is_confused_is_spared():
    labels = np.repeat([0, 2], [150, 50])
    predictions = predict(labels, labels, classes=3)
    predictions.scores[labels == 0, 1] += 7
    assert not judge_labels(predictions, UNTRAINED).suspects


def test_a_far_higher_event_rate_is_no_renumbering():
    labels = np.repeat([0, 1], [20, 180])
    predictions = predict(labels, labels, classes=2)
    assert not judge_labels(predictions._replace(scores=predictions.scores - 10), UNTRAINED).suspects


@pytest.mark.parametrize("classes", [2, 4])
def test_only_a_model_that_has_learned_is_believed(classes):
    truth = np.arange(200) % classes
    faint = predict(truth, (truth + 1) % classes, classes, strength=0.2)
    unchanged = judge_labels(faint, None).scores
    assert judge_labels(faint, UNTRAINED).suspects
    assert not judge_labels(faint, unchanged).suspects
    assert judge_labels(faint._replace(scores=20 * faint.scores), unchanged).suspects  # a pretrained model


def test_a_model_that_still_learns_the_event_rate_is_not_believed():
    predictions = Predictions((-2.0 - IS_RARE)[:, None], 1.0 * IS_RARE[:, None], examples=200)
    assert not judge_labels(predictions, UNTRAINED, is_early=True).suspects
    assert judge_labels(predictions, UNTRAINED).suspects


@pytest.mark.parametrize("classes", [2, 5])
@pytest.mark.parametrize("copies", [1, 10])
def test_chance_rarely_alarms_a_small_site(classes, copies):
    random = np.random.default_rng(0)
    alarms = 0
    for _ in range(200):
        scores = random.normal(size=(15, classes)).repeat(copies, axis=0)
        labels = random.integers(classes, size=15).repeat(copies)
        alarms += bool(judge_labels(Predictions.of(scores, labels, examples=15), None).suspects)
    assert alarms <= 2
