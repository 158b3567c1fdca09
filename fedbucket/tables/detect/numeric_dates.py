"""Recognise dates that an export has written as plain numbers. The user gets a hint; parsing is not affected."""

import re
from collections import Counter
from typing import NamedTuple

# Matches column names that suggest a date, such as "visit_date", "dob" or "created_at".
_DATE_NAME = re.compile(
    r"""
    (?<!candi)date                        # but not "candidate"
    | datum | fecha                       # "date" in German and Spanish
    | stamp | birth_?day | admitted | admission | discharged | onset
    | (^|[\W_]) (dt|dob|dod|day|at|on) $  # short words count only as the name's last word
    """,
    re.IGNORECASE | re.VERBOSE,
)
_MIN_MATCHING_SHARE = 0.98
_MIN_DISTINCT_VALUES = 5
_DEFAULT_REMEDY = "export it as dates, such as 2026-12-31"


class _Encoding(NamedTuple):
    """One way to write a date as a number.

    Attributes:
        usual: the range that suggests this encoding, whatever the column is called; None if values alone never do.
        named: the wider range that suggests it in a column with a name such as "admitted".
    """

    description: str
    usual: tuple[float, float] | None
    named: tuple[float, float]
    remedy: str = _DEFAULT_REMEDY


# The ranges overlap, and the first encoding that matches is reported.
_ENCODINGS = (
    _Encoding("seconds since 1970", usual=(9e8, 2.1e9), named=(1e8, 4e9)),  # usually 1998 to 2036
    _Encoding("milliseconds since 1970", usual=(9e11, 2.1e12), named=(1e11, 4e12)),
    _Encoding("dates written as YYYYMMDD", usual=(19_000_101, 20_501_231), named=(18_000_101, 22_001_231)),
    _Encoding(
        "Excel's serial dates",
        usual=(36_526, 49_000),  # 2000 to 2034
        named=(27_000, 60_000),
        remedy='set kind = "date" and format = "excel"',
    ),
    _Encoding("the serial dates of Excel, R, SAS or Stata", usual=None, named=(3_000, 60_000)),
)


def describe_numeric_dates(name: str, numbers: Counter[float]) -> str | None:
    """Return a remark if nearly all of a column's numbers lie in the range of one date encoding."""
    if len(numbers) < _MIN_DISTINCT_VALUES:
        return None
    highest = max(numbers)
    for encoding in _ENCODINGS:
        ends = encoding.named if _DATE_NAME.search(name) else encoding.usual
        if ends is None or highest < ends[0]:
            continue
        low, high = ends
        inside = sum(rows for value, rows in numbers.items() if low <= value <= high)
        if inside >= _MIN_MATCHING_SHARE * numbers.total():
            return f"is read as numbers, but looks like {encoding.description}: if so, {encoding.remedy}"
    return None
