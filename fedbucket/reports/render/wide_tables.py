"""Split a table that is wider than a sheet of paper into parts. Word documents and printed pages both do so.

Each part repeats the first column, which holds the rows' labels. The other columns are the *value columns*. Widths are
in characters. A cell wraps between its words, so a column needs room only for its longest word.
"""

from collections.abc import Iterable, Sequence
from itertools import zip_longest

from fedbucket.learners.results.exhibits import Table

MAX_WORD_LENGTH = 20  # a longer word wraps too, and does not widen its column
_PADDING = 2
_MIN_LABEL_WIDTH = 13
_MAX_VALUE_COLUMNS = 7


def list_texts(table: Table) -> list[list[str]]:
    """Return the texts of each row of a table, starting with its headings."""
    return [list(table.head), *([row.label, *row.cells] for row in table.rows)]


def measure_column(cells: Iterable[str]) -> int:
    """Return the least width that a column needs."""
    longest_word = max((len(word) for cell in cells for word in cell.split()), default=0)
    return min(longest_word, MAX_WORD_LENGTH) + _PADDING


def split_columns(rows: Sequence[Sequence[str]], room: int) -> list[range]:
    """Return the indices of each part's value columns, so that a part is at most `room` wide.

    Args:
        rows: the texts of each row, starting with the headings. A table of only labels has one part.
    """
    columns = list(zip_longest(*rows, fillvalue=""))[: len(rows[0])]  # a row that heads others has only a label
    label_width, *widths = map(measure_column, columns)
    room -= max(label_width, _MIN_LABEL_WIDTH)
    parts = []
    start = 0
    for index in range(1, len(widths)):
        if index - start == _MAX_VALUE_COLUMNS or sum(widths[start : index + 1]) > room:
            parts.append(range(start, index))
            start = index
    return [*parts, range(start, len(widths))]
