"""The randomness for differential privacy and masks, which comes only from the operating system.

NumPy's and torch's generators can be predicted from their output, and a frozen layer (u = 0) would publish that output
directly. No function here takes a seed, and none may. Tests inject their own source.
"""

import os
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

_TAIL_PROBABILITY = (
    2.0**-10
)  # the tail beyond 3.1 standard deviations; without extra bits, gaps reach the lattice step at 5.4
LARGEST_NORMAL = 12.0  # an upper bound on the magnitude of `system_normals`
_SPARE_BITS = 11  # of a 64-bit word, beyond the 53 that a float64 holds


class NoiseSource(Protocol):
    """A source of independent draws from one distribution."""

    def __call__(self, count: int, /) -> NDArray[np.float64]:
        """Return `count` draws, shape (count,)."""
        ...


def system_normals(count: int, /) -> NDArray[np.float64]:
    """Return standard normals from the operating system's randomness, shape (count,).

    Uses inverse transform sampling on each half: for v = (j + ½)·2⁻⁵³ on (−½, ½), the result is |Φ⁻¹(½ − |v|)| with the
    sign of v. In the far tails, steps of 2⁻⁵³ in ½ − |v| would leave gaps wider than the lattice step, so 53 more bits
    fill them. Both tails have the same resolution, and no value is infinite: magnitudes end at −Φ⁻¹(2⁻¹⁰⁷) = 11.9.
    """
    from scipy.special import ndtri  # imported lazily: calibrating noise must work without SciPy

    centred = _centred_uniforms(count)
    tail = 0.5 - np.abs(centred)
    rare = np.flatnonzero(tail < _TAIL_PROBABILITY)
    jitter = system_uniforms(len(rare)) + (2.0**-54 - 0.5)  # uniform on (−½, ½)
    tail[rare] += jitter * 2.0**-53
    ndtri(tail, out=tail)
    return np.copysign(tail, centred)


def system_bytes(count: int, /) -> bytes:
    """Return `count` random bytes from the operating system, for the secrets of masks."""
    return os.urandom(count)  # noqa: TID251


def system_uniforms(count: int, /) -> NDArray[np.float64]:
    """Return uniforms on [0, 1) from the operating system's randomness: multiples of 2⁻⁵³, shape (count,)."""
    integers = _words(count).view(np.uint64) >> _SPARE_BITS
    return np.asarray(integers, np.float64) * 2.0**-53


def _centred_uniforms(count: int) -> NDArray[np.float64]:
    # 53 signed bits: j + ½ is exact. On (0, 1), k + ½ needs 54 bits: (2⁵³ − ½)·2⁻⁵³ rounds to 1, and Φ⁻¹ to infinity.
    centred = (_words(count) >> _SPARE_BITS).astype(np.float64)
    centred += 0.5
    centred *= 2.0**-53
    return centred


def _words(count: int) -> NDArray[np.int64]:
    return np.frombuffer(os.urandom(8 * count), dtype=np.int64)  # noqa: TID251 - the only source of noise
