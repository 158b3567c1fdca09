"""Parsing dates inside an ONNX graph, as `tables.cells.day` does."""

import calendar
import re
from datetime import UTC, datetime

import numpy as np
from onnx import TensorProto

from fedbucket.learners.prediction.onnx_graph import Graph

_MONTHS = {
    directive: {
        spell(name): month for month, name in enumerate(names) if name for spell in (str.title, str.lower, str.upper)
    }
    for directive, names in (("%b", calendar.month_abbr), ("%B", calendar.month_name))
}
_SIXTY = "[0-5]?[0-9]"
_PATTERNS = {
    "%Y": "[0-9]{4}",
    "%y": "[0-9]{2}",
    "%m": "1[0-2]|0?[1-9]",
    "%d": "3[01]|[12][0-9]|0?[1-9]",
    "%H": "2[0-3]|[01]?[0-9]",
    "%I": "1[0-2]|0?[1-9]",
    "%M": _SIXTY,
    "%S": _SIXTY,
    "%f": "[0-9]{1,6}",
    "%p": "[AaPp][Mm]",
    "%z": "Z|[-+][0-9:]+",
    **{directive: "|".join(names) for directive, names in _MONTHS.items()},
}
_WIDTHS = {"%Y": 4, "%y": 2, "%m": 2, "%d": 2, "%H": 2, "%M": 2, "%S": 2}  # where no separator follows
_DATE_PART = re.compile("%[YymdbB]")
_FIELDS = re.compile("((?:%.)+)")  # directives with nothing between them
_EXAMPLE = datetime(2000, 10, 10, tzinfo=UTC)


def can_parse(date_format: str | None) -> bool:
    """Return whether the graph can read dates of a `strptime` format."""
    if date_format is None:
        return True
    if "%" not in date_format:  # "excel"
        return False
    fields = [re.findall("%.", field) for field in _FIELDS.findall(date_format)]
    joined = [field for field in fields if len(field) > 1 and _DATE_PART.search("".join(field))]
    return all(directive in _PATTERNS for field in fields for directive in field) and all(
        directive in _WIDTHS for field in joined for directive in field
    )


def parse_dates(graph: Graph, texts: str, date_format: str | None) -> str:
    """Return the ordinal day of each text, as float64 of shape (n,); NaN where it is not a date."""
    texts = graph.strip(texts)
    if date_format is not None:
        return _parse(graph, texts, date_format)
    extended = parse_iso_dates(graph, texts)
    return graph.op("Where", graph.op("IsNaN", extended), _parse(graph, _drop_time(graph, texts), "%Y%m%d"), extended)


def parse_iso_dates(graph: Graph, texts: str) -> str:
    """Return the ordinal day of each text such as 2026-12-31, with or without a time; NaN for any other."""
    return _parse(graph, _drop_time(graph, graph.strip(texts)), "%Y-%m-%d", is_padded=True)


def _drop_time(graph: Graph, texts: str) -> str:
    return graph.partition(graph.partition(texts, "T")[0], " ")[0]


def _parse(graph: Graph, texts: str, date_format: str, is_padded: bool = False) -> str:
    pieces = _FIELDS.split(re.sub(r"\s+", " ", date_format))  # literal, field, literal, …, literal
    matches = graph.op("RegexFullMatch", texts, pattern="".join(_pattern(piece, is_padded) for piece in pieces))
    rest = graph.op("Where", matches, texts, [_EXAMPLE.strftime(date_format)])  # so that every cast below succeeds
    if pieces[0]:
        rest = graph.partition(rest, pieces[0])[1]
    numbers: dict[str, str] = {}
    for field, separator in zip(pieces[1::2], pieces[2::2], strict=True):
        text, rest = graph.partition(rest, separator) if separator else (rest, rest)
        if _DATE_PART.search(field):
            numbers |= _read_field(graph, text, field)
    months = _count_months(graph, numbers)
    day = numbers.get("%d", 1)
    ordinal = graph.op("Add", _days_before(graph, months), day)
    exists = graph.op("LessOrEqual", ordinal, _days_before(graph, graph.op("Add", months, 1)))
    return graph.op("Where", graph.op("And", matches, exists), graph.op("Cast", ordinal, to=TensorProto.DOUBLE), np.nan)


def _pattern(piece: str, is_padded: bool) -> str:
    directives = re.findall("%.", piece)
    if not directives:
        return " +".join(map(re.escape, piece.split(" ")))
    is_padded = is_padded or (len(directives) > 1 and bool(_DATE_PART.search(piece)))
    patterns = "".join(f"(?:{_PATTERNS[directive]})" for directive in directives)
    if is_padded:
        return patterns.replace("0?", "0").replace("]?", "]")
    return patterns


def _read_field(graph: Graph, text: str, field: str) -> dict[str, str]:
    if field in _MONTHS:
        return {"%m": graph.look_up(text, _MONTHS[field], 1)}
    digits = graph.op("Cast", text, to=TensorProto.INT64)
    numbers = {}
    for directive in reversed(re.findall("%.", field)):
        numbers[directive] = graph.op("Mod", digits, 10 ** _WIDTHS[directive])
        digits = graph.op("Div", digits, 10 ** _WIDTHS[directive])
    return numbers


def _count_months(graph: Graph, numbers: dict[str, str]) -> str:
    """Return the months since March of year 0. Counting from March puts the leap day at the end of a year."""
    year = numbers.get("%Y", 1900)
    if "%y" in numbers:  # 69 is 1969, and 68 is 2068
        year = graph.op("Add", graph.op("Mod", graph.op("Add", numbers["%y"], 31), 100), 1969)
    return graph.op("Sub", graph.op("Add", graph.op("Mul", year, 12), numbers.get("%m", 1)), 3)


def _days_before(graph: Graph, months: str) -> str:
    """Return the ordinal of the day before each month begins."""
    year = graph.op("Div", months, 12)
    starts = np.cumsum([0, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31, 31]) - 306  # 1 January of year 1 is day 1
    days = graph.op("Add", graph.op("Mul", year, 365), graph.op("Gather", starts, graph.op("Mod", months, 12)))
    for sign, period in (("Add", 4), ("Sub", 100), ("Add", 400)):
        days = graph.op(sign, days, graph.op("Div", year, period))
    return days
