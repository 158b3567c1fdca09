"""Tell the lines of a text file or a sheet that are no rows. Each is judged by itself, the header and `[file]`."""

import re
from collections.abc import Iterable, Sequence
from typing import Any, Literal

from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.formats.normalising import fold_text
from fedbucket.tables.formats.raw import typed_text

LineKind = Literal["empty", "header", "labelled", "footer"]
"""A line without any value, a repeated header, a line with a label of `skip_rows`, or a line of the `footer`."""

_SCREENED_WORDS = 4
_PUNCTUATION = r"[^\w\n]*+"


class LineRules:
    """The rules for the lines below one header.

    Attributes:
        skips_empty: whether a line without any value is no row. In a table of one column, it is an empty cell.
    """

    def __init__(self, header: Sequence[str], declared: FileFormat, *, skip_empty: bool) -> None:
        names = list(filter(None, map(fold_text, header)))  # a workbook's export has a column for any remark
        has_several_columns = len(names) > 1
        self.skips_empty = skip_empty and has_several_columns
        self._labels = set(map(fold_text, declared.skip_rows))
        self._beginnings = list(declared.skip_rows)
        self._names: list[str] = []
        if has_several_columns and declared.skips_repeated_headers:
            self._names = names
            self._beginnings.append(" ".join(header))

    def classify(self, cells: Iterable[Any]) -> LineKind | None:
        """Return why a line is no row; None for a row."""
        filled = filter(str.strip, map(typed_text, cells))
        first = next(filled, None)
        if first is None:
            return "empty" if self.skips_empty else None
        label = fold_text(first)
        if label in self._labels:
            return "labelled"
        if [label] == self._names[:1] and list(map(fold_text, filled)) == self._names[1:]:
            return "header"
        return None

    def list_patterns(self) -> list[str]:
        """Return patterns for the lines that start like a label or the header. Only these need to be split."""
        patterns = []
        for beginning in self._beginnings:
            words = re.findall(r"\w+", beginning)[:_SCREENED_WORDS]
            patterns.append(rf"{_PUNCTUATION}(?i:{_PUNCTUATION.join(words)})[^\n]*+")
        return patterns
