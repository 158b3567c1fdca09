"""A study's result as lines for a terminal."""

import re
from collections.abc import Iterator, Sequence
from textwrap import wrap
from unicodedata import east_asian_width

from fedbucket.learners.results.exhibits import Row, Table
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.notices import Notice, list_warning_texts
from fedbucket.protocol.visible import visible
from fedbucket.wording import count

COLUMNS = 100
_NOT_IN_XML = re.compile("[\ud800-\udfff\ufffe\uffff]")
_NARROWEST_LABEL = 28  # columns


def plain_text(text: str) -> str:
    """Return text with an escape for each character that is invisible, or that XML cannot hold."""
    return _NOT_IN_XML.sub(lambda match: f"\\u{ord(match[0]):04x}", visible(text))


def one_line(text: str) -> str:
    """Return text without line breaks, so that it cannot pass for another line of the output."""
    return plain_text(re.sub(r"[\t\n]+", " ", text))


def wrap_line(text: str, indent: str = "") -> list[str]:
    """Return text as lines of at most `COLUMNS` columns. Further lines start with `indent`."""
    text = one_line(text)
    if _width(text) > len(text):
        columns = COLUMNS * len(text) // max(_width(text), 1)
    else:
        columns = COLUMNS
    return wrap(text, columns, subsequent_indent=indent, break_on_hyphens=False)


def list_warnings(result: StudyResult) -> list[str]:
    """Return one line for each notice, and those of its snippet."""
    return [one_line(line) for notice in result.notices for line in (notice.line, *notice.snippet_lines)]


def mark_notices(notices: Sequence[Notice]) -> list[str]:
    """Return what an overview puts beside an answer: the number of its warnings, and each note."""
    warnings = len(list_warning_texts(notices))
    if warnings:
        marks = [f"see {count(warnings, 'warning')} in the report"]
    else:
        marks = []
    return marks + [notice.sentence.removesuffix(".") for notice in notices if notice.severity == "note"]


def describe_answer(result: StudyResult) -> list[str]:
    """Return the answer, its context and its warnings, one line each."""
    return [*(one_line(str(each)) for each in (result.answer, *result.context) if each), *list_warnings(result)]


def describe_result(result: StudyResult, with_details: bool = False) -> list[str]:
    """Return the answer with its warnings, the tables with their notes, and the flow of rows."""
    lines = describe_answer(result)
    for table in (*result.list_tables(with_details), *([result.flow.table] if result.flow else [])):
        lines += describe_table(table)
    return lines


def describe_table(table: Table) -> list[str]:
    """Return a whole table, after an empty line. Columns beyond the width follow in further blocks.

    The estimates of a forest plot stay beside their rows' other figures.
    """
    rows = [table.head, *(["  " * row.is_indented + row.label, *row.cells] for row in table.rows)]
    lines = ["", one_line(table.caption)]
    blocks = [slice(1, None)] if table.is_forest else _divide_columns(rows)
    for number, columns in enumerate(blocks):
        if number:
            lines.append("")
        lines += align([[row[0], *row[columns]] for row in rows])
    return [*lines, *map(one_line, table.notes)]


def _divide_columns(rows: Sequence[Sequence[str]]) -> Iterator[slice]:
    """Yield runs of columns that fit beside the first one, which holds the labels."""
    widths = [width + 2 for width in _measure_columns([[one_line(cell) for cell in row] for row in rows])]
    start = 1
    for place in range(2, len(widths)):
        if widths[0] + sum(widths[start : place + 1]) > COLUMNS:
            yield slice(start, place)
            start = place
    yield slice(start, None)


def abridge_table(table: Table, most: int) -> list[str]:
    """Return the first rows and columns of a table, in at most `most` lines of `COLUMNS` columns."""
    rows = [row for row in table.rows if row.cells and not (row.mark and row.mark.is_reference)]
    if most < 3 or not rows:
        return []
    shown = rows if len(rows) < most else rows[: most - 2]
    cells = [[heading.partition("\n")[0] for heading in table.head], *map(_flatten, shown)]
    cells = [[one_line(cell) for cell in row] for row in cells]
    widths = [max(map(_width, column)) + 2 for column in zip(*cells, strict=True)]
    kept = len(widths)
    while kept > 2 and min(widths[0], _NARROWEST_LABEL) + sum(widths[1:kept]) > COLUMNS:
        kept -= 1
    room = max(COLUMNS - sum(widths[1:kept]), _NARROWEST_LABEL) - 2
    lines = align([[_shorten(row[0], room), *row[1:kept]] for row in cells])
    if len(shown) < len(rows):
        lines.append(f"  and {len(rows) - len(shown)} more in the report")
    return [_shorten(line, COLUMNS) for line in lines]


def align(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return indented lines with the first column aligned left, and the others right. A row may lack cells."""
    rows = [[one_line(cell) for cell in row] for row in rows]
    widths = _measure_columns(rows)
    return [f"  {'  '.join(_pad(row, widths))}".rstrip() for row in rows]


def _measure_columns(rows: Sequence[Sequence[str]]) -> list[int]:
    return [max(_width(row[place]) for row in rows if place < len(row)) for place in range(max(map(len, rows)))]


def _pad(row: Sequence[str], widths: Sequence[int]) -> Iterator[str]:
    for place, cell in enumerate(row):
        padding = " " * (widths[place] - _width(cell))
        yield padding + cell if place else cell + padding


def _flatten(row: Row) -> list[str]:
    return [row.full_label or row.label, *row.cells]


def _width(text: str) -> int:
    return sum(2 if east_asian_width(character) in "WF" else 1 for character in text)


def _shorten(text: str, columns: int) -> str:
    if _width(text) <= columns:
        return text
    text = text[:columns]
    while _width(text) >= columns:
        text = text[:-1]
    return f"{text}…"
