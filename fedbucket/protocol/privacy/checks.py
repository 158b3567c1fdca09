"""Validate the numbers that a privacy guarantee depends on. Each check raises ValueError for an invalid value."""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any


def require_positive(name: str, value: Any) -> float:
    """Return `value`, a finite number above 0; raises ValueError."""
    return _require_number(name, value, "a finite number above 0", lambda number: 0 < number < math.inf)


def require_non_negative(name: str, value: Any) -> float:
    """Return `value`, a finite number of at least 0; raises ValueError."""
    return _require_number(name, value, "a finite number of at least 0", lambda number: 0 <= number < math.inf)


def require_inside_unit_interval(name: str, value: Any) -> float:
    """Return `value`, a number above 0 and below 1; raises ValueError."""
    return _require_number(name, value, "a number above 0 and below 1", lambda number: 0 < number < 1)


def require_probability(name: str, value: Any) -> float:
    """Return `value`, a number above 0 and at most 1; raises ValueError."""
    return _require_number(name, value, "a number above 0 and at most 1", lambda number: 0 < number <= 1)


def require_positive_integer(name: str, value: Any) -> int:
    """Return `value`, an integer of at least 1; raises ValueError."""
    if isinstance(value, bool) or not hasattr(value, "__index__") or value < 1:
        raise ValueError(f"{name}: expected a whole number of at least 1, got {value!r}")
    return int(value)


def require_one_of(name: str, value: Any, choices: tuple[str, ...]) -> None:
    """Raise ValueError unless `value` is one of `choices`."""
    if value not in choices:
        raise ValueError(f"{name}: expected one of {', '.join(map(repr, choices))}, got {value!r}")


def _require_number(name: str, value: Any, expectation: str, is_valid: Callable[[float], bool]) -> float:
    # NaN fails every comparison, so it is rejected. A bool or a string is not accepted as a number.
    if not isinstance(value, bool | str | bytes):
        with suppress(TypeError, ValueError, OverflowError):
            number = float(value)
            if is_valid(number):
                return number
    raise ValueError(f"{name}: expected {expectation}, got {value!r}")
