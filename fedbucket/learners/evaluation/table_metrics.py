"""Exact metrics of a table model, computed directly from rows in memory."""

from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_JACKKNIFE_GROUPS = 20  # the jackknife gives a confidence interval for the difference between two models' metrics
_INVERSE_GOLDEN_RATIO = 0.6180339887498949  # its multiples spread sorted or periodic rows evenly over the groups
_CALIBRATION_BINS = 10
_MIN_LIKELIHOOD = 1e-15  # keeps the log loss finite


def measure(outputs: Floats, targets: NDArray[Any]) -> Metrics:
    """Return the metrics of predictions. A metric that is undefined on these rows is left out.

    Classification has the AUC (the mean over classes against the rest), log loss, expected calibration error in ten
    groups of equal size, and accuracy. Regression has r² and the mean absolute error.

    Args:
        outputs: class probabilities, shape (n, classes), or predicted values, shape (n, 1).
        targets: shape (n,).
    """
    if not len(targets):
        return {}
    if outputs.shape[1] == 1:
        return _measure_regression(outputs[:, 0], targets)
    return _measure_classification(outputs, targets)


def _measure_regression(predictions: Floats, targets: NDArray[Any]) -> Metrics:
    errors = targets - predictions
    variance = float(targets.var())
    metrics = {}
    is_constant = targets.min() == targets.max()  # rounding can give a constant a tiny positive variance
    if variance > 0 and not is_constant:
        metrics["r2"] = 1 - float(np.mean(errors**2)) / variance
    metrics["mae"] = float(np.abs(errors).mean())
    return metrics


def _measure_classification(probabilities: Floats, targets: NDArray[Any]) -> Metrics:
    """Return the metrics of class probabilities of shape (n, classes).

    With two classes, calibration is measured for the positive class. With more, each row's most probable class is used.
    """
    is_correct = probabilities.argmax(axis=1) == targets
    if probabilities.shape[1] == 2:
        scored_classes = [1]
        calibration_error = _calibration_error(probabilities[:, 1], targets == 1)
    else:
        scored_classes = list(range(probabilities.shape[1]))
        calibration_error = _calibration_error(probabilities.max(axis=1), is_correct)

    metrics = {}
    areas = [auc(probabilities[:, index], targets == index) for index in scored_classes]
    defined_areas = [area for area in areas if area is not None]
    if defined_areas:
        metrics["auc"] = float(np.mean(defined_areas))
    likelihoods = probabilities[np.arange(len(targets)), targets]
    metrics["log_loss"] = float(-np.log(np.maximum(likelihoods, _MIN_LIKELIHOOD)).mean())
    metrics["calibration_error"] = calibration_error
    metrics["accuracy"] = float(np.mean(is_correct))
    return metrics


def auc(scores: Floats, positive: NDArray[np.bool_]) -> float | None:
    """Return the area under the ROC curve, in which a tie counts half. Returns None unless both classes occur."""
    negatives = np.sort(scores[~positive])
    positives = scores[positive]
    if not len(negatives) or not len(positives):
        return None
    # For each positive, this counts every lower negative twice, and every tied negative once.
    doubled_wins = np.searchsorted(negatives, positives, "left") + np.searchsorted(negatives, positives, "right")
    return float(doubled_wins.mean() / 2 / len(negatives))


def score_outputs(outputs: Floats, targets: NDArray[Any]) -> Scores:
    """Return the metrics on all rows and, for a jackknife, the metrics without each of 20 groups of rows."""
    rows = len(targets)
    # The fractional part of i × 0.618… picks the group of row i.
    fractions = (np.arange(rows) * _INVERSE_GOLDEN_RATIO) % 1
    groups = (fractions * _JACKKNIFE_GROUPS).astype(int)
    jackknife_metrics = []
    if rows > 1:
        for left_out_group in np.unique(groups):
            is_kept = groups != left_out_group
            jackknife_metrics.append(measure(outputs[is_kept], targets[is_kept]))
    return Scores(rows=rows, metrics=measure(outputs, targets), partial=tuple(jackknife_metrics))


def score_constant(table: Table, trained: Iterable[Columns], rows: Columns) -> ConstantScores:
    """Score a constant prediction on `rows`: the class frequencies or mean target of the training rows `trained`."""
    training_targets = (part.values[table.target] for part in trained)
    if table.classes:
        counts_per_part = [np.bincount(part, minlength=len(table.classes)) for part in training_targets]
        counts = np.sum(counts_per_part, axis=0) + 0.5  # so that an unseen class has a probability above 0
        constant = counts / counts.sum()
    else:
        sums_and_sizes = [(part.sum(), len(part)) for part in training_targets]
        total, size = np.sum(sums_and_sizes, axis=0)
        constant = np.array([total / max(size, 1)])
    outputs = np.tile(constant, (len(rows), 1))
    scores = score_outputs(outputs, rows.values[table.target])
    return ConstantScores(**dict(scores), answer="majority class" if table.classes else "mean")


def _calibration_error(risks: Floats, outcomes: NDArray[np.bool_]) -> float:
    """Return the mean gap between observed and predicted risk over quantile bins, weighted by the bins' rows."""
    inner_quantiles = np.linspace(0, 1, _CALIBRATION_BINS + 1)[1:-1]
    edges = np.quantile(risks, inner_quantiles)
    # A bin's sum of residuals equals its gap times its number of rows.
    residual_sums = np.bincount(np.searchsorted(edges, risks), outcomes - risks)
    return float(np.abs(residual_sums).sum() / len(risks))
