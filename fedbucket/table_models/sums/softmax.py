"""Compute class probabilities so that a row's floating-point rounding does not depend on the other rows.

Differential privacy requires this: adding or removing one row must not change any other row's contribution to a sum.
"""

import numpy as np

from fedbucket.tables.rows.encoding import Floats

_MIN_EXPONENT = -36.0  # e^−36 is about the rounding error of a float64 near 1
_TAYLOR_DEGREE = 7
_SQUARINGS = 9  # k in the formula of `exp_nonpositive`


def class_probabilities(scores: Floats) -> Floats:
    """Return the softmax of scores, shape (n, classes). A single score is the log-odds of the second of two classes."""
    if scores.shape[1] == 1:
        return _two_class_probabilities(scores[:, 0])
    exponentials = exp_nonpositive(scores - scores.max(axis=1, keepdims=True))
    # Add the columns one by one, because the order in which `sum(axis=1)` adds them depends on the array's layout.
    _, class_count = exponentials.shape
    columns = (exponentials[:, [index]] for index in range(class_count))  # each has the shape (n, 1)
    total = sum(columns)
    return exponentials / total


def _two_class_probabilities(log_odds: Floats) -> Floats:
    """Return the softmax of 0 and each score. It avoids reductions along an axis of length 2, which are slow."""
    scores = np.stack([np.zeros(len(log_odds)), log_odds])
    exponentials = exp_nonpositive(scores - scores.max(axis=0))
    total = exponentials[0] + exponentials[1]
    return np.column_stack([exponentials[0] / total, exponentials[1] / total])


def exp_nonpositive(values: Floats) -> Floats:
    """Return e^x for x ≤ 0 to about ten digits, and e^−36 for anything below −36.

    A library's exp may round an element differently depending on its position in the array. Removing one row shifts
    the later rows, and could then move one of their probabilities across the edge of a histogram bin. This function
    uses only basic arithmetic, which rounds the same at every position.
    """
    # e^x = (e^(x / 2^k))^(2^k), with a Taylor polynomial in Horner's form for the inner power.
    reduced = np.maximum(values, _MIN_EXPONENT) / 2**_SQUARINGS
    power: Floats = np.ones_like(reduced)
    for degree in range(_TAYLOR_DEGREE, 0, -1):
        power = 1 + power * reduced / degree
    for _ in range(_SQUARINGS):
        power = power * power
    return power
