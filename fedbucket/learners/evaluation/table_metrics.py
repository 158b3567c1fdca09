"""Exact metrics of a table model on rows that are at hand."""

from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_GROUPS = 20  # each left out once, for the confidence interval of a gain
_CALIBRATION_BINS = 10


def measure(outputs: Floats, targets: NDArray[Any]) -> Metrics:
    """Return the metrics of predictions. Those that are undefined on these rows are left out.

    Classification has the AUC (the mean over classes against the rest), log loss, expected calibration error in ten
    groups of equal size, and accuracy. Regression has r² and the mean absolute error.

    Args:
        outputs: class probabilities, shape (n, classes), or predicted values, shape (n, 1).
        targets: shape (n,).
    """
    if not len(targets):
        return {}
    if outputs.shape[1] == 1:
        errors = targets - outputs[:, 0]
        variance = float(targets.var())
        if variance > 0:
            r2 = {"r2": 1 - float(np.mean(errors**2)) / variance}
        else:
            r2 = {}
        return r2 | {"mae": float(np.abs(errors).mean())}
    is_binary = outputs.shape[1] == 2
    predicted = outputs.argmax(axis=1)
    classes = [1] if is_binary else range(outputs.shape[1])
    areas = [area for each in classes if (area := auc(outputs[:, each], targets == each)) is not None]
    stated, happened = (outputs[:, 1], targets == 1) if is_binary else (outputs.max(axis=1), predicted == targets)
    return ({"auc": float(np.mean(areas))} if areas else {}) | {
        "log_loss": float(-np.log(np.maximum(outputs[np.arange(len(targets)), targets], 1e-15)).mean()),
        "calibration_error": _calibration_error(stated, happened),
        "accuracy": float(np.mean(predicted == targets)),
    }


def auc(scores: Floats, positive: NDArray[np.bool_]) -> float | None:
    """Return the area under the ROC curve; None without rows of both kinds. A tie counts half."""
    negatives = np.sort(scores[~positive])
    positives = scores[positive]
    if not len(negatives) or not len(positives):
        return None
    below = np.searchsorted(negatives, positives, "left") + np.searchsorted(negatives, positives, "right")
    return float(below.mean() / 2 / len(negatives))


def score_outputs(outputs: Floats, targets: NDArray[Any]) -> Scores:
    """Return the metrics on all rows, and those that a jackknife needs."""
    rows = len(targets)
    groups = (np.arange(rows) * 0.6180339887498949 % 1 * _GROUPS).astype(int)  # spreads sorted or periodic rows evenly
    left_out = np.unique(groups) if rows > 1 else ()
    partial = tuple(measure(outputs[groups != group], targets[groups != group]) for group in left_out)
    return Scores(rows=rows, metrics=measure(outputs, targets), partial=partial)


def score_constant(table: Table, trained: Iterable[Columns], rows: Columns) -> ConstantScores:
    """Return the scores on `rows` of predicting the class frequencies or the mean of `trained` for every row."""
    known = (part.values[table.target] for part in trained)
    if table.classes:
        counts = np.sum([np.bincount(part, minlength=len(table.classes)) for part in known], axis=0) + 0.5
        constant = counts / counts.sum()
    else:
        total, size = np.sum([(part.sum(), len(part)) for part in known], axis=0)
        constant = np.array([total / max(size, 1)])
    found = score_outputs(np.tile(constant, (len(rows), 1)), rows.values[table.target])
    return ConstantScores(**dict(found), answer="majority class" if table.classes else "mean")


def _calibration_error(stated: Floats, happened: NDArray[np.bool_]) -> float:
    edges = np.quantile(stated, np.linspace(0, 1, _CALIBRATION_BINS + 1)[1:-1])
    return float(np.abs(np.bincount(np.searchsorted(edges, stated), happened - stated)).sum() / len(stated))
