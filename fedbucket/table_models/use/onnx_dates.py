"""Parse dates inside an ONNX graph, as `tables.formats.cells.cell_to_day` does.

A tensor is passed by its name in the graph, so its type is `str`. A *field* is a run of `strptime` directives without a
separator, such as %Y%m%d. An *ordinal day* is the number that `date.toordinal` returns. The `date_format` None
stands for ISO dates, such as 2026-12-31 or 20261231.
"""

import calendar
import re
from collections.abc import Sequence
from datetime import UTC, datetime

import numpy as np
from onnx import TensorProto

from fedbucket.learners.prediction.onnx_graph import Graph


def _number_month_names(names: Sequence[str]) -> dict[str, int]:
    """Return each month's number by its name in title, lower and upper case."""
    numbers: dict[str, int] = {}
    for month, name in enumerate(names, start=1):
        numbers |= dict.fromkeys([name.title(), name.lower(), name.upper()], month)
    return numbers


# The lists of `calendar` start with an empty entry, which is skipped.
_MONTHS = {"%b": _number_month_names(calendar.month_abbr[1:]), "%B": _number_month_names(calendar.month_name[1:])}
_UP_TO_59 = "[0-5]?[0-9]"
_PATTERNS = {
    "%Y": "[0-9]{4}",
    "%y": "[0-9]{2}",
    "%m": "1[0-2]|0?[1-9]",
    "%d": "3[01]|[12][0-9]|0?[1-9]",
    "%H": "2[0-3]|[01]?[0-9]",
    "%I": "1[0-2]|0?[1-9]",
    "%M": _UP_TO_59,
    "%S": _UP_TO_59,
    "%f": "[0-9]{1,6}",
    "%p": "[AaPp][Mm]",
    "%z": "Z|[-+][0-9:]+",
    **{directive: "|".join(names) for directive, names in _MONTHS.items()},
}
# The digits of each directive in a format without separators, such as %Y%m%d.
_WIDTHS = {"%Y": 4, "%y": 2, "%m": 2, "%d": 2, "%H": 2, "%M": 2, "%S": 2}
_DATE_PART = re.compile("%[YymdbB]")
_FIELDS = re.compile("((?:%.)+)")  # directives with nothing between them
_PLACEHOLDER_DATE = datetime(2000, 10, 10, tzinfo=UTC)
_MARCH = 3
_DAYS_FROM_MARCH_TO_DECEMBER = 306


def can_parse(date_format: str | None) -> bool:
    """Return whether the graph can read dates of a `strptime` format."""
    if date_format is None:
        return True
    if "%" not in date_format:  # the special format "excel", for Excel's day numbers
        return False
    for field in _FIELDS.findall(date_format):
        directives = re.findall("%.", field)
        supported = _WIDTHS if _needs_fixed_widths(field) else _PATTERNS
        if not all(directive in supported for directive in directives):
            return False
    return True


def parse_dates(graph: Graph, texts: str, date_format: str | None) -> str:
    """Return the ordinal day of each text, as float64 of shape (n,); NaN where it is not a date."""
    texts = graph.strip(texts)
    if date_format is not None:
        return _parse(graph, texts, date_format)
    with_hyphens = parse_iso_dates(graph, texts)
    is_unparsed = graph.op("IsNaN", with_hyphens)
    without_hyphens = _parse(graph, _drop_time(graph, texts), "%Y%m%d")
    return graph.op("Where", is_unparsed, without_hyphens, with_hyphens)


def parse_iso_dates(graph: Graph, texts: str) -> str:
    """Return the ordinal day of each text such as 2026-12-31, with or without a time; NaN for any other."""
    return _parse(graph, _drop_time(graph, graph.strip(texts)), "%Y-%m-%d", is_padded=True)


def _drop_time(graph: Graph, texts: str) -> str:
    for separator in ("T", " "):
        texts, _ = graph.partition(texts, separator)
    return texts


def _parse(graph: Graph, texts: str, date_format: str, is_padded: bool = False) -> str:
    """Return the ordinal day of each text in one format, or NaN. `is_padded` makes leading zeros mandatory."""
    pieces = _FIELDS.split(re.sub(r"\s+", " ", date_format))  # literal, field, literal, …, literal
    matches = graph.op("RegexFullMatch", texts, pattern="".join(_build_regex(piece, is_padded) for piece in pieces))
    # Replace texts that do not match by a valid date, so that every cast below succeeds. They become NaN at the end.
    rest = graph.op("Where", matches, texts, [_PLACEHOLDER_DATE.strftime(date_format)])
    leading_literal = pieces[0]
    if leading_literal:
        _, rest = graph.partition(rest, leading_literal)

    numbers: dict[str, str] = {}
    fields = pieces[1::2]
    separators = pieces[2::2]  # the literal after each field
    for field, separator in zip(fields, separators, strict=True):
        text = rest
        if separator:
            text, rest = graph.partition(rest, separator)
        if _DATE_PART.search(field):
            if " " in date_format:  # a separator such as ", " leaves any repeated spaces in the field
                text = graph.strip(text)
            numbers |= _read_field(graph, text, field)

    months = _count_months(graph, numbers)
    day = numbers.get("%d", 1)  # `graph.op` takes plain numbers as well as tensors
    ordinal = graph.op("Add", _days_before(graph, months), day)
    month_end = _days_before(graph, graph.op("Add", months, 1))
    is_in_month = graph.op("LessOrEqual", ordinal, month_end)
    is_valid = graph.op("And", matches, is_in_month)
    return graph.op("Where", is_valid, graph.op("Cast", ordinal, to=TensorProto.DOUBLE), np.nan)


def _needs_fixed_widths(field: str) -> bool:
    """Return whether a field must be split by counting digits, as %Y%m%d must. A time of day alone is never split."""
    directives = re.findall("%.", field)
    return len(directives) > 1 and bool(_DATE_PART.search(field))


def _build_regex(piece: str, is_padded: bool) -> str:
    """Return the regular expression for one piece of a format: a field, or the literal text between fields."""
    directives = re.findall("%.", piece)
    if not directives:
        return " +".join(map(re.escape, piece.split(" ")))
    is_padded = is_padded or _needs_fixed_widths(piece)
    patterns = "".join(f"(?:{_PATTERNS[directive]})" for directive in directives)
    if is_padded:  # make the leading digit mandatory: "0?[1-9]" becomes "0[1-9]", and "[0-5]?" becomes "[0-5]"
        return patterns.replace("0?", "0").replace("]?", "]")
    return patterns


def _read_field(graph: Graph, text: str, field: str) -> dict[str, str]:
    """Return the number that each directive of a field reads, such as the year for "%Y". Month names give "%m"."""
    if field in _MONTHS:
        return {"%m": graph.look_up(text, _MONTHS[field], default=1)}
    digits = graph.op("Cast", text, to=TensorProto.INT64)
    # Take the digits from the right: for %Y%m%d, 20261231 gives the day 31, then the month 12, then the year 2026.
    numbers = {}
    for directive in reversed(re.findall("%.", field)):
        numbers[directive] = graph.op("Mod", digits, 10 ** _WIDTHS[directive])
        digits = graph.op("Div", digits, 10 ** _WIDTHS[directive])
    return numbers


def _count_months(graph: Graph, numbers: dict[str, str]) -> str:
    """Return the months since March of year 0. Counting from March puts the leap day at the end of a year."""
    year = numbers.get("%Y", 1900)  # the default year of `strptime`
    if "%y" in numbers:  # as in `strptime`, 69 to 99 mean 1969 to 1999, and 00 to 68 mean 2000 to 2068
        # This is (year − 69) mod 100, with 100 added to keep the dividend positive.
        since_1969 = graph.op("Mod", graph.op("Add", numbers["%y"], 100 - 69), 100)
        year = graph.op("Add", since_1969, 1969)
    months = graph.op("Add", graph.op("Mul", year, 12), numbers.get("%m", 1))
    return graph.op("Sub", months, _MARCH)


def _days_before(graph: Graph, months: str) -> str:
    """Return the ordinal of the day before each month begins. `months` is a result of `_count_months`."""
    year = graph.op("Div", months, 12)
    month_lengths = [31, 30, 31, 30, 31, 31, 30, 31, 30, 31, 31]  # March to January
    days_since_march = np.cumsum([0, *month_lengths])  # at the start of each month
    # Ordinals count from January of year 1, so subtract the days that belong to year 0.
    month_offsets = days_since_march - _DAYS_FROM_MARCH_TO_DECEMBER
    year_offset = graph.op("Mul", year, 365)
    month_offset = graph.op("Gather", month_offsets, graph.op("Mod", months, 12))
    days = graph.op("Add", year_offset, month_offset)
    # Every fourth year has a leap day, except for centuries that are not divisible by 400.
    days = graph.op("Add", days, graph.op("Div", year, 4))
    days = graph.op("Sub", days, graph.op("Div", year, 100))
    return graph.op("Add", days, graph.op("Div", year, 400))
