"""Solve (curvature + diag(penalties))·step = gradient, and find the diagonal of that matrix's inverse."""

import numpy as np

from fedbucket.tables.rows.encoding import Floats

_DIRECT_SIZE = 48  # a matrix up to this size is not divided further


class RidgeSystem:
    """One curvature matrix, to be solved under several penalties.

    A feature that no row has, such as the indicator of a missing value in a complete column, is solved by itself.
    """

    def __init__(self, curvature: Floats) -> None:
        self._used = np.flatnonzero(curvature.any(axis=1))
        self._curvature = curvature.take(self._used, axis=0).take(self._used, axis=1)

    def solve(self, penalties: Floats, gradient: Floats) -> tuple[Floats, Floats]:
        """Return the step, and the diagonal of the inverse. The penalties must be positive."""
        step = gradient / penalties
        diagonal = 1 / penalties
        matrix = self._curvature.copy()
        np.fill_diagonal(matrix, matrix.diagonal() + penalties[self._used])
        try:
            factor = _invert_cholesky(matrix)
            step[self._used] = factor.T @ (factor @ gradient[self._used])
            diagonal[self._used] = np.einsum("ij,ij->j", factor, factor)
        except np.linalg.LinAlgError:  # rounding or a dishonest client has left the matrix indefinite
            inverse = _invert(matrix, penalties[self._used])
            step[self._used] = inverse @ gradient[self._used]
            diagonal[self._used] = inverse.diagonal()
        return step, diagonal


def _invert_cholesky(matrix: Floats) -> Floats:
    """Return the inverse of a matrix's Cholesky factor, by halves. NumPy has no routine for a triangular matrix."""
    if len(matrix) <= _DIRECT_SIZE:
        return np.asarray(np.linalg.inv(np.linalg.cholesky(matrix)), np.float64)
    half = len(matrix) // 2
    first = _invert_cholesky(matrix[:half, :half])
    coupling = matrix[half:, :half] @ first.T
    second = _invert_cholesky(matrix[half:, half:] - coupling @ coupling.T)
    inverse = np.zeros_like(matrix)
    inverse[:half, :half] = first
    inverse[half:, half:] = second
    inverse[half:, :half] = second @ -(coupling @ first)
    return inverse


def _invert(matrix: Floats, penalties: Floats) -> Floats:
    """Invert a penalised curvature. If it is singular, only its diagonal is inverted, so that the round still ends."""
    try:
        return np.asarray(np.linalg.inv(matrix), np.float64)
    except np.linalg.LinAlgError:
        return np.diag(1 / (np.abs(matrix.diagonal() - penalties) + penalties))
