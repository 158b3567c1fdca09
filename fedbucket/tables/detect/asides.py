"""Tell a note from a record that has few values. Notes and a line of units below the header are *asides*."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import islice

from fedbucket.tables.formats.normalising import is_missing, parse_day, parse_number
from fedbucket.tables.formats.raw import Line

Counts = Mapping[int, Counter[str]]
"""By a column's position in the header, how many rows have each text."""

_MIN_COLUMNS = 3  # in a narrower table, a row with one missing value has a single cell
_REPEATED_SHARE = 0.95  # of the rows of a category share their value with another row
_PROBED_VALUES = 30


def is_single_text(line: Line, width: int) -> bool:
    """Return whether a line of a table with `width` columns has one filled cell, which holds a text."""
    return width >= _MIN_COLUMNS and len(line.filled) == 1 and _is_text(line.filled[0])


def is_foreign(line: Line, counts: Counts) -> bool:
    """Return whether a line's first text is unlike the values of its column. Otherwise it may be a record's name."""
    position, text = next((position, cell) for position, cell in enumerate(line.cells) if cell.strip())
    if position not in counts or counts[position][text] > 1 or _is_code(text):
        return False
    values = Counter({value: rows for value, rows in counts[position].items() if value != text and value.strip()})
    probed = list(islice(values, _PROBED_VALUES))
    are_categories = sum(rows for rows in values.values() if rows > 1) > _REPEATED_SHARE * values.total()
    are_codes = sum(map(_is_code, probed)) > len(probed) / 2
    return are_categories or are_codes


def list_footnotes(last_lines: Sequence[Line], width: int, counts: Counts) -> list[Line]:
    """Return the notes below a table: the sparse lines at its end, from the first that is clearly no record."""
    lines = list(last_lines)
    start = len(lines)
    while start > 1 and _is_sparse(lines[start - 1], width):
        start -= 1
    for index in range(start, len(lines)):
        line = lines[index]
        follows_gap = line.number - lines[index - 1].number > 1
        is_foreign_cell = is_single_text(line, width) and is_foreign(line, counts)
        if follows_gap or is_foreign_cell or line.filled[0].endswith(":"):
            return lines[index:]
    return []


def _is_sparse(line: Line, width: int) -> bool:
    """Return whether a line is a single text, or a few cells that start with words, as "Printed on | 2026-01-02"."""
    if is_single_text(line, width):
        return True
    return 1 < len(line.filled) <= width / 2 and _is_text(line.filled[0]) and not _is_code(line.filled[0])


def _is_text(cell: str) -> bool:
    return not is_missing(cell) and math.isnan(parse_number(cell)) and math.isnan(parse_day(cell))


def _is_code(cell: str) -> bool:
    """Return whether a cell is a number or an identifier: one word with a digit."""
    return any(map(str.isdigit, cell)) and len(cell.split()) == 1
