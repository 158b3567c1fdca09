"""Find labels that contradict a model's predictions: classes with other numbers, and reversed outcomes."""

import math
from collections import Counter
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.input_statistics import Values
from fedbucket.learners.evaluation.table_metrics import auc
from fedbucket.networks.pytorch.preparation.predictions import Predictions
from fedbucket.wording import join_first_few

Classes = NDArray[np.int64]

_STANDARD_ERRORS = 3
_MIN_GAIN = 0.2  # in accuracy
_MIN_MOVED_ROWS = 2
_MIN_MOVED_SHARE = 0.4  # of a label's rows
_MIN_PROGRESS = {"classes": 0.15, "outcome": 0.03}  # in accuracy, and in AUC
_MIN_EXPLAINED = 0.3  # of a constant's log loss; an untrained network stays below this


class Verdict(NamedTuple):
    """What one model shows about some labels.

    Attributes:
        scores: how well the model fits the labels after renumbering or reversing them.
        suspects: a description of each class or outcome that looks wrong, by its number.
        summary: the start of a sentence that these descriptions complete.
    """

    scores: dict[str, float]
    suspects: dict[int, str]
    summary: str = ""

    def describe(self) -> str:
        """Return the finding as a clause."""
        return f"{self.summary}: {join_first_few(list(self.suspects.values()))}"


def judge_labels(predictions: Predictions, first_scores: dict[str, float] | None, *, is_early: bool = False) -> Verdict:
    """Apply the rule that suits the labels.

    An untrained network often contradicts correct labels. So the model must have moved towards the contradiction
    since the study's start, or predict the changed labels well, as a pretrained one can.

    Args:
        first_scores: the verdict's scores at the study's start; None for a model that is known to be trained.
        is_early: whether the model may still be learning the event rate, which can reverse its ranking for a while.
    """
    if predictions.has_classes:
        return _judge_classes(predictions, first_scores)
    return _judge_outcomes(predictions, first_scores, is_early)


def _judge_outcomes(predictions: Predictions, first_scores: dict[str, float] | None, is_early: bool) -> Verdict:
    rows, outcomes = predictions.labels.shape
    threshold = math.sqrt(_STANDARD_ERRORS**2 + 2 * math.log(outcomes))  # keeps the chance of any false alarm
    verdict = Verdict(
        {}, {}, "the global model ranked this site's outcome worse than chance, as if the labels were reversed"
    )
    for number, (scores, labels) in enumerate(zip(predictions.scores.T, predictions.labels.T, strict=True)):
        is_known = np.isfinite(scores) & ((labels == 0) | (labels == 1))
        logits = scores[is_known]
        is_event = labels[is_known] == 1
        area = auc(logits, is_event)
        if area is None:
            continue
        name = f"outcome {number}"
        verdict.scores[name] = 1 - area
        pairs = int(is_event.sum()) * int((~is_event).sum())
        variance = (len(logits) + 1) / (12 * pairs)  # of the Mann–Whitney statistic, without an association
        standard_error = math.sqrt(variance * rows / predictions.examples)
        if 0.5 - area < threshold * standard_error:
            continue
        if is_early and _favours_own_labels(logits, is_event):
            continue
        reversed_logits = np.stack([logits, np.zeros_like(logits)], axis=1)
        has_moved = first_scores is None or 1 - area > first_scores.get(name, 1) + _MIN_PROGRESS["outcome"]
        if has_moved or _predicts_well(reversed_logits, is_event.astype(np.int64)):
            verdict.suspects[number] = f"AUC {area:.2f}" + (f" for {name}" if outcomes > 1 else "")
    return verdict


def _favours_own_labels(scores: Values, is_event: NDArray[np.bool_]) -> bool:
    """Return whether the log loss of logits, or the squared error of risks, would rise with reversed labels."""
    are_risks = scores.min() >= 0 and scores.max() <= 1
    margins = scores - 0.5 if are_risks else scores
    return bool(np.where(is_event, margins, -margins).mean() > 0)


def _judge_classes(predictions: Predictions, first_scores: dict[str, float] | None) -> Verdict:
    rows, classes = predictions.scores.shape
    # A site that counts from 1 has one label beyond the classes.
    is_known = np.isfinite(predictions.scores).all(axis=1) & np.isin(predictions.labels, range(classes + 1))
    if not is_known.any():
        return Verdict({}, {})
    logits = predictions.scores[is_known]
    labels = predictions.labels[is_known].astype(np.int64)
    predicted = logits.argmax(axis=1)
    matched = _match_classes(labels, predicted, classes)
    fit = float(np.mean(matched[labels] == predicted))
    verdict = Verdict({"classes": fit}, {})

    was_correct = labels == predicted
    if fit - was_correct.mean() <= _MIN_GAIN:
        return verdict
    has_moved = first_scores is None or fit > first_scores.get("classes", 1) + _MIN_PROGRESS["classes"]
    if not has_moved and not _predicts_well(logits, matched[labels].clip(max=classes - 1)):
        return verdict
    renumbering = _drop_confusions(matched, labels, predicted)
    is_correct = renumbering[labels] == predicted
    gained = int(is_correct.sum() - was_correct.sum())
    standard_error = math.sqrt((is_correct != was_correct).sum() * rows / predictions.examples)  # McNemar's
    if gained <= max(_MIN_GAIN * len(labels), _STANDARD_ERRORS * standard_error):
        return verdict
    moved = np.unique(labels[is_correct & ~was_correct]).tolist()
    summary = (
        f"renumbering this site's labels would have raised the global model's accuracy from "
        f"{100 * was_correct.mean():.0f} % to {100 * is_correct.mean():.0f} %"
    )
    return Verdict(verdict.scores, {label: f"{label} → {renumbering[label]}" for label in moved}, summary)


def _match_classes(labels: Classes, predicted: Classes, classes: int) -> Classes:
    """Return each label's new number. The most frequent pairs of a label and a prediction are matched first.

    For a trained model, that is about the best renumbering. Importing SciPy's solver costs more than all comparisons.
    """
    pairs = Counter(zip(labels.tolist(), predicted.tolist(), strict=True))
    taken = set()
    numbers = np.full(classes + 1, classes)  # which is never predicted
    for (label, number), _ in pairs.most_common():
        if numbers[label] == classes and number not in taken:
            taken.add(number)
            numbers[label] = number
    return numbers


def _drop_confusions(matched: Classes, labels: Classes, predicted: Classes) -> Classes:
    """Keep the clear moves of labels, if they look like a shift or a swap, and otherwise none.

    A model that merely takes shirts for T-shirts would otherwise alarm a site that has mostly shirts.
    """
    present = np.unique(labels).tolist()
    moves = {}
    for label in present:
        is_matched = predicted[labels == label] == matched[label]
        if matched[label] != label and is_matched.sum() >= _MIN_MOVED_ROWS and is_matched.mean() >= _MIN_MOVED_SHARE:
            moves[label] = matched[label]
    has_own_numbers = present == list(range(len(present)))  # as from an encoder that was fitted at the site
    has_chain = any(number in moves for number in moves.values())
    highest = present[-1]
    skips_a_class = has_own_numbers and moves.get(highest, 0) > highest > 0
    renumbering = np.arange(len(matched))
    if has_chain or skips_a_class:
        renumbering[list(moves)] = list(moves.values())
    return renumbering


def _predicts_well(logits: Values, labels: Classes) -> bool:
    shares = np.bincount(labels) / len(labels)
    constant_loss = -np.log(shares[labels]).mean()
    log_risks = logits - np.logaddexp.reduce(logits, axis=1, keepdims=True)
    loss = -log_risks[np.arange(len(labels)), labels].mean()
    return bool(loss < (1 - _MIN_EXPLAINED) * constant_loss)
