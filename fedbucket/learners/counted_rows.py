"""The size of a group of rows, to which a site's `min_rows` applies."""

from typing import NamedTuple

from fedbucket.wording import count

MAX_FOR_A_TERM = 20
"""The cap on `min_rows` for a level that is only a model term or an outcome, and has no published figures."""


class CountedRows(NamedTuple):
    """The size of one cell, or of all summed rows.

    Attributes:
        name: the condition that selects the rows, such as "ward = 'c'"; empty for all rows.
        size: the number of persons if the study or the site declares a person column, and otherwise the number of rows.
        unit: "person" or "row".
        is_term, is_binding: copied from the `SplitBy` that defines the cell.
    """

    name: str
    size: int
    unit: str
    is_term: bool = False
    is_binding: bool = True

    def __str__(self) -> str:
        size = count(self.size, self.unit)
        return f"{size} with {self.name}" if self.name else size

    def is_too_small(self, min_rows: int) -> bool:
        """Return whether the cell violates `min_rows`. An empty cell never does."""
        if self.is_term:
            min_rows = min(min_rows, MAX_FOR_A_TERM)
        return self.is_binding and 0 < self.size < min_rows
