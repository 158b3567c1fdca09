"""Read JSON fields that may be null, missing or not finite."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any


def as_number(value: object) -> float | None:
    """Return a finite number, or None. A diverged model's NaN counts as missing."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    if not math.isfinite(value):
        return None
    return float(value)


def as_numbers(values: object) -> dict[str, float]:
    """Return the finite numbers of a mapping, by name."""
    parsed = {str(key): as_number(value) for key, value in as_mapping(values).items()}
    return {key: value for key, value in parsed.items() if value is not None}


def as_mapping(value: object) -> Mapping[str, Any]:
    """Return a mapping as it is, and an empty one for anything else."""
    return value if isinstance(value, Mapping) else {}


def as_names(value: object) -> tuple[str, ...]:
    """Return a list's items as strings. A single string, or anything but a sequence, gives no names."""
    if isinstance(value, Sequence) and not isinstance(value, str):
        return tuple(str(name) for name in value)
    return ()


def as_text(value: object) -> str | None:
    return str(value) if value else None
