"""Look for the lines of a file that are no records, while its survey reads it. This never runs in a round.

These are totals, a second header, and the asides that `asides.py` describes.
"""

import math
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.detect.asides import is_foreign, is_single_text, list_footnotes
from fedbucket.tables.detect.overlaps import RowSample
from fedbucket.tables.detect.totals import LAST_ROWS, Cell, FindLines, Numbers, Row, TotalsSearch
from fedbucket.tables.formats.normalising import is_missing, name_key, parse_number
from fedbucket.tables.formats.raw import Line, RawColumn, thousands_mark
from fedbucket.tables.formats.sources import Origin, RawBlock
from fedbucket.tables.rows.top_codes import is_top_code

_PROBED_CELLS = 30  # decide whether a column holds numbers
_MAX_SUMMED_COLUMNS = 24  # half of them at each end
_MIN_MEASURED = 8  # distinct values among those cells, so that a column is no flag or code
_HEADER_COLUMNS = 4  # are searched for column names
_MAX_CANDIDATES = 200  # lines that are examined whole, per block and kind
_MAX_HEADER_SHARE = 0.2  # of the rows; if more rows hold column names, those are values
_LEVEL_FACTOR = 2  # a text is a level if it has this many times the rows that seem to be totals


class PartAudit:
    """What was found in one file or sheet.

    Attributes:
        other_lines: as in `RawTable`, once the part has been read.
        has_lines: whether the file stores lines, as text and workbooks do, and not columns.
        other_headers: the lines that hold the column names, but not as the header does.
        other_tables: the lines that head another table, below an empty line.
        last_lines: the last few rows.
        partitions: the folders such as "year=2024" that the part lies in.
        fractions: by column of numbers, whether its first rows lie from 0 to 1, and their median.
    """

    def __init__(self, block: RawBlock, origin: Origin, names: Sequence[str]) -> None:
        self.part = origin.part
        self.other_lines = origin.table.other_lines
        self.has_lines = origin.table.find_line is not None
        self.is_text = bool(block.separator)
        self.rows = 0
        self.other_headers: list[Line] = []
        self.other_tables: list[Line] = []
        self.last_lines: deque[Line] = deque(maxlen=LAST_ROWS)
        self._header = origin.table.names
        self._positions = {name: origin.positions[name] for name in names if name in origin.positions}
        numeric = [name for name in self._positions if _holds_numbers(block.columns[name])]
        half = _MAX_SUMMED_COLUMNS // 2
        self._numeric = list(dict.fromkeys([*numeric[:half], *numeric[-half:]]))
        self.totals = TotalsSearch(len(self._numeric))
        self.partitions = tuple(name for name in self.part.file.parent.parts if "=" in name)
        self.sample = RowSample(self._header, self._numeric, self.partitions)
        self.fractions: dict[str, tuple[bool, float]] = {}
        self._name_cells = Counter[str]()  # by column
        self._units: Line | None = None
        self._single_cells: list[Line] = []

    def add(self, block: RawBlock, origin: Origin, rows: int) -> None:
        """Examine the next rows."""
        find_lines = partial(self._find_lines, block, origin)
        numbers = np.empty((rows, len(self._numeric)), order="F")
        for index, name in enumerate(self._numeric):
            numbers[:, index] = _parse_numbers(block.columns[name], block.separator)
        self.totals.add(numbers, find_lines)
        self.last_lines += find_lines(range(rows)[-LAST_ROWS:])
        if not self.rows:
            self.fractions = dict(_measure_fractions(self._numeric, numbers))
        if self.has_lines:
            self.sample.add(numbers, find_lines)
            self.other_headers += filter(self._is_header, find_lines(self._find_column_names(block, rows)))
            self._add_text_rows(np.isnan(numbers).all(axis=1), find_lines)
        self.rows += rows

    @property
    def has_names_as_values(self) -> bool:
        """Whether lines were skipped as headers, although each searched column has its own name among its values."""
        searched = list(self._positions)[:_HEADER_COLUMNS]
        has_names = bool(searched) and all(self._name_cells[name] for name in searched)
        return has_names and self.other_lines["header"] > 0

    def list_asides(self, values: Mapping[str, Counter[str]]) -> list[Line]:
        """Return the notes and the line of units. `values` has the survey's counts."""
        counts = {position: values[name] for name, position in self._positions.items()}
        notes = [line for line in self._single_cells if is_foreign(line, counts)]
        if self.has_lines:
            notes += list_footnotes(self.last_lines, len(self._header), counts)
        lines = {line.number: line for line in [*notes, *filter(None, [self._units])]}
        return [lines[number] for number in sorted(lines)]

    def count_cell(self, cell: Cell, values: Mapping[str, Counter[str]]) -> int:
        """Return how many rows have a cell, by the survey's `values`, or else among the last rows."""
        position, text = cell
        names = [name for name, at in self._positions.items() if at == position]
        if not self.has_lines:  # the lines hold only the surveyed columns
            names = [list(self._positions)[position]]
        if names:
            return values[names[0]][text]
        return sum(list(line.cells[position : position + 1]) == [text] for line in self.last_lines)

    def _find_lines(self, block: RawBlock, origin: Origin, indices: Sequence[int]) -> list[Line]:
        if origin.table.find_line is not None:
            return list(map(origin.table.find_line, indices))
        columns = [block.columns[name].take(np.array(indices, np.intp)).texts() for name in self._positions]
        return [Line(self.rows + row + 1, [cells[at] for cells in columns]) for at, row in enumerate(indices)]

    def _find_column_names(self, block: RawBlock, rows: int) -> list[int]:
        """Return the rows in which several of the first columns hold a column's name."""
        spellings = {spell(name) for name in self._header for spell in (str, str.lower, str.upper, str.title)}
        spellings |= {f" {name}" for name in spellings}
        searched = list(self._positions)[:_HEADER_COLUMNS]
        names_per_row = np.zeros(rows, np.intp)
        for name in searched:
            is_name = block.columns[name].is_in(spellings)
            self._name_cells[name] += int(is_name.sum())
            names_per_row += is_name
        found = np.flatnonzero(names_per_row >= max(1, min(2, len(searched) - 1)))
        are_values = len(found) > max(1, _MAX_HEADER_SHARE * rows)
        return [] if are_values else found[:_MAX_CANDIDATES].tolist()

    def _is_header(self, line: Line) -> bool:
        cells = list(map(name_key, line.cells))
        names = list(map(name_key, self._header))
        is_in_order = all(cell in ("", name) for cell, name in zip(cells, names, strict=False))  # it swaps nothing
        return not is_in_order and len(set(cells).intersection(names)) > max(1, len(names) / 2)

    def _add_text_rows(self, lacks_numbers: NDArray[np.bool_], find_lines: FindLines) -> None:
        """Examine the rows without a number in any column of numbers."""
        indices = np.flatnonzero(lacks_numbers)[:_MAX_CANDIDATES].tolist()
        for index, line in zip(indices, find_lines(indices), strict=True):
            texts = self._list_texts_among_numbers(line)
            if is_single_text(line, len(self._header)):
                self._single_cells.append(line)
            elif self.rows + index == 0 and len(texts) > 1:
                self._units = line
            elif texts and len(line.filled) > 1 and not lacks_numbers[index + 1 : index + 2].all():
                above_title = max(index - 2, 0)  # a title may stand between the empty line and the heading
                (earlier,) = find_lines([above_title])
                if line.number - earlier.number > index - above_title:
                    self.other_tables.append(line)

    def _list_texts_among_numbers(self, line: Line) -> set[str]:
        cells = [line.cells[self._positions[name]] for name in self._numeric]
        return {cell for cell in cells if not is_missing(cell) and not is_top_code(cell)}


class RowAudit:
    """The audits of a table's parts that have rows."""

    def __init__(self) -> None:
        self.parts: list[PartAudit] = []

    def add_block(self, block: RawBlock, names: Sequence[str]) -> None:
        """Examine the next rows of the columns `names`."""
        origin = block.origin
        if origin is None:
            return
        if not self.parts or self.parts[-1].part != origin.part:
            self.parts.append(PartAudit(block, origin, names))
        self.parts[-1].add(block, origin, rows=len(block.columns[names[0]]))

    def list_totals(self, values: Mapping[str, Counter[str]]) -> Iterator[tuple[PartAudit, list[Row]]]:
        """Yield each part with its totals. A category's level, such as the rating "Average", is no sign of one."""
        suspects = [
            [cell for row in part.totals.list_totals(set()) for cell in row.worded_cells] for part in self.parts
        ]
        uses = Counter(cell for cells in suspects for cell in cells)
        for part, cells in zip(self.parts, suspects, strict=True):
            levels = {cell for cell in cells if part.count_cell(cell, values) >= _LEVEL_FACTOR * uses[cell]}
            yield part, part.totals.list_totals(levels)


def _measure_fractions(names: Sequence[str], numbers: Numbers) -> Iterator[tuple[str, tuple[bool, float]]]:
    for name, column in zip(names, numbers.T, strict=True):
        positive = column[column > 0]
        if len(set(positive[:_PROBED_CELLS].tolist())) >= _MIN_MEASURED:
            yield name, (bool(positive.max() <= 1), float(np.median(positive)))


def _holds_numbers(cells: RawColumn) -> bool:
    evenly_spaced = np.unique(np.linspace(0, len(cells) - 1, _PROBED_CELLS).astype(np.intp))
    texts = [text for text in cells.take(evenly_spaced).texts() if not is_missing(text)]
    return 2 * sum(not math.isnan(parse_number(text)) for text in texts) > len(texts)


def _parse_numbers(cells: RawColumn, separator: str) -> Numbers:
    """Return a column's numbers, before its decimal mark is detected. A semicolon suggests a decimal comma."""
    thousands = thousands_mark(FileFormat(), "", separator)
    numbers, other_rows = cells.plain_numbers(thousands)
    texts, indices = cells.take(other_rows).distinct()
    numbers[other_rows] = np.array([parse_number(text, thousands) for text in texts])[indices]
    return numbers
