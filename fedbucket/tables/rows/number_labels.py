"""Read a labelled cell of a numeric column by its label alone, as a private study does.

pandas' `to_stata`, Stata's `encode` and SPSS's AUTORECODE number the values that occur, so one row can change the codes
of all others. It can also change the file's set of labels. This reader therefore sees neither.
"""

import math

from fedbucket.protocol.settings import FileFormat, Numeric
from fedbucket.tables.formats.normalising import level_key, parse_number
from fedbucket.tables.rows.labelled_numbers import read_stated_amount
from fedbucket.tables.rows.level_labels import LevelIndex


class NumberLabelReader:
    """Gives a value label its number in the agreed unit. `thousands` is the mark that groups the column's digits."""

    def __init__(self, name: str, column: Numeric, declared: FileFormat, thousands: str = ",") -> None:
        self._agreed = LevelIndex(list(column.level_labels), column.level_labels)
        self._format = declared.column(name)
        self._limits = find_site_limits(name, column, declared)
        self._thousands = thousands
        missing_codes = list_missing_codes(name, column, declared)
        self._missing_keys = set(map(level_key, missing_codes)) - {""}
        self._missing_numbers = {parse_number(code, thousands) for code in missing_codes}

    def read(self, label: str) -> float:
        """Return the study's code for a label, or else the amount that it states; NaN if the cell is missing."""
        if self.is_declared_missing(label):
            return math.nan
        code = self.find_agreed_code(label)
        if code is not None:
            return math.nan if self.is_declared_missing(code) else parse_number(code)
        amount = read_stated_amount(label, self._limits, self._thousands)
        converted = amount * self._format.factor + self._format.offset
        if amount in self._missing_numbers or not math.isfinite(converted):
            return math.nan
        return converted

    def find_agreed_code(self, label: str) -> str | None:
        """Return the code to which the study gives this label."""
        level = self._agreed.find_label(label)
        return None if level is None else self._agreed.levels[level]

    def is_declared_missing(self, text: str) -> bool:
        """Return whether the study or the site lists a text among the column's missing codes."""
        return level_key(text) in self._missing_keys


def list_missing_codes(name: str, column: Numeric, declared: FileFormat) -> tuple[str, ...]:
    """Return the missing codes that the site and the study declare for a column."""
    return (*declared.missing, *declared.column(name).missing, *column.missing_codes)


def find_site_limits(name: str, column: Numeric, declared: FileFormat) -> tuple[float, float] | None:
    """Return the study's limits of a column in the site's unit."""
    limits = column.plausible or column.range
    if limits is None:
        return None
    column_format = declared.column(name)
    low, high = ((limit - column_format.offset) / column_format.factor for limit in limits)
    return low, high
