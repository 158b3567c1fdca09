"""The cells of an SPSS or Stata column, in which a *value label* can stand for a code."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np

from fedbucket.tables.formats.raw import Indices, RawColumn, typed_text


class LabelledCells(RawColumn):
    """Cells whose text is their value label, or else their value."""

    def __init__(self, values: Sequence[Any], labels: Mapping[Any, str]) -> None:
        super().__init__([typed_text(labels.get(value, value)) for value in values])
        self._values = values
        self._label_by_code = labels

    def take(self, rows: Indices) -> RawColumn:
        return LabelledCells([self._values[row] for row in rows.tolist()], self._label_by_code)

    def distinct(self) -> tuple[list[str], Indices]:
        """Return the distinct cells' texts, and each cell's index. A text repeats if several codes have it."""
        pairs, indices = self._distinct_pairs
        texts, text_indices = RawColumn([text for text, _ in pairs]).distinct()  # blanks the overlong ones
        return [texts[index] for index in text_indices.tolist()], indices

    def list_label_codes(self) -> list[str | None]:
        pairs, _ = self._distinct_pairs
        return [code for _, code in pairs]

    @cached_property
    def _distinct_pairs(self) -> tuple[list[tuple[str, str | None]], Indices]:
        codes = {code: typed_text(code) for code in self._label_by_code}
        pairs = list(zip(self._cells, map(codes.get, self._values), strict=True))
        index_by_pair = {pair: index for index, pair in enumerate(dict.fromkeys(pairs))}
        return list(index_by_pair), np.fromiter(map(index_by_pair.__getitem__, pairs), np.intp, len(pairs))
