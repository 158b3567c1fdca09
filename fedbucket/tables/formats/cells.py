"""Parse one cell as a number, a date or a category, independently of all other cells.

Older studies, with `[table] version = 1`, read their rows by these rules. Proposing a schema also uses them.
`normalising.py` has the rules of version 2.
"""

import math
import re
from datetime import datetime
from functools import lru_cache

_MISSING_MARKERS = {"", "na", "n/a", "nan", "null", "<na>", "#n/a", "?"}  # these apply to every column
# A numeric column has further markers. In a category, they are valid values, as in "severity: none".
_NUMERIC_MISSING_MARKERS = _MISSING_MARKERS | {"none", "nil", "-", "."}
# A number with grouped digits. A plain 1.234 is a decimal number, and does not match.
_THOUSANDS = re.compile(
    r"""
    [-+]? [1-9]\d{0,2}
    ( (,\d{3})+ (\.\d*)?  # 1,234 or 1,234.5
    | (\.\d{3}){2,}       # 1.234.567
    | (\.\d{3})+ ,\d*     # 1.234,5
    )
    """,
    re.VERBOSE,
)
_INTEGER_AS_FLOAT = re.compile(r"(-?\d+)\.0+")

_IDENTIFIER_WORD = "(id|uuid|guid|nr|number|key|name|email|phone)"
_IDENTIFIER_NAME = re.compile(
    rf"""
      (?i: (.*[\W_])? {_IDENTIFIER_WORD} )  # as the only or last word, ignoring case: ID, patient_id
    | (?i: .*nummer )                       # a German compound, ignoring case: Fallnummer
    | .*[a-z]I[dD]                          # camel case: patientId, patientID
    """,
    re.VERBOSE,
)


def is_identifier_name(column: str) -> bool:
    """Return whether a column's name suggests an identifier: id, patient_id, patientId, phone."""
    return _IDENTIFIER_NAME.fullmatch(column) is not None


def is_absent(cell: str) -> bool:
    """Return whether a cell of a numeric column is empty or a common missing-value marker."""
    return cell.strip().lower() in _NUMERIC_MISSING_MARKERS


def cell_to_number(cell: str) -> float:
    """Return the number in a cell; NaN if there is none.

    A comma is a decimal mark (3,14), unless it separates thousands (1,234). In a semicolon-separated file it is always
    a decimal mark, and `reading.py` has already replaced it with a point.
    """
    try:
        value = float(cell)
    except ValueError:
        value = _parse_formatted_number(cell.strip())
    return value if math.isfinite(value) else math.nan


def cell_to_day(cell: str, form: str | None) -> float:
    """Return the date in a cell as a day number, where 0001-01-01 is day 1; NaN if there is none.

    Args:
        form: a `strptime` format; None for ISO dates such as 2026-12-31, with or without a time.
    """
    return _parse_day(cell.strip(), form)


def cell_to_level(cell: str) -> str:
    """Return a cell as a category level: 1.0 becomes 1, True becomes true, and a missing-value marker is empty."""
    text = cell.strip()
    if text[-1:] in "123456789":  # a fast path for most numbers, which none of the rules below changes
        return text
    if text.lower() in _MISSING_MARKERS:
        return ""
    whole = _INTEGER_AS_FLOAT.fullmatch(text)
    if whole:  # pandas writes integers as floats if their column has missing values
        return whole[1]
    if text.lower() in {"true", "false"}:
        return text.lower()
    return text


def _parse_formatted_number(text: str) -> float:
    """Parse a number such as "1 234,5"; NaN if it is none. A percent sign is only dropped, so "12 %" gives 12."""
    text = re.sub(r"[\s'_]", "", text).removesuffix("%")
    if _THOUSANDS.fullmatch(text):
        if "," in text and "." in text:  # the later one is the decimal mark
            point = max(text.rfind(","), text.rfind("."))
        else:  # all marks group digits, and there is no fraction
            point = len(text)
        whole = re.sub("[,.]", "", text[:point])
        fraction = text[point + 1 :]
        text = f"{whole}.{fraction}"
    try:
        return float(text.replace(",", "."))
    except ValueError:
        return math.nan


@lru_cache(maxsize=2**16)
def _parse_day(text: str, form: str | None) -> float:
    try:
        if form:
            parsed = datetime.strptime(text, form)
        else:
            parsed = datetime.fromisoformat(text)
    except ValueError:
        return math.nan
    return float(parsed.toordinal())
