"""Clip the L2 norm of a client's whole update, which bounds that client's influence."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.disposable import take_tensors
from fedbucket.protocol.privacy.checks import require_positive

# Rounding in the norm, the quotient and the product adds up to less than 2⁻⁴⁵ of the norm (NumPy sums pairwise). Aiming
# slightly lower makes "at most the clip norm" hold for the actual float64 values.
_SAFETY_FACTOR = 1 - 2.0**-40


class Clipped(NamedTuple):
    """An update whose L2 norm over all tensors is at most the clip norm.

    Attributes:
        tensors: float64 arrays, with the names and shapes of the input.
        norm: the L2 norm before clipping, which is private; 0 if the update was not finite.
        finite: whether every value was finite. This is private, and only for the client's own log.
    """

    tensors: dict[str, NDArray[np.float64]]
    norm: float
    finite: bool


def clip_l2(difference: Mapping[str, NDArray[Any]], clip_norm: float) -> Clipped:
    """Return u·min(1, C/‖u‖₂), where u is all of `difference` in float64 and C is `clip_norm`.

    A zero update stays zero. An update with a non-finite value becomes 0 in every tensor: an exception would leak
    information about the data to the parent, and NaN would pass every later bound. A `Disposable` is used up.

    Raises:
        ValueError: `clip_norm` is not a finite number above 0.
    """
    target = require_positive("clip_norm", clip_norm) * _SAFETY_FACTOR
    arrays = dict(take_tensors(difference))
    peak = _largest_magnitude(arrays)
    if not math.isfinite(peak):
        for array in arrays.values():
            array.fill(0.0)
        return Clipped(arrays, norm=0.0, finite=False)

    relative_squares = [_sum_relative_squares(array, peak) for array in arrays.values()]
    relative_norm = math.sqrt(math.fsum(relative_squares))
    norm = peak * relative_norm
    if norm > target:
        for array in arrays.values():
            # Scale by target / norm in two steps, because `norm` itself may have overflowed.
            array /= peak
            array *= target / relative_norm
    return Clipped(arrays, norm, finite=True)


def _sum_relative_squares(array: NDArray[np.float64], peak: float) -> float:
    """Return the sum of (array / peak)². The division prevents overflow, and only negligible squares underflow."""
    if peak == 0:
        return 0.0
    squares = array / peak
    squares *= squares
    return float(squares.sum())


def _largest_magnitude(arrays: Mapping[str, NDArray[np.float64]]) -> float:
    """Return the largest magnitude in all arrays. NaN and infinity propagate."""
    peaks = [np.abs(array).max(initial=0.0) for array in arrays.values()]
    return float(np.max(peaks, initial=0.0))
