"""Make a short scale's limits its range in private statistics.

A learned range leaves the rarer end points of a scale outside. Clipping them can move the mean by more than its margin.
"""

from collections.abc import Mapping
from typing import Any

_MAX_WIDTH = 10


def is_short_scale(low: float, high: float) -> bool:
    """Return whether limits are whole numbers that lie close together."""
    return float(low).is_integer() and float(high).is_integer() and high - low <= _MAX_WIDTH


def bound_short_scales(columns: Mapping[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the unvalidated content of `table.columns`, with a `range` for each short scale that has none."""
    bounded = dict(columns)
    for name, column in columns.items():
        if column.get("range") or not column.get("plausible"):
            continue
        low, high = map(float, column["plausible"])
        if is_short_scale(low, high):
            bounded[name] = column | {"range": [low, high]}
    return bounded
