"""Parse one cell as a number, a date or a category, independently of all other cells.

These are the rules of `[table] version = 2`; `cells.py` has those of version 1. A *mark* is a punctuation character in
a number or date. A *key* is a normalised spelling, by which column names or a category's values (levels) are compared.
"""

import math
import re
import unicodedata
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, date, datetime

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.visible import is_visible

LONGEST_LABEL = 100  # characters, as in the setting `label`
# Markers of a missing value in any column, in lower case. Database dumps write \N for NULL.
_MISSING_MARKERS = frozenset(
    {"", "na", "n/a", "nan", "nat", "null", "(null)", "\\n", "<na>", "?"}
    | {"#n/a", "#null!", "#div/0!", "#value!", "#ref!", "#num!", "#name?"}
)
# Numbers and dates have further markers. In a category, they are valid values, as in "severity: none".
_MISSING_NUMBER_MARKERS = _MISSING_MARKERS | {"none", "nil", "-", "--", ".", "n.a."}
_DASHES = "−‐‑‒–—"
_APOSTROPHES = "‘’ʼ"
_INVISIBLE = "\0\xad\u200b\u200e\u200f\u2060\ufeff"
_PUNCTUATION = str.maketrans(
    dict.fromkeys(_DASHES, "-") | dict.fromkeys(_APOSTROPHES, "'") | dict.fromkeys(_INVISIBLE, "")
)
_DECIMAL = re.compile(r"(-?\d+)[.,](\d+)")
_CURRENCY_SYMBOL = "(?:us|[acr])?[$€£¥₹₩₽₺₪]"  # such as €, us$ or r$
_CURRENCY_ABBREVIATION = r"usd|eur|gbp|chf|jpy|cad|aud|sek|nok|dkk|pln|czk|inr|kr\.?|zł"
_CURRENCY = f"(?:{_CURRENCY_SYMBOL}|{_CURRENCY_ABBREVIATION})"
# A number with any comparison sign, currency or percent sign around it, such as <0.6, -$1,200 or 12 %.
_DECORATED = re.compile(
    r"(?:[<>]=?|[≤≥~])? ?"  # a limit of detection, or an approximation
    rf"(?P<outer_sign>[-+]?) ?{_CURRENCY}? ?(?P<inner_sign>[-+]?)"
    r"(?P<digits>[\d.,][\d.,' ]*?)(?P<exponent>e[-+]?\d+)?"
    rf" ?(?:%|{_CURRENCY})?(?P<trailing_sign>-?)"
)
_GROUPED = re.compile(
    r"(?P<whole>[1-9]\d{0,2}(?P<mark>[.,' ])(?:\d{2,3}(?P=mark))*\d{3})"  # 1,234,567, or the Indian 12,34,567
    r"(?:(?!(?P=mark))[.,](?P<fraction>\d*))?"  # an optional fraction, after a different mark
)
_AMBIGUOUS = re.compile(r"[1-9]\d{0,2}(?P<mark>[.,])\d{3}")  # 1,234 or 1.234
_RAISED_OR_LOWERED_DIGIT = re.compile("[⁰¹²³⁴-⁹₀-₉]")
_NOT_A_NUMBER = ("", "", "")  # no sign, digits or exponent

# Matches 2026-01-02, 2026/01/02, 2026.01.02 and 20260102.
_ISO = re.compile(
    r"(?P<year>\d{4})(?P<mark>[-/.]?)"
    r"(?P<month>\d\d)(?P=mark)"  # the same mark again
    r"(?P<day>\d\d)"
    r"(?:$|[ t])"  # the end, or the space or "t" before a time of day
)
# Captures the first part of a date, the punctuation after it, and the other two parts. A part may be a month's name.
_THREE_PARTS = re.compile(
    r"(?>(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? )?+"  # a weekday
    r"(\d{1,4}(?!\d)|[^\W\d]+)"  # the first part: up to four digits, or a word
    r"(?:st|nd|rd|th|er)?"  # an ordinal ending, as in 1st or the French 1er
    r"([-/., ]*)(?:de )?"  # the punctuation, and the "de" of "5 de enero de 2026"
    r"(\d{1,2}(?!\d)|[^\W\d]+)"  # the second part: up to two digits, or a word
    r"(?:st|nd|rd|th)?[-/., ]*(?:de )?"  # again an ordinal ending, punctuation and "de"
    r"(\d{4}|\d{1,2})"  # the third part: a year or a day
    r"(?:$|[ t:,].*)"  # the end, or trailing text such as a time of day
)
_MONTH_NAMES = (  # English, German, French, Spanish, Italian, Dutch, Portuguese
    "january januar jänner janvier enero gennaio januari janeiro",
    "february februar février fevrier febrero febbraio februari fevereiro",
    "march märz mrz mars marzo maart mrt março",
    "april avril abril aprile",
    "may mai mayo maggio mei maio",
    "june juni juin junio giugno junho",
    "july juli juillet julio luglio julho",
    "august août aout agosto augustus",
    "september septembre septiembre settembre setembro",
    "october oktober octobre octubre ottobre outubro",
    "november novembre noviembre novembro",
    "december dezember décembre decembre diciembre dicembre dezembro",
)
_EXCEL_EPOCH = date(1899, 12, 30).toordinal()  # day 0 of Excel's day numbers, for dates from March 1900 on


def _index_months() -> dict[str, int]:
    """Return the number of a month by each of its names, and by their abbreviations of three letters or more."""
    months = {}
    for month, names in enumerate(_MONTH_NAMES, start=1):
        for name in names.split():
            for length in range(3, len(name) + 1):
                months[name[:length]] = month
    del months["jui"]  # juin or juillet
    return months


_MONTHS = _index_months()


def tidy_text(cell: str) -> str:
    """Return a cell in Unicode form NFC, with plain dashes and single spaces."""
    if not cell.isascii() or "\0" in cell:  # NUL is the only ASCII character that the next line changes
        cell = unicodedata.normalize("NFC", cell).translate(_PUNCTUATION)
    return " ".join(cell.split())


def tidy_label(text: str | None, longest: int = LONGEST_LABEL) -> str | None:
    """Return a text on one line of printable characters, shortened to `longest`; None if nothing is left."""
    label = tidy_text(text or "")
    if not is_visible(label):
        label = "".join(filter(is_visible, label)).strip()
    if len(label) > longest:
        label = label[: longest - 1].rstrip() + "…"
    return label or None


def fold_text(cell: str) -> str:
    """Return a cell without differences of letter case, spacing and Unicode form."""
    if not cell.isascii():
        cell = unicodedata.normalize("NFKC", cell)
    return tidy_text(cell).casefold()


def name_key(name: str) -> str:
    """Return a column name in a normal form, in which `Base Excess` and `base_excess` are the same."""
    return re.sub(r"[ _.-]+", "_", fold_text(name))


def match_name(wanted: str, names: Collection[str]) -> str:
    """Return the name in `names` that matches `wanted`, ignoring case and punctuation.

    If no name or several names match, `wanted` is returned unchanged.
    """
    if wanted in names:
        return wanted
    key = name_key(wanted)
    matches = [name for name in names if name_key(name) == key]
    return matches[0] if len(matches) == 1 else wanted


def level_key(cell: str) -> str:
    """Return a category in a normal form: its folded text, with 1.0 as 1 and 1,50 as 1.5.

    A missing value gives the empty string.
    """
    if cell.isascii() and cell.isalnum():  # a fast path, which most identifiers take
        text = cell.lower()
        return "" if text in _MISSING_MARKERS else text
    text = fold_text(cell)
    number = _DECIMAL.fullmatch(text)
    if number:
        whole, fraction = number.groups()
        fraction = fraction.rstrip("0")
        return f"{whole}.{fraction}" if fraction else whole
    return "" if text in _MISSING_MARKERS else text


def exact_identifier_key(cell: str) -> str:
    """Return the key of an identifier with `exact_codes`. Unlike `level_key`, it keeps digits, marks and case."""
    return tidy_text(unicodedata.normalize("NFKC", cell)) if level_key(cell) else ""


def code_key(cell: str) -> str:
    """Return the key of a category with `exact_codes`. Unlike `level_key`, it tells 1.50 from 1.5, and 1,000 from 1."""
    text = fold_text(cell)
    number = _DECIMAL.fullmatch(text)
    if number is None:
        return level_key(cell)
    whole, fraction = number.groups()
    if fraction == "0":  # exports write 1 as 1.0
        return whole
    if re.fullmatch(r"\d\d[1-9]0", fraction):  # `typed_text` writes 0.125 as 0.1250
        return f"{whole}.{fraction[:3]}"
    if _AMBIGUOUS.fullmatch(text.removeprefix("-")):  # the mark may group thousands, so it stays
        return text
    return f"{whole}.{fraction}"


def list_literal_codes(texts: Collection[str], thousands: str) -> list[str]:
    """Return the texts of one file's category whose meaning `level_key` may change.

    These are grouped numbers, such as 1,000, and codes with trailing zeros, such as 250.10. Trailing zeros are only
    padding if all texts have equally many decimals, or if the values are 0 and 1.

    Args:
        thousands: the mark by which the file groups digits.
    """
    present = [fold_text(text) for text in texts if not is_missing(text)]
    decimals = [number for number in map(_DECIMAL.fullmatch, present) if number]
    has_fixed_decimals = len(decimals) == len(present) and len({len(number[2]) for number in decimals}) == 1
    is_flag = set(map(level_key, present)) == {"0", "1"}
    is_padded = has_fixed_decimals or is_flag
    codes = []
    for number in decimals:
        text = number[0]
        is_grouped = decimal_evidence(text) == f"?{thousands}"
        has_trailing_zeros = len(code_key(text)) > len(level_key(text))
        if is_grouped or (has_trailing_zeros and not is_padded):
            codes.append(text)
    return codes


def is_missing(cell: str) -> bool:
    """Return whether a cell among numbers or dates is empty, or a usual marker of a missing value."""
    return fold_text(cell) in _MISSING_NUMBER_MARKERS


def parse_number(cell: str, thousands: str = ",") -> float:
    """Return the number in a cell, or NaN. Currency and percent signs are dropped, and `<0.6` is 0.6.

    Args:
        thousands: the mark that groups digits. It only decides ambiguous cells, such as 1,234 and 1.234.
    """
    if thousands != "." and "_" not in cell:  # a fast path; `float` would misread a grouped 1.234, and accept 1_000
        try:
            value = float(cell)
            return value if math.isfinite(value) else math.nan
        except ValueError:
            pass
    sign, digits, exponent = _split_number(cell)
    ambiguous = _AMBIGUOUS.fullmatch(digits)
    grouped = _GROUPED.fullmatch(digits)
    # The mark in 1,234 is a decimal mark if an exponent follows, or if the file groups digits with another mark.
    is_decimal = False
    if ambiguous:
        is_decimal = bool(exponent) or ambiguous["mark"] != thousands
    if grouped and not is_decimal:
        whole = grouped["whole"].replace(grouped["mark"], "")
        fraction = grouped["fraction"] or ""
        digits = f"{whole}.{fraction}"
    try:
        value = float(sign + digits.replace(",", ".") + exponent)
    except ValueError:
        return math.nan
    return value if math.isfinite(value) else math.nan


def parse_numbers(cells: Collection[str], thousands: str = ",") -> NDArray[np.float64]:
    """Return `parse_number` of each cell. That is faster if all cells take its fast path."""
    if thousands != "." and "_" not in "".join(cells):
        with suppress(ValueError):
            values = np.fromiter(map(float, cells), np.float64, len(cells))
            return np.where(np.isfinite(values), values, np.nan)
    return np.array([parse_number(cell, thousands) for cell in cells], np.float64)


def decimal_evidence(cell: str) -> str:
    """Return what a number's spelling shows about the decimal mark.

    The result is the mark itself if the number proves it: "1,5" gives ",". A question mark precedes an ambiguous mark:
    "1,234" gives "?,". A number without a mark gives "".
    """
    _, digits, exponent = _split_number(cell)
    ambiguous = _AMBIGUOUS.fullmatch(digits)
    if ambiguous:
        mark = ambiguous["mark"]
        return mark if exponent else f"?{mark}"
    grouped = _GROUPED.fullmatch(digits)
    if grouped and grouped["fraction"] is None:  # 1,234,567 groups with commas, which implies a decimal point
        decimal_by_group_mark = {",": ".", ".": ","}
        return decimal_by_group_mark.get(grouped["mark"], "")
    marks = [character for character in digits if character in ".,"]
    return marks[-1] if marks else ""


def _split_number(cell: str) -> tuple[str, str, str]:
    """Return the sign, the digits with their marks, and the exponent. The digits are empty if it is not a number."""
    if _RAISED_OR_LOWERED_DIGIT.search(cell):  # folding would turn 10⁵, or 10 with footnote 5, into 105
        return _NOT_A_NUMBER
    text = fold_text(cell).removeprefix("'")  # spreadsheets mark a number that is stored as text with an apostrophe
    if text.startswith('="') and text.endswith('"'):  # exports write ="007" to keep Excel from converting the value
        text = text.removeprefix('="').removesuffix('"')
    in_brackets = text.startswith("(") and text.endswith(")")
    if in_brackets:
        text = text[1:-1].strip()
    parts = _DECORATED.fullmatch(text)
    if parts is None:
        return _NOT_A_NUMBER
    signs = parts["outer_sign"] + parts["inner_sign"] + parts["trailing_sign"]
    if in_brackets:  # accounting notation for a negative number
        signs += "-"
    if len(signs) > 1:
        return _NOT_A_NUMBER
    return signs, parts["digits"], parts["exponent"] or ""


def parse_day(cell: str, form: str | None = None) -> float:
    """Return the calendar day in a cell as an ordinal, or NaN. Any time of day and time zone are ignored.

    Dates that start with the year, dates with a month name and 31.12.2026 need no format. 01/02/2026 needs one.

    Args:
        form: a `strptime` format, or "excel" for Excel's day numbers. A format's order of day, month and year also
            applies to dates with other punctuation. 2026-01-02 is year, month and day under any format.
    """
    try:
        day = _parse_date(cell, form)
    except ValueError, OverflowError, re.error:  # `strptime` raises re.error if a format repeats a field
        return math.nan
    return math.nan if day is None else float(day.toordinal())


def follows_format(form: str) -> bool:
    """Return whether `parse_day` reads a format's dates as `strptime` does. It misreads "%Y-%d-%m" as an ISO date."""
    try:
        example = datetime(2021, 12, 3, tzinfo=UTC).strftime(form)
        expected = datetime.strptime(example, form).toordinal()
    except ValueError, re.error:  # such a format gives only an order, or leaves its cells unreadable
        return _read_field_order(form.replace("%-", "%")) != "ydm"
    return form == "excel" or parse_day(example, form) == expected


def _parse_date(cell: str, form: str | None) -> date | None:
    """Try an ISO date, Excel's day number, three parts in a known order, and `strptime`; may raise ValueError."""
    text = fold_text(cell)
    iso = _ISO.match(text)
    if iso:
        defers_to_format = form and not iso["mark"]  # a declared format decides what eight bare digits mean
        if not defers_to_format:
            return date(int(iso["year"]), int(iso["month"]), int(iso["day"]))
    if form == "excel":
        return date.fromordinal(_EXCEL_EPOCH + int(parse_number(text, thousands="")))  # no mark groups digits
    parts = _THREE_PARTS.fullmatch(text)
    if parts:
        day = _arrange_date(parts, form)
        if day is not None:
            return day
    if form:
        return datetime.strptime(cell.strip(), form)
    return None


def _read_field_order(form: str) -> str:
    """Return the order of day, month and year in a `strptime` format, such as "dmy"."""
    simplified = re.sub("%[bB]", "%m", form).replace("%Y", "%y")
    return "".join(re.findall("%([dmy])", simplified))


def _arrange_date(parts: re.Match[str], form: str | None) -> date | None:
    """Decide which of three parts are the day, the month and the year; None if their order is unknown."""
    first, mark, second, third = parts.groups()
    declared_order = _read_field_order(form or "")
    starts_with_year = len(first) == 4 and first.isdigit()
    ends_with_year = len(third) == 4
    may_end_with_year = declared_order != "ymd" or ends_with_year
    is_dotted_with_year = mark.startswith(".") and ends_with_year  # such as 31.12.2026
    if starts_with_year:
        order = "ymd"
    elif first in _MONTHS:
        order = "mdy"
    elif second in _MONTHS and may_end_with_year:
        # 05-Jan-26 starts with the day, unless the format puts the year first. 05-Jan-2026 does so under any format.
        order = "dmy"
    elif len(declared_order) == 3:  # the format has a day, a month and a year
        order = declared_order
    elif is_dotted_with_year:
        order = "dmy"
    else:
        return None
    fields = dict(zip(order, (first, second, third), strict=True))
    has_year = len(fields["y"]) in (2, 4) and fields["y"].isdigit()
    if not has_year or not fields["d"].isdigit():
        return None
    year = int(fields["y"])
    if len(fields["y"]) == 2:
        year += 1900 if year >= 69 else 2000  # two digits mean 1969 to 2068, as in POSIX
    month = _MONTHS.get(fields["m"]) or int(fields["m"])
    return date(year, month, int(fields["d"]))
