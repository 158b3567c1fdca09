"""Sums without noise as fixed-point numbers of 240 bits, so that masks lose no digit and no total wraps around.

A masked word has a fixed step and holds about nine decimal digits before the point. Each value is therefore sent as
eight digits of 30 bits, which the clients' totals add up exactly.
"""

import numpy as np

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.rows.encoding import Floats

DIGITS = 8
_DIGIT_BITS = 30
_DIGIT_SCALE = 2.0**-15  # scales a digit for sending: a multiple of every step, and 2¹⁵ clients fit in a word
_PLACE_VALUES = 2.0 ** (_DIGIT_BITS * (DIGITS // 2 - 1 - np.arange(DIGITS)))
_LIMIT = 2.0 ** (_DIGIT_BITS * DIGITS // 2)


def widen(values: Floats) -> Floats:
    """Return the digits of `values`, shape (DIGITS × n,); raises TaskError for a value that could wrap around."""
    if not (np.abs(values) < _LIMIT).all():
        raise TaskError(
            f"a sum over the rows is not below {_LIMIT:.1e}, so the total could wrap around. Nothing was sent: give "
            "the table's largest column another unit, with `factor` in [file]"
        )
    remainder = values.copy()
    digits = np.empty((DIGITS, len(values)))
    for digit, place in zip(digits, _PLACE_VALUES, strict=True):
        digit[:] = np.trunc(remainder / place)
        remainder -= digit * place
    return digits.ravel() * _DIGIT_SCALE


def narrow(total: Floats) -> Floats:
    """Return the values of a total of `widen`'s results."""
    values = np.zeros(len(total) // DIGITS)
    for digit, place in zip(
        total.reshape(DIGITS, -1), _PLACE_VALUES, strict=True
    ):  # largest first, where they may cancel
        values += digit / _DIGIT_SCALE * place
    return values
