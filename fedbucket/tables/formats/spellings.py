"""Give a value one spelling, whichever type its column had in the program that wrote the file.

pandas chooses a column's type and format from all its rows. One empty cell turns every 1 into 1.0, and one time of day
turns every 2024-03-04 into 2024-03-04 00:00:00. Two such spellings of one value are *twins*.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime

_VARIANT = re.compile(
    r"""
    \s*
    (?: (?P<whole> -?(?:0|[1-9][0-9]*) ) [.,]0                       # but not the codes 250.00 and 038.0
      | (?P<large> -?[1-9] (?:[.,][0-9]+)? e\+[1-9][0-9] )           # 1.2e+10
      | (?P<moment> [0-9]{4}-[0-9]{2}-[0-9]{2} [ T] [0-9]{2}:[0-9]{2} \S* )
      | (?P<truth> true|TRUE|false|FALSE )
    )
    \s*
    """,
    re.VERBOSE,
)


def plain_spelling(cell: str) -> str:
    """Return the spelling that a cell shares with its twins. Any other text stays as it is.

    Example:
        [plain_spelling(cell) for cell in ("1.0", "2024-03-04T00:00:00.000", "1.50")] == ["1", "2024-03-04", "1.50"]
    """
    if cell.isdigit():  # a fast path, which most identifiers take
        return cell
    variant = _VARIANT.fullmatch(cell)
    if variant is None:
        return cell
    if variant["whole"]:
        return variant["whole"]
    if variant["truth"]:
        return variant["truth"].capitalize()
    if variant["large"]:
        number = float(variant["large"].replace(",", "."))
        return str(int(number)) if number.is_integer() else cell
    with suppress(ValueError):
        return datetime.fromisoformat(variant["moment"]).isoformat(" ").removesuffix(" 00:00:00")
    return cell


def find_twins(texts: Iterable[str]) -> tuple[str, str] | None:
    """Return two of the texts that spell one value differently, the shorter first; None if there are none."""
    first_by_value: dict[str, str] = {}
    for text in map(str.strip, texts):
        first = first_by_value.setdefault(plain_spelling(text), text)
        if first != text:
            return (first, text) if len(first) <= len(text) else (text, first)
    return None
