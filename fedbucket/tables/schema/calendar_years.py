"""The range and the column names that identify calendar years and other times among numeric columns."""

import re

FIRST_YEAR = 1800
LAST_YEAR = 2200  # a later date is a placeholder, or was misread
YEAR_NAME = re.compile(r"(?i)(year|yr)(?![a-z])")
_TIMES = re.compile(r"(?i)(.*[\W_])?(time|date|day|week|month|year|period|wave|trend)([\W_].*)?")


def names_time(column: str) -> bool:
    """Return whether a column's name suggests dates or periods, such as "week"."""
    return _TIMES.fullmatch(column) is not None
