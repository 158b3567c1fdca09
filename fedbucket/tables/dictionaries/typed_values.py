"""Parse what a person types into a codebook's cell: a list of levels, limits, or missing codes.

Each function raises ValueError with what it expected. The caller adds the file and the line.
"""

import csv
import math
import re

from fedbucket.tables.dictionaries.limits import MAX_COLUMN_LEVELS
from fedbucket.tables.formats.normalising import fold_text, parse_number, tidy_text
from fedbucket.tables.schema.non_answers import means_missing

Limits = tuple[float | None, float | None]

_MAX_EXPANDED = 100  # the most integers that a range of codes, such as 1-5, may stand for
_LONGEST_LIMITS = 1000  # characters
_NUMBER = r"[-+]?(?:\d+(?:[.,' ]\d+)*|\.\d+)(?:e[-+]?\d+)?"
_UNIT = r"(?: ?[^\W\d]\S*(?: [^\W\d]\S*)?| ?%)?"  # such as the end of "18-110 years"
_BETWEEN = (
    re.compile(rf"(?:from |between )?(?P<low>{_NUMBER}) ?(?:-|\.\.\.?|to|and|:|;|, ) ?(?P<high>{_NUMBER}){_UNIT}"),
    re.compile(rf"[\[(] ?(?P<low>{_NUMBER})(?:, | ?; ?)(?P<high>{_NUMBER}) ?[\])]"),
    re.compile(r"[\[(](?P<low>[-+]?[\d.]+),(?P<high>[-+]?[\d.]+)[\])]"),
)
_FROM = re.compile(rf"(?:>=?|≥|at least|min(?:imum)?:?|from) ?(?P<low>{_NUMBER}){_UNIT}")
_AND_MORE = re.compile(rf"(?P<low>{_NUMBER}) ?(?:\+|-|\.\.|or more)")
_UP_TO = re.compile(rf"(?:<=?|≤|at most|max(?:imum)?:?|up to) ?(?P<high>{_NUMBER}){_UNIT}")
_AMBIGUOUS_NUMBER = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")
_SCIENTIFIC = re.compile(r"-?\d(\.\d+)?[eE]\+\d\d")  # as a spreadsheet may write a whole number
_CODE = r"[\w.+-]+"
_EQUALS_LABEL = re.compile(rf"(?P<code>{_CODE}) ?= ?(?P<label>.+)")
# With any other mark, the code is a number and the label starts with no digit: "18 - 39" is one level.
_NUMBERED_LABEL = re.compile(r"(?P<code>-?\d+)(?: ?[:,] ?| - |\) | \()(?P<label>[^\d\s].*?)\)?")


def parse_limit(text: str, has_decimal_commas: bool = False) -> float:
    """Return one number.

    Args:
        has_decimal_commas: whether the file may write 1.5 as 1,5. A number such as 1,500 is then ambiguous.
    """
    text = tidy_text(text)
    if has_decimal_commas and _AMBIGUOUS_NUMBER.fullmatch(text):
        raise ValueError(f"{text!r} can be read in two ways: write it without a thousands mark, or add a final 0")
    number = parse_number(text)
    if math.isnan(number):
        raise ValueError(f"expected a number, got {text!r}")
    return number


def find_limits(text: str, has_decimal_commas: bool = False) -> Limits | None:
    """Return the limits in a text such as "18-110", "0 to 1", "[0, 5]" or ">= 0"; None if it has another form."""
    if len(text) > _LONGEST_LIMITS:
        return None
    folded = fold_text(text)
    for pattern in (*_BETWEEN, _FROM, _AND_MORE, _UP_TO):
        match = pattern.fullmatch(folded)
        if match:
            ends = {name: parse_limit(end, has_decimal_commas) for name, end in match.groupdict().items()}
            return ends.get("low"), ends.get("high")
    return None


def list_integers(limits: Limits | None) -> list[str]:
    """Return the integers within two integer limits; empty for other limits, or if there are too many."""
    low, high = limits or (None, None)
    if low is None or high is None or not (float(low).is_integer() and float(high).is_integer()):
        return []
    if high - low >= _MAX_EXPANDED:
        return []
    return [str(number) for number in range(int(low), int(high) + 1)]


def parse_levels(text: str) -> dict[str, str]:
    """Return each level's label, or "" if it has none, from a list such as "no; yes" or "1 = mild, 2 = severe"."""
    items = _split_list(text)
    are_numbered = all(_NUMBERED_LABEL.fullmatch(item) for item in items)
    pattern = _NUMBERED_LABEL if are_numbered else _EQUALS_LABEL
    levels: dict[str, str] = {}
    for item in items:
        match = pattern.fullmatch(item)
        code = match["code"] if match else item
        if code in levels:
            raise ValueError(f"expected each level once, got {code!r} twice")
        levels[code] = _unquote(match["label"]) if match else ""
    return levels


def parse_missing_codes(text: str, has_decimal_commas: bool = False) -> list[str]:
    """Return the codes in a list such as "-99; 999 = unknown" or "97-99"."""
    if has_decimal_commas and re.fullmatch(r"-?\d+,\d+", text):
        raise ValueError(f"{text!r} can be one code or two: write a decimal point, or a space after the comma")
    codes = []
    for code in parse_levels(text):
        codes += list_integers(find_limits(code)) or [code]
        if len(codes) > MAX_COLUMN_LEVELS:
            raise ValueError(f"expected at most {MAX_COLUMN_LEVELS:,} missing codes: give the column's limits instead")
        if _SCIENTIFIC.fullmatch(code):  # a category's cells are matched as text
            codes.append(f"{parse_number(code):.15g}")
    return codes


def count_separators(text: str) -> int:
    """Return how often a list has its strongest separator, which is far faster than parsing it."""
    return next((text.count(mark) for mark in "\n|;,/=" if mark in text), 0)


def _split_list(text: str) -> list[str]:
    """Split a list at the strongest separator that it has. A comma or a slash counts only without any other."""
    text = text.strip()
    is_bracketed = re.fullmatch(r"\[[^][()]*\]|\{.*\}", text, re.DOTALL)
    if is_bracketed:
        text = text[1:-1]
    separator = next((mark for mark in "\n|;" if mark in text), None)
    if separator:
        items = _split_at(text, separator)
    elif _EQUALS_LABEL.fullmatch(text):  # a label may have commas of its own
        items = re.split(rf"(?:, ?| / | )(?={_CODE} ?=)", text)
    elif "," in text:
        try:
            (items,) = csv.reader([text], skipinitialspace=True)
        except csv.Error as error:
            raise ValueError(f"expected a list of levels: {error}") from error
    elif means_missing(text):  # such as N/A
        items = [text]
    else:
        items = text.split("/")
    tidy_items = [_unquote(tidy_text(item)) for item in items]
    return [item for item in tidy_items if item]


def _split_at(text: str, separator: str) -> list[str]:
    """Return a list's items without stray punctuation.

    A label keeps its own final comma, as in "1 = Very closely,", because a data file's label has it too. If every line
    ends with such a mark, it belongs to the list.
    """
    items = [item.strip() for item in text.split(separator) if item.strip()]
    are_marks_separators = separator == "\n" and all(item.endswith((",", ";")) for item in items[:-1])
    stripped = []
    for item in items:
        has_label = _EQUALS_LABEL.fullmatch(item) or _NUMBERED_LABEL.fullmatch(item)
        keeps_mark = has_label and not are_marks_separators
        stripped.append(item if keeps_mark else item.strip(" \t,;"))
    return stripped


def _unquote(text: str) -> str:
    match = re.fullmatch(r"""["“„'](.*)["”“']""", text)
    return match[1] if match else text
