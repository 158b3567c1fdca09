"""Adding noise on a lattice, so that the guarantee survives floating point.

The low bits of a float32 value plus float32 noise reveal the value (Mironov, "On Significance of the Least Significant
Bits for Differential Privacy", CCS 2012). Here both the value and the noise are integer multiples of a step g:

    g = the power of two just at or below σ·2⁻³⁰,    q = trunc(u/g),    n = rint(σξ/g),    released g·(q + n)

Here u is the value (`difference`), σ is the noise's standard deviation (`noise_sd`), and ξ is
standard normal. ξ is drawn finely enough to reach every lattice point within 11σ (`client.privacy.noise`).

u/g is exact, since g is a power of two. Since q + rint(x) = rint(q + x) for integer q, g·(q + n) is a post-processing
of gq + σξ. That is the Gaussian mechanism applied to gq in place of u, so its exact (ε, δ) guarantee holds.
Truncation is towards zero, so ‖gq‖₂ ≤ ‖u‖₂ and a bound on the norm still holds. The distance between the values of two
neighbouring data sets grows by less than `rounding_slack`.

Everything that happens to the released difference afterwards (scaling, adding the global model, rounding to float32) is
post-processing.
"""

import math
from collections.abc import Collection, Mapping

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.disposable import take_tensors
from fedbucket.client.privacy.noise import NoiseSource, system_normals
from fedbucket.client.threads import for_each, list_spans
from fedbucket.protocol.privacy.checks import require_positive, require_positive_integer

# The step g is about 2⁻³⁰ of the noise's sd. The rounding error g√d then stays far below that sd up to d = 10⁹
# parameters. With 10 bits, it would be as large as the sd at d = 10⁶.
_BITS = 30
_BLOCK_ELEMENTS = 1 << 14  # 128 KiB of float64: a block and its temporaries stay in the L2 cache
_MAX_STEPS = 2.0**62  # if |q| and |n| are below this, their sum fits int64
# Within these limits, the step and its inverse are normal float64 numbers.
_SMALLEST_SD = 2.0**-900
_LARGEST_SD = 2.0**900


def release(difference: NDArray[np.float64], noise_sd: float, normals: NoiseSource) -> NDArray[np.float64]:
    """Return `difference` plus Gaussian noise, both on the lattice.

    Args:
        difference: u, finite, shape (d,), float64.
        noise_sd: σ, the standard deviation of the noise, in units of `difference`.
        normals: the source of standard normals; `client.privacy.noise.system_normals` in production.

    Returns:
        g·(q + n), shape (d,), float64.

    Raises:
        ValueError: the shape or dtype is wrong, or a value is not finite or does not fit int64 as a multiple of the
            step. Only a value of at least 2³¹ times `noise_sd` can overflow, and the noise is too small to hide it.
    """
    if difference.ndim != 1 or difference.dtype != np.float64:
        raise ValueError(f"difference: expected shape (d,) in float64, got {difference.shape} in {difference.dtype}")
    released = difference.copy()
    _add_noise([released], noise_sd, normals)
    return released


def release_tensors(
    difference: Mapping[str, NDArray[np.float64]], noise_sd: float, normals: NoiseSource
) -> dict[str, NDArray[np.float64]]:
    """Return `release` of every tensor, keeping names and shapes. A `Disposable` is used up instead of copied."""
    tensors = take_tensors(difference)
    flat = {name: tensor.reshape(-1) for name, tensor in tensors.items()}  # views or copies: only these get the noise
    _add_noise(flat.values(), noise_sd, normals)
    return {name: flat[name].reshape(tensor.shape) for name, tensor in tensors.items()}


def _add_noise(vectors: Collection[NDArray[np.float64]], noise_sd: float, normals: NoiseSource) -> None:
    """Replace each u, shape (d,), by g·(q + n) in place."""
    step = lattice_step(noise_sd)

    def add_to_part(part: NDArray[np.float64]) -> None:
        for start in range(0, part.size, _BLOCK_ELEMENTS):
            block = part[start : start + _BLOCK_ELEMENTS]
            steps = _truncate_to_steps(block, step)  # q
            noise = normals(block.size) * (noise_sd / step)
            steps += np.rint(noise, out=noise).astype(np.int64)  # q + n, which is exact
            np.multiply(steps, step, out=block)

    if normals is system_normals:
        parts = [values[span] for values in vectors for span in list_spans(values.size)]
        for_each(add_to_part, parts, sum(values.size for values in vectors))
    else:  # another source may have a state, from which two threads could draw the same numbers
        for values in vectors:
            add_to_part(values)


def lattice_step(noise_sd: float) -> float:
    """Return g, the power of two in (noise_sd·2⁻³¹, noise_sd·2⁻³⁰]; raises ValueError outside 2⁻⁹⁰⁰ … 2⁹⁰⁰."""
    if not _SMALLEST_SD <= require_positive("noise_sd", noise_sd) <= _LARGEST_SD:
        raise ValueError(f"noise_sd: expected a number from 2⁻⁹⁰⁰ to 2⁹⁰⁰, got {noise_sd!r}")
    _, exponent = math.frexp(noise_sd)  # noise_sd = m·2^exponent with ½ ≤ m < 1
    floor_log2 = exponent - 1
    return math.ldexp(1.0, floor_log2 - _BITS)


def check_fits_lattice(bound: float, noise_sd: float) -> None:
    """Raise ValueError unless `release` accepts all values up to `bound` in magnitude with this `noise_sd`.

    Call it before charging. A later failure of `release` would waste the charge and leak information about the data.
    """
    allowed_steps = _MAX_STEPS / 2  # half, because a rounded value may slightly exceed `bound`
    is_in_range = bound / lattice_step(noise_sd) <= allowed_steps  # false for NaN
    if not is_in_range:
        raise ValueError(
            f"noise_sd: expected at least 2⁻³⁰ of {bound:g}, the largest value that it is added to, got {noise_sd:g}; "
            "so little noise protects nobody"
        )


def rounding_slack(dimension: int, noise_sd: float) -> float:
    """Return 2g√d, the most that rounding adds to the L2 distance between the values u of neighbouring data sets.

    Rounding moves each coordinate by less than g, and so each of the two values by less than g√d.
    """
    return 2 * lattice_step(noise_sd) * math.sqrt(require_positive_integer("dimension", dimension))


def padded_sensitivity(sensitivity: float, noise_multiplier: float, dimension: int) -> float:
    """Return the sensitivity Δ' ≥ Δ + 2g√d that allows for rounding, when the noise has the sd zΔ'.

    Calibrate the noise with Δ', and state Δ' in the update's metadata.

    Δ is `sensitivity`, z is `noise_multiplier` and d is `dimension`. The lattice's step g is at most zΔ'·2⁻³⁰,
    so Δ' = Δ / (1 − 2z√d·2⁻³⁰) is enough.

    Raises:
        ValueError: a number is out of range, or z and d are so large that 2z√d reaches 2³⁰.
    """
    multiplier = require_positive("noise_multiplier", noise_multiplier)
    root_dimension = math.sqrt(require_positive_integer("dimension", dimension))
    relative_slack = 2 * multiplier * root_dimension / 2.0**_BITS
    if relative_slack >= 1:
        raise ValueError(
            f"noise_multiplier and dimension: expected 2·z·√d below 2^{_BITS}, got z = {noise_multiplier!r} at "
            f"d = {dimension!r}"
        )
    return require_positive("sensitivity", sensitivity) / (1 - relative_slack)


def _truncate_to_steps(block: NDArray[np.float64], step: float) -> NDArray[np.int64]:
    with np.errstate(over="ignore"):  # an overflow gives infinity, which is rejected below
        steps = np.trunc(block * (1 / step))
    is_in_range = np.abs(steps).max() < _MAX_STEPS  # false for NaN
    if not is_in_range:
        raise ValueError(f"difference: expected finite values below {_MAX_STEPS * step:g}, got a larger one or NaN")
    return steps.astype(np.int64)
