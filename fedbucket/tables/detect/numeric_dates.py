"""Recognise dates that an export has written as plain numbers. This gives a hint, and changes no reading."""

import re
from collections import Counter
from typing import NamedTuple

_DATE_NAME = re.compile(
    r"(?i:(?<!candi)date|datum|fecha|stamp|birth_?day|admitted|admission|discharged|onset|(^|[\W_])(dt|dob|dod|day|at|on)$)"
)
_MIN_MATCHING_SHARE = 0.98
_MIN_VALUES = 5
_EXPORT = "export it as dates, such as 2026-12-31"


class _Encoding(NamedTuple):
    """One way to write a date as a number.

    Attributes:
        usual: the range that suggests this encoding, whatever the column is called.
        named: the wider range that suggests it in a column with a name such as "admitted".
    """

    description: str
    usual: tuple[float, float] | None
    named: tuple[float, float]
    remedy: str = _EXPORT


_ENCODINGS = (
    _Encoding("seconds since 1970", (9e8, 2.1e9), (1e8, 4e9)),
    _Encoding("milliseconds since 1970", (9e11, 2.1e12), (1e11, 4e12)),
    _Encoding("dates written as YYYYMMDD", (19_000_101, 20_501_231), (18_000_101, 22_001_231)),
    _Encoding("Excel's serial dates", (36_526, 49_000), (27_000, 60_000), 'set kind = "date" and format = "excel"'),
    _Encoding("the serial dates of Excel, R, SAS or Stata", None, (3_000, 60_000)),
)


def describe_numeric_dates(name: str, numbers: Counter[float]) -> str | None:
    """Return a remark if nearly all of a column's numbers lie where encoded dates would."""
    if len(numbers) < _MIN_VALUES:
        return None
    for encoding in _ENCODINGS:
        ends = encoding.named if _DATE_NAME.search(name) else encoding.usual
        if ends is None:
            continue
        low, high = ends
        inside = sum(rows for value, rows in numbers.items() if low <= value <= high)
        if inside >= _MIN_MATCHING_SHARE * numbers.total():
            return f"is read as numbers, but looks like {encoding.description}: if so, {encoding.remedy}"
    return None
