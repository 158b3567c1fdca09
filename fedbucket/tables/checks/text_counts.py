"""Count each text of a category by itself, as the file spells it.

A private study's refusals use these counts (`verdict.py`). The schema decides how a text is read, but neither which
texts are counted nor how many rows a text has.
"""

from collections import Counter
from itertools import zip_longest

import numpy as np

from fedbucket.tables.rows.parsing import ParsedCells

_MAX_TEXTS = 10_000  # distinct texts per column; any that first appear after these are not counted
_MISSING = -1

_Text = tuple[str, str | None]  # with its code if it is a value label, because the code also decides how it is read


class TextCounts:
    """The rows of each text of a category with this many agreed `levels`."""

    def __init__(self, levels: int) -> None:
        self._levels = levels
        self._rows = Counter[_Text]()
        self._readings: dict[_Text, int] = {}  # a level's index, `levels` for a stray, or `_MISSING`

    def add(self, cells: ParsedCells) -> None:
        """Count the next cells."""
        texts, indices = cells.raw.distinct()
        is_unlisted = cells.values == self._levels
        readings = np.empty(len(texts), np.int64)
        readings[indices] = np.where(is_unlisted & cells.missing, _MISSING, cells.values)
        codes = cells.raw.list_label_codes()
        for index, code in enumerate(codes):
            if code is not None and readings[index] == self._levels:  # a value label is never a stray
                readings[index] = _MISSING
        coded_texts = zip_longest(texts, codes)
        rows_by_text = np.bincount(indices, minlength=len(texts))
        for text, rows, reading in zip(coded_texts, rows_by_text.tolist(), readings.tolist(), strict=True):
            if rows and (text in self._rows or len(self._rows) < _MAX_TEXTS):
                self._rows[text] += rows
                self._readings[text] = reading

    def summarise(self) -> tuple[int, ...]:
        """Return the rows of each level's most frequent text, and then those of the most frequent stray."""
        most_rows = [0] * (self._levels + 1)
        for text, reading in self._readings.items():
            if reading != _MISSING:
                most_rows[reading] = max(most_rows[reading], self._rows[text])
        return tuple(most_rows)
