"""Give a value one spelling, whichever type its column had in the program that wrote the file.

pandas chooses a column's type and format from all its rows. One empty cell turns every 1 into 1.0, and one time of day
turns every 2024-03-04 into 2024-03-04 00:00:00. Two such spellings of one value are *twins*. With a `float_format`, the
empty cell turns 1 into 1.00 or 1e+00 instead. Those are *padded twins*, which codes such as 250.10 can be mistaken for.
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from decimal import Decimal

from fedbucket.tables.formats.normalising import decimal_evidence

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
_NUMBER = re.compile(
    r"""
    \s*
    (?P<whole> -?(?:0|[1-9][0-9]*) )                                 # but not the code 038.0
    (?: (?P<mark> [.,] ) (?P<fraction> [0-9]+ ) )?
    (?P<exponent> [eE] [+-] 0?[0-9]{1,2} )?                          # but not the identifier 1E10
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


def unpadded_spelling(cell: str, thousands: str = ",") -> str:
    """Return the spelling that a cell shares with its twins and its padded twins. It has the same value as a number.

    Args:
        thousands: the mark that groups digits in the cell's column. The zeros of 1,500 are then no padding.
    """
    text = plain_spelling(cell)
    number = None if text.isdigit() else _NUMBER.fullmatch(text)
    if number is None or _is_grouped(text, thousands):
        return text
    digits = f"{number['whole']}.{number['fraction'] or 0}"
    if number["exponent"]:
        value = float(digits + number["exponent"])
        digits = f"{value:.1f}" if value.is_integer() else f"{Decimal(repr(value)):f}"
    mark = number["mark"] or ("," if thousands == "." else ".")
    unpadded = digits.rstrip("0").removesuffix(".").replace(".", mark)
    return f"{unpadded}0" if _is_grouped(unpadded, thousands) else unpadded


def _is_grouped(number: str, thousands: str) -> bool:
    return bool(thousands) and thousands in number and decimal_evidence(number) == f"?{thousands}"


def find_padded_twins(texts: Iterable[str], thousands: str = ",") -> tuple[str, str] | None:
    """Return two of the texts that differ only by their padding, such as 250.1 and 250.10; None if there are none."""
    distinct = {plain_spelling(text): text for text in texts}
    return find_twins(distinct.values(), lambda text: unpadded_spelling(text, thousands))


def find_twins(texts: Iterable[str], spell: Callable[[str], str] = plain_spelling) -> tuple[str, str] | None:
    """Return two of the texts that spell one value differently, the shorter first; None if there are none."""
    first_by_value: dict[str, str] = {}
    for text in map(str.strip, texts):
        first = first_by_value.setdefault(spell(text), text)
        if first != text:
            return (first, text) if len(first) <= len(text) else (text, first)
    return None
