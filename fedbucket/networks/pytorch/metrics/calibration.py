"""Compare a classifier's predicted counts with the observed ones, on held-out examples and without noise."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from fedbucket.networks.pytorch.data.classes import IGNORED, align_classes
from fedbucket.protocol.notices import Notice
from fedbucket.wording import join_first_few

_CALIBRATED_ODDS_RATIO = 1.25  # odds treat both outcomes alike; for a rare event, this is a ratio of counts
_RECALIBRATE = "Recalibrate it with fedbucket.personalize(), by a loss without class weights,"
_CLEAR_DIFFERENCE = 3  # standard deviations of a count


@dataclass(frozen=True)
class ClassCounts:
    """A batch's counts, for a classifier of three or more classes.

    Attributes:
        predicted, observed: each class's sum of probabilities, and its number of rows.
        confidence: the sum of each row's highest probability, which predicts the number of `correct` rows.
    """

    predicted: Tensor
    observed: Tensor
    confidence: float
    correct: int


def count_classes(output: Any, labels: Tensor, mean_loss: float) -> ClassCounts | None:
    """Return a classifier's counts; None unless each row has one label, and the loss treats the scores as logits."""
    aligned = align_classes(output, labels)
    if aligned is None:
        return None
    scores, _ = aligned
    if scores.ndim != 2 or scores.shape[1] < 3:
        return None
    is_labelled = labels != IGNORED
    logits = scores[is_labelled].double()
    classes = labels[is_labelled].long()
    cross_entropy = functional.cross_entropy(logits, classes).item()
    if not math.isclose(mean_loss, cross_entropy, rel_tol=1e-3, abs_tol=1e-5):
        return None
    probabilities = logits.softmax(dim=1)
    highest, chosen = probabilities.max(dim=1)
    return ClassCounts(
        predicted=probabilities.sum(dim=0),
        observed=torch.bincount(classes, minlength=scores.shape[1]),
        confidence=float(highest.sum()),
        correct=int((chosen == classes).sum()),
    )


def is_clearly_off(predicted: float, observed: float, rows: int, comparisons: int = 1) -> bool:
    """Return whether two counts differ notably, and by more than chance explains in so many comparisons."""
    fewer, more = sorted((predicted, observed))
    if more * (rows - fewer) <= _CALIBRATED_ODDS_RATIO * fewer * (rows - more):
        return False
    variance = max(events * (1 - events / rows) for events in (fewer, more))  # binomial
    limit = math.sqrt(_CLEAR_DIFFERENCE**2 + 2 * math.log(comparisons))  # a normal tail falls as exp(−z²/2)
    return more - fewer > limit * math.sqrt(max(variance, 1))


def warn_of_risks(findings: list[str]) -> list[Notice]:
    """Return a warning if there are findings, such as "30 events where 10 occurred"."""
    if not findings:
        return []
    remedy = f"{_RECALIBRATE} before you use its outputs as risks."
    return [Notice("miscalibrated", f"The model predicts {join_first_few(findings)}.", remedy=remedy)]


def warn_of_class_counts(batches: Sequence[ClassCounts]) -> list[Notice]:
    """Return a warning if the model misjudges the size of a class, or its own accuracy."""
    if len({len(batch.observed) for batch in batches}) != 1:  # as in multiple choice, where the classes vary
        return []
    predicted = torch.stack([batch.predicted for batch in batches]).sum(dim=0).tolist()
    observed = torch.stack([batch.observed for batch in batches]).sum(dim=0).tolist()
    rows = sum(observed)
    classes = len(observed)

    findings = []
    misjudged = [label for label in range(classes) if is_clearly_off(predicted[label], observed[label], rows, classes)]
    if misjudged:
        ratios = {label: (predicted[label] + 1) / (observed[label] + 1) for label in misjudged}  # a count can be 0
        worst = max(ratios, key=lambda label: abs(math.log(ratios[label])))
        findings.append(f"It expects {predicted[worst]:,.0f} rows of class {worst} where {observed[worst]:,} occurred.")
    confidence = sum(batch.confidence for batch in batches)
    correct = sum(batch.correct for batch in batches)
    if is_clearly_off(confidence, correct, rows):
        findings.append(f"It expects to be right on {confidence:,.0f} of {rows:,} rows, but is right on {correct:,}.")
    if not findings:
        return []
    remedy = f"{_RECALIBRATE} before you use its outputs as probabilities."
    return [Notice("miscalibrated", "The model is miscalibrated.", " ".join(findings), remedy)]
