"""The folds and the loss with which baselines and personalised models are chosen."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import TooFewRows
from fedbucket.tables.rows.encoding import Floats

Indices = NDArray[np.int64]
_MIN_GROUPS = 10
_INVERSE_GOLDEN_RATIO = 0.6180339887498949  # its multiples spread sorted or periodic rows evenly over the folds


def split_folds(groups: Indices, count: int) -> list[tuple[Indices, Indices]]:
    """Return the rows to fit and to validate on, for each of `count` folds of a cross-validation.

    Args:
        groups: each row's group number, such as its person, shape (n,). A group's rows stay in one fold.

    Raises:
        TooFewRows: there are fewer than ten groups.
    """
    distinct, group_of_row = np.unique(groups, return_inverse=True)
    if len(distinct) < _MIN_GROUPS:
        raise TooFewRows(
            f"personalisation needs at least {_MIN_GROUPS} training rows (or persons), got {len(distinct)}: "
            "use the global model"
        )
    # Groups 0, 1, 2, 3, … land at 0, 0.62, 0.24, 0.85, … in [0, 1), and each fold takes an equal part of that interval.
    positions = group_of_row * _INVERSE_GOLDEN_RATIO % 1
    fold_of_row = (positions * count).astype(np.int64)
    folds = []
    for fold in range(count):
        fitting_rows = np.flatnonzero(fold_of_row != fold)
        validation_rows = np.flatnonzero(fold_of_row == fold)
        folds.append((fitting_rows, validation_rows))
    return folds


def measure_loss(scores: Floats, targets: NDArray[Any]) -> tuple[float, Floats]:
    """Return the summed loss, and its derivative with respect to the scores, shape (n, outputs).

    The loss is the log loss if the targets are class indices, and half the squared error if they are floats.
    """
    if targets.dtype.kind == "f":
        errors = scores - targets[:, None]
        return float((errors**2).sum() / 2), errors

    outputs = scores.shape[1]
    logits = scores
    if outputs == 1:  # the first of two classes has the logit 0
        logits = np.column_stack([np.zeros(len(scores)), scores])
    log_probabilities = logits - np.logaddexp.reduce(logits, axis=1, keepdims=True)
    true_class = (np.arange(len(targets)), targets)
    loss = -float(log_probabilities[true_class].sum())
    residuals = np.exp(log_probabilities)
    residuals[true_class] -= 1
    if outputs == 1:
        residuals = residuals[:, 1:]  # drop the first class's column, which was added above
    return loss, residuals
