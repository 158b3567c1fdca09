"""Find the header among the first lines of a text file or a sheet.

*Title lines* precede the header. *Row names* are a first column that has no cell in the header, as R writes it.
"""

import math
from collections import Counter
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any, NamedTuple

from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.formats.delimited import SEPARATORS, open_text, split_row
from fedbucket.tables.formats.limits import MAX_ROW
from fedbucket.tables.formats.normalising import is_missing, parse_number
from fedbucket.wording import join_first_few

SEARCHED_LINES = 60
_MIN_NAMED_ROWS = 3  # with fewer rows, distinct first cells are too weak a sign of row names


def split_first_lines(path: Path, declared: FileFormat) -> list[list[str]]:
    """Return the cells of the first lines, split at the separator that gives most of them the same width."""
    lines = []
    with open_text(path, declared.encoding) as file:
        for _ in range(SEARCHED_LINES):
            line = file.readline(MAX_ROW // SEARCHED_LINES)
            if not line:
                break
            lines.append(line.rstrip("\n"))
    if lines and lines[0].lstrip('"').startswith("sep="):  # Excel's line that names the separator
        lines[0] = ""  # emptied and not removed, so that the other lines keep their numbers
    splits = []
    for separator in declared.separator or SEPARATORS:
        rows = []
        for line in lines:
            cells = split_row(line, separator, declared.quoting)
            rows.append(cells if isinstance(cells, list) else [])  # a string reports a quoting error
        splits.append(rows)
    return max(splits, key=_find_usual_width)  # the most rows of equal width, and then the most columns


class _UsualWidth(NamedTuple):
    """The most frequent row width, ignoring rows of one cell. Instances compare by `rows` first.

    Attributes:
        rows: how many rows have this width.
        cells: the width.
    """

    rows: int
    cells: int


def _find_usual_width(rows: list[list[str]]) -> _UsualWidth:
    widths = Counter(len(row) for row in rows if len(row) > 1)
    if not widths:
        return _UsualWidth(rows=0, cells=0)
    cells, count = widths.most_common(1)[0]
    return _UsualWidth(count, cells)


def find_header(rows: list[list[str]]) -> dict[str, Any]:
    """Return the settings `title_lines` and `row_names`, as far as a file's first rows need them."""
    width = _find_usual_width(rows).cells
    line_numbers = [number for number, row in enumerate(rows) if _count_filled(row)]
    filled_rows = [rows[number] for number in line_numbers]
    for index, row in enumerate(filled_rows[:-1]):  # a header needs a row below it
        if _count_filled(row) <= width / 2:
            continue  # a title, since a header fills most of the columns
        if _has_number(row):
            break  # a data row, so no header can follow
        below = filled_rows[index + 1 :]
        if len(row) < width and not _has_number(below[0]):
            continue  # probably a title too: it is short, and the next row looks like a header

        settings: dict[str, Any] = {}
        if index > 0:
            settings["title_lines"] = line_numbers[index]
        if len(row) == width - 1 and _start_with_row_names(below, width):
            settings["row_names"] = True
        return settings
    return {}


def _count_filled(row: Sequence[str]) -> int:
    return len([cell for cell in row if cell.strip()])


def _start_with_row_names(rows: list[list[str]], width: int) -> bool:
    """Return whether rows that are one cell wider than the header start with a row name.

    Row names must be unique. If every row ends with an empty cell, a trailing separator explains the width instead.
    """
    if len(rows) < _MIN_NAMED_ROWS:
        return False
    if any(len(row) != width for row in rows):
        return False
    first_cells = {row[0] for row in rows}
    if len(first_cells) != len(rows):
        return False
    last_cells = (row[-1] for row in rows)
    return any(last_cells)


def _has_number(row: Sequence[str]) -> bool:
    return any(not math.isnan(parse_number(cell)) for cell in row)


def find_sheet_title(rows: Sequence[Sequence[str]]) -> int:
    """Return the `title_lines` of a sheet with these first rows. A header counts with or without a row below it."""
    # A header is recognised by filling most columns, so empty columns must not count.
    filled_columns = [index for index, cells in enumerate(zip(*rows, strict=True)) if any(cells)]
    narrowed = [[row[index] for index in filled_columns] for row in rows]
    stand_in_row = ["0"] * len(filled_columns)
    title_lines: int = find_header([*narrowed, stand_in_row]).get("title_lines", 0)
    return title_lines


def describe_split_header(rows: Sequence[Sequence[str]], title_lines: int) -> str | None:
    """Describe a header of two rows, if some columns have their names only in the row that is not read."""
    header_index = next((index for index in range(title_lines, len(rows)) if _count_filled(rows[index])), len(rows))
    if header_index + _MIN_NAMED_ROWS >= len(rows):
        return None
    header = rows[header_index]
    names = _list_names_below(header, rows[header_index + 1], rows[header_index + 2 :])
    first_line = header_index + 1
    if not names and header_index:
        names = _list_names_above(header, rows[header_index - 1], rows[header_index + 1 :])
        first_line = header_index
    if not names:
        return None
    return (
        f"the header has two rows ({first_line} and {first_line + 1}), which loses the columns "
        f"{join_first_few([repr(name) for name in names])}: put each column's name into one row, and delete the other"
    )


def _list_names_below(header: Sequence[str], below: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the names that lie below an empty or a repeated heading, as under one that spans several columns."""
    if _has_number(below):
        return []
    columns = list(zip_longest(header, below, *rows, fillvalue=""))
    uses = Counter(map(str.strip, header))
    names = []
    has_text_above_numbers = False
    has_spanning_heading = False  # one that fills both rows
    for heading, name, *cells in columns:
        values = [cell for cell in cells if not is_missing(cell)]
        if not values or name in values:
            continue
        if not is_missing(name):
            has_text_above_numbers |= all(_has_number([value]) for value in values)
            if not heading.strip() or uses[heading.strip()] > 1:
                names.append(name.strip())
        elif heading.strip() and not name.strip():
            has_spanning_heading |= len(values) == sum(map(any, rows))
    return names if has_text_above_numbers or has_spanning_heading else []


def _list_names_above(header: Sequence[str], above: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the names above the empty headings of filled columns. A line of one cell is a title."""
    if _count_filled(above) < 2:
        return []
    columns = zip_longest(header, above, *rows, fillvalue="")
    return [name.strip() for heading, name, *cells in columns if name.strip() and not heading.strip() and any(cells)]
