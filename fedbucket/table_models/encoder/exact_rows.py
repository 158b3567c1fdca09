"""Row-wise arithmetic in which no bit of a row's result depends on the other rows.

The classifier on embeddings uses it, because differential privacy assumes that adding a row leaves the contributions of
the other rows unchanged. A library's matrix product rounds a row differently depending on its position, and a parent
could choose weights that amplify the difference.

Operands are therefore rounded to a fixed-point *grid*: the multiples of a power of two. Every product and partial sum
is then exact in float64, in any order, for rows of up to 4,096 elements. In `multiply`, for example, a partial sum is a
multiple of 2⁻²⁰ × 2⁻¹⁶, and its magnitude is at most ‖row‖ × ‖column of weights‖ ≤ 1 × √4,096 × 2¹⁰ = 2¹⁶. That is at
most 2⁵² steps, and float64 holds every integer up to 2⁵³.
"""

import numpy as np

from fedbucket.tables.rows.encoding import Floats

_ROW_STEP = 2.0**-20
_WEIGHT_STEP = 2.0**-16
_LARGEST_WEIGHT = 2.0**10


def to_grid(values: Floats) -> Floats:
    """Return values clipped to [−1, 1] and rounded towards zero to a multiple of 2⁻²⁰."""
    return np.trunc(np.clip(values, -1, 1) / _ROW_STEP) * _ROW_STEP


def limit_norms(rows: Floats, shortest: float) -> Floats:
    """Round rows to the grid, and divide each row by max(its L2 norm, `shortest`). The norms are then at most 1."""
    rows = to_grid(rows)
    lengths = np.sqrt(np.einsum("ij,ij->i", rows, rows))
    return to_grid(rows / np.maximum(lengths, shortest)[:, None])


def normalize(rows: Floats) -> Floats:
    """Return finite rows scaled to length 1, on the grid. A row of zeros stays zero."""
    largest = np.maximum(np.abs(rows).max(axis=1, keepdims=True), 1e-300)  # the floor prevents a division by 0
    # Dividing by the largest magnitude brings a row into [−1, 1], so that `to_grid` clips nothing. It also gives the
    # row a norm of at least 1, so that `limit_norms` divides it by that norm.
    return limit_norms(rows / largest, shortest=1.0)


def multiply(rows: Floats, weights: Floats) -> Floats:
    """Return the exact matrix product of `rows` and `weights`.

    The rows must be on the grid, with norms of at most 1. The weights are first clipped to ±1,024 and rounded.
    """
    clipped = np.clip(weights, -_LARGEST_WEIGHT, _LARGEST_WEIGHT)
    grid_weights = np.trunc(clipped / _WEIGHT_STEP) * _WEIGHT_STEP
    products: Floats = rows @ grid_weights
    return products
