"""Encode exact sums as 240-bit fixed-point numbers, so that secure aggregation neither rounds nor overflows them.

Exact sums have no noise, and their rows are not clipped, so they can have any magnitude. Secure aggregation adds
fixed-point words that hold about nine decimal digits before the point. Each value is therefore written in base 2³⁰,
with four digits before the point and four after it, and each digit is sent as one word. The digits of all clients add
up exactly. Only the part of a value below 2⁻¹²⁰ is lost.
"""

import numpy as np

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.rows.encoding import Floats

DIGITS = 8
_DIGIT_BITS = 30
# A digit, which is a whole number below 2³⁰ in magnitude, is multiplied by this factor before it is sent. The digits of
# 2¹⁵ clients then add up to less than 2³⁰, and fit into one word. Nothing is rounded, because the factor is a multiple
# of every fixed-point step that secure aggregation uses.
_DIGIT_SCALE = 2.0**-15
_DIGITS_BEFORE_POINT = DIGITS // 2
_PLACE_EXPONENTS = _DIGITS_BEFORE_POINT - 1 - np.arange(DIGITS)  # 3, 2, …, −4
_PLACE_VALUES = 2.0 ** (_DIGIT_BITS * _PLACE_EXPONENTS)  # 2⁹⁰, 2⁶⁰, 2³⁰, 1, 2⁻³⁰, …, 2⁻¹²⁰
_LIMIT = 2.0 ** (_DIGIT_BITS * _DIGITS_BEFORE_POINT)  # 2¹²⁰


def widen(values: Floats) -> Floats:
    """Return the digits of `values`, shape (DIGITS × n,); raises TaskError for a value that could wrap around."""
    if not (np.abs(values) < _LIMIT).all():
        raise TaskError(
            f"a sum over the rows is not below {_LIMIT:.1e}, so the total could wrap around. Nothing was sent: scale "
            "down the column with the largest values, with `factor` in [file]"
        )
    remainder = values.copy()
    digits = np.empty((DIGITS, len(values)))
    for position, place in enumerate(_PLACE_VALUES):
        digits[position] = np.trunc(remainder / place)
        remainder -= digits[position] * place
    return digits.ravel() * _DIGIT_SCALE


def narrow(total: Floats) -> Floats:
    """Convert a total of `widen`'s digits back to ordinary numbers."""
    values = np.zeros(len(total) // DIGITS)
    # Add the most significant digits first, so that they can cancel before the small digits are added.
    for digit, place in zip(total.reshape(DIGITS, -1), _PLACE_VALUES, strict=True):
        values += digit / _DIGIT_SCALE * place
    return values
