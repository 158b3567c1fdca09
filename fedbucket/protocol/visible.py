"""Escape untrusted text for display.

Invisible and bidirectional characters can make one name look like another, and a spreadsheet runs a CSV cell that looks
like a formula.
"""

import re
from collections.abc import Iterable
from typing import Any

# Control characters other than tab and line feed, bidirectional controls, invisible joiners and fillers, and variation
# selectors (see Default_Ignorable_Code_Point, Cc and Cf in https://www.unicode.org/reports/tr44). The line and
# paragraph separators and the blank Braille pattern are included too.
_INVISIBLE = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\xad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200f\u2028-\u202e"
    "\u2060-\u206f\u2800\u3164\ufe00-\ufe0f\ufeff\uffa0\ufff0-\ufffb\U0001bca0-\U0001bca3\U0001d173-\U0001d17a"
    "\U000e0000-\U000e0fff]"
)
_FORMULA_START = r"[=+\-@＝＋－＠]"  # some spreadsheets also evaluate the full-width forms
_FORMULA = re.compile(rf"\s*{_FORMULA_START}\s*\S")  # such as "=A1", but not a lone "-"
_DIGITS_WITH_SEPARATORS = r"[\d.,]*\d[.,]?"
_EXPONENT = r"[eE][-+]?\d+"
_SIGNED_NUMBER = re.compile(rf"\s*[-+]{_DIGITS_WITH_SEPARATORS}({_EXPONENT})?%?\s*")  # "-1,234.5", "+2e-3" or "-5%"
_MAX_FOUR_DIGIT_CODE_POINT = 0xFFFF


def escape_formulas(cells: Iterable[Any]) -> list[Any]:
    """Return CSV cells, with an apostrophe before any text that a spreadsheet would run as a formula."""
    return [_escape_formula(cell) for cell in cells]


def is_formula(cell: str) -> bool:
    """Return whether a spreadsheet would run a CSV cell as a formula."""
    return _FORMULA.match(cell) is not None and _SIGNED_NUMBER.fullmatch(cell) is None


def _escape_formula(cell: Any) -> Any:
    if isinstance(cell, str) and is_formula(cell):
        return f"'{cell}"
    return cell


def is_visible(text: str) -> bool:
    """Return whether `text` has no invisible or bidirectional control characters."""
    if text.isascii() and text.isprintable():  # the common case needs no search
        return True
    return _INVISIBLE.search(text) is None


def escape_invisible(text: str) -> str:
    """Return `text` with each invisible or bidirectional control character written as a `\\u` or `\\U` escape."""
    return _INVISIBLE.sub(_escape_character, text)


def _escape_character(match: re.Match[str]) -> str:
    code_point = ord(match[0])
    if code_point > _MAX_FOUR_DIGIT_CODE_POINT:
        return f"\\U{code_point:08x}"
    return f"\\u{code_point:04x}"
