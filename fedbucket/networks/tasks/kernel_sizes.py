"""Compare the size of a convolution's kernel with those of the usual initialisations.

A small kernel has too few values to show a pattern, so it can look random after training. Its size has changed, though.
"""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

_FIXED_SIZES = (0.001, 0.01, 0.02)  # the deviations that libraries use whatever the shape
# Of `normal_`, `trunc_normal_` and `uniform_` without arguments. A small or depthwise kernel can grow to these.
_UNIT_SIZES = (1.0, 0.88, 3**-0.5)
_MIN_UNIT_VALUES = 2000
_TOLERANCE = 0.02  # relative; it covers the gain of a leaky ReLU
_DEVIATIONS = 3.5  # by which a fresh kernel's size may differ from its expected value


def is_kernel(array: NDArray[Any]) -> bool:
    """Return whether a tensor has a kernel's shape. A transformer's tokens and positions have (1, length, width)."""
    return array.ndim > 3 or (array.ndim == 3 and len(array) > 1)


def has_initial_size(kernel: NDArray[Any]) -> bool:
    """Return whether a usual initialisation could have given a kernel its root mean square."""
    size = math.sqrt(np.square(kernel, dtype=np.float64).mean())
    tolerance = _TOLERANCE + _DEVIATIONS / math.sqrt(2 * kernel.size)
    return any(abs(size / usual - 1) < tolerance for usual in _list_initial_sizes(kernel.shape))


def _list_initial_sizes(shape: tuple[int, ...]) -> list[float]:
    """Return the deviations of the usual schemes, for PyTorch's order of the axes and for that of Keras and Flax."""
    sizes = list(_FIXED_SIZES)
    if math.prod(shape) >= _MIN_UNIT_VALUES and shape[1] > 1:
        sizes += _UNIT_SIZES
    for outputs, inputs in ((shape[0], shape[1]), (shape[-1], shape[-2])):
        fan_in = math.prod(shape) / outputs
        fan_out = math.prod(shape) / inputs
        variances = (
            1 / (3 * fan_in),  # PyTorch's default
            1 / fan_in,  # LeCun
            2 / fan_in,  # He
            2 / fan_out,
            2 / (fan_in + fan_out),  # Glorot
            4 / (fan_in + fan_out),  # with the gain of a ReLU
            1 / max(fan_in, outputs),  # orthogonal
        )
        sizes += map(math.sqrt, variances)
    return sizes
