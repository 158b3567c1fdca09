"""The table of baseline characteristics ("Table 1") as summary.json stores it, and its CSV and detailed forms.

`baseline.baseline_table` computes the content. A *line* is one statistic of one data column, with a cell for each group
of rows. An *unlisted* value is one that a category's agreed levels omit.
"""

import math
from collections.abc import Iterator
from datetime import date
from statistics import median
from typing import Any

from fedbucket.learners.results.exhibits import Row, Table
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.rounding import NOT_GIVEN, decimals_for, format_count, format_number, format_significant
from fedbucket.learners.results.stored_tables import ESTIMATE_COLUMNS, DataTable
from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import FederationSettings
from fedbucket.tables.schema.calendar_years import FIRST_YEAR, LAST_YEAR
from fedbucket.wording import SPACE

FOUR_FIFTHS = (
    "this study started with table.method = 1, which leaves out the one row in five that is held out. Its counts are "
    "about four fifths of the eligible rows"
)
UNNAMED = ("(other or missing)", "(other)")
"""The labels of the line or group that collects all unlisted levels."""
DIVIDED_PERSONS = (
    "Each person is divided equally among the values of their rows: one positive row in four counts as a quarter. "
    "Only the total is a number of persons; to count those who ever have a value, make it an inclusion criterion"
)
_REPEATED_PERSONS = "The table counts rows, not persons: a person with several rows is counted several times"
MEAN = "mean"
CLIPPED_MEAN = "clipped mean"
"""The statistic of a mean of values that were cut to limits, and that may differ from the mean by any amount."""
_LOCATIONS = (MEAN, CLIPPED_MEAN, "median", "lower quartile", "upper quartile")
_ROUNDS_TO_ONE_ROW = 0.5  # an estimated count of at least this is treated as one row or more
_NONE_CLIPPED = 1e-9  # a share of clipped values up to this counts as 0
_ROUNDING_TOLERANCE = 1e-6  # in units of the last digit: floating-point error must not widen a printed interval
_VALUE_FIELDS = ("value", "noise", "share", "share_noise")
_INTERVAL_FIELDS = (
    "low",
    "high",
    "share_low",
    "share_high",
    "clipped_low",
    "clipped_high",
    "outside",
    "outside_low",
    "outside_high",
)


class Cell(Document):
    """One statistic of one group. Dates are in ISO 8601, with their noise in days.

    Attributes:
        value, noise, low, high: the estimate, its standard error and its 95 % interval; None if it is withheld.
        share: for a count, its share of the group. The fields `share_…` give the share's uncertainty.
        clipped_low, clipped_high: for a mean, the range to which the values were clipped.
        outside: the share of the values outside that range. The fields `outside_…` give its uncertainty.
    """

    value: float | str | None = None
    noise: float | None = None
    low: float | str | None = None
    high: float | str | None = None
    share: float | None = None
    share_noise: float | None = None
    share_low: float | None = None
    share_high: float | None = None
    clipped_low: float | str | None = None
    clipped_high: float | str | None = None
    outside: float | None = None
    outside_noise: float | None = None
    outside_low: float | None = None
    outside_high: float | None = None

    @property
    def estimate(self) -> Estimate | None:
        """The value with its interval; None if it is withheld. A date is converted to ordinal days."""
        if self.value is None:
            return None
        low = None if self.low is None else _to_number(self.low)
        high = None if self.high is None else _to_number(self.high)
        return Estimate(value=_to_number(self.value), error=self.noise or 0.0, low=low, high=high)

    @property
    def share_estimate(self) -> Estimate | None:
        """A count's share of its group; None if noise hides the group's size."""
        if self.share is None:
            return None
        return Estimate(value=self.share, error=self.share_noise or 0.0, low=self.share_low, high=self.share_high)

    @property
    def is_clipped(self) -> bool:
        """Whether the cell is a mean of values that may have been clipped."""
        max_share_outside = self.outside_high or 0.0
        return max_share_outside > _NONE_CLIPPED


class BaselineLine(Document):
    """One statistic of one column, with a cell for each group.

    Attributes:
        column: the column's name; "" in the table's first line, which holds the groups' sizes.
        level: the category that the line counts; "" if there is none.
        bin_width: for a quantile that was read from a histogram, the width of the widest bin.
        withheld: the reason for each empty cell, and None for the other cells. The whole tuple may be empty.
    """

    column: str
    statistic: str
    level: str
    bin_width: float | None
    cells: tuple[Cell, ...]
    withheld: tuple[str | None, ...] = ()

    @property
    def is_mean(self) -> bool:
        """Whether the line has means, clipped or not."""
        return self.statistic in (MEAN, CLIPPED_MEAN)


class BaselineTable(Document):
    """A baseline table. Its first line has the size of each group.

    Attributes:
        by: the column that defines the groups.
        unit: what is counted, such as rows or persons.
        counting: what a count means, if a person can have several rows.
        measured_means: whether means come from sums of the values, and not from histograms.
        exact: whether the study used the exact method, which adds no privacy noise.
        consistent: whether the counts were adjusted to add up, as they are since fedbucket 0.4.0.
        all_rows: False for an old study that left out its held-out rows.
    """

    by: str | None
    unit: str
    counting: str | None = None
    measured_means: bool
    exact: bool = False
    consistent: bool = False
    all_rows: bool
    groups: tuple[str, ...]
    lines: tuple[BaselineLine, ...]

    def to_data(self, name: str, counting: str | None = None) -> DataTable:
        """Return one CSV row per line and group. A withheld value is empty, and has its reason in the column `note`.

        Args:
            counting: a sentence on what a count means. It becomes the note of each row that is not withheld.
        """
        rows = []
        for line in self.lines:
            notes = []
            if not line.column and not self.all_rows:  # the line without a column holds the groups' sizes
                notes.append(FOUR_FIFTHS)
            if counting:
                notes.append(counting)
            note = ". ".join(notes) or None

            reasons = line.withheld or [None] * len(line.cells)
            for group, cell, reason in zip(self.groups, line.cells, reasons, strict=True):
                figures = [getattr(cell, field) for field in _VALUE_FIELDS]
                figures.append(line.bin_width)
                figures += [getattr(cell, field) for field in _INTERVAL_FIELDS]
                remark = f"withheld: {reason}" if reason else note
                rows.append([line.column, line.statistic, line.level, group, *map(_round_float, figures), remark])
        return DataTable(
            name,
            ["column", "statistic", "level", "group", *_VALUE_FIELDS, "bin_width", *_INTERVAL_FIELDS, "note"],
            rows,
        )

    def ungroup_years(self, column: str, text: str) -> str:
        """Return formatted values of a column, without thousands separators if they may be calendar years.

        The values decide, because a year can have any name, and another number of four digits needs no separator.
        """
        lines = [line for line in self.lines if line.column == column and line.statistic in _LOCATIONS]
        values = [cell.value for line in lines for cell in line.cells if isinstance(cell.value, float)]
        if values and FIRST_YEAR < median(values) < LAST_YEAR:
            return text.replace(",", "")
        return text

    def name_statistic(self, line: BaselineLine) -> str:
        """Return a line's level or statistic. That of a clipped mean states the limits, which all groups share."""
        if line.statistic != CLIPPED_MEAN:
            return line.level or line.statistic
        cell = next((cell for cell in line.cells if cell.clipped_low is not None), None)
        if cell is None:  # only a group that is not shown had a mean
            return line.statistic
        limits = f"{format_end(cell.clipped_low)} and {format_end(cell.clipped_high)}"
        return f"mean, clipped at {self.ungroup_years(line.column, limits)}"

    def has_rows(self, count: Estimate | None) -> bool:
        """Return whether a count of missing or unlisted values is large enough to show its line or group.

        The count must round to at least one row. A consistent table has already set insignificant counts to 0. In an
        older table, the lower end of the interval decides.
        """
        if count is None:
            return False
        if self.consistent:
            return count.value >= _ROUNDS_TO_ONE_ROW
        low, _ = count.ends
        return low >= _ROUNDS_TO_ONE_ROW

    def to_estimates(self) -> DataTable:
        """Return one row per line and group. Dates are left out, because they are not numbers."""
        rows = []
        for line in self.lines:
            term = self.name_statistic(line)
            if line.column:
                term = f"{line.column}: {term}"
            for group, cell in zip(self.groups, line.cells, strict=True):
                if not isinstance(cell.value, str):
                    p_value = None
                    rows.append((term, cell.value, cell.low, cell.high, p_value, group, cell.share))
        return DataTable("estimates", (*ESTIMATE_COLUMNS, "group", "share"), rows)

    def without_empty_groups(self) -> "BaselineTable":
        """Drop the empty groups. The group of unlisted values is dropped unless `has_rows` holds for it."""
        group_sizes = self.lines[0].cells
        indices = []
        for index, (group, cell) in enumerate(zip(self.groups, group_sizes, strict=True)):
            if index == 0 or self._shows_group(group, cell.estimate):  # the first group is the total, and always stays
                indices.append(index)

        def select(by_group: tuple[Any, ...]) -> tuple[Any, ...]:
            if not by_group:  # `withheld` is optional
                return ()
            return tuple(by_group[index] for index in indices)

        lines = (
            line.model_copy(update={"cells": select(line.cells), "withheld": select(line.withheld)})
            for line in self.lines
        )
        return self.model_copy(update={"groups": select(self.groups), "lines": tuple(lines)})

    def _shows_group(self, group: str, size: Estimate | None) -> bool:
        if size is None:
            return True
        if group.endswith(UNNAMED):  # the group of unlisted values
            return self.has_rows(size)
        _, high = size.ends
        return high >= _ROUNDS_TO_ONE_ROW

    def list_withheld(self) -> Iterator[tuple[str, list[str]]]:
        """Yield each reason why figures are withheld, with the columns that it concerns."""
        columns: dict[str, list[str]] = {}
        for line in self.lines:
            for reason in line.withheld:
                if reason and line.column not in columns.get(reason, ()):
                    columns.setdefault(reason, []).append(line.column)
        yield from columns.items()

    def tabulate_intervals(self, name: str, caption: str, notes: tuple[str, ...] = ()) -> Table:
        """Return a table that shows each cell's interval and, for a mean, the range to which values were clipped."""
        rows = []
        column = ""
        for line in self.lines:
            if line.column != column:
                column = line.column
                rows.append(Row(column))
            cells = tuple("\n".join(_describe_cell(line, cell)) for cell in line.cells)
            if line.statistic in _LOCATIONS:
                cells = tuple(self.ungroup_years(column, cell) for cell in cells)
            rows.append(Row(line.level or line.statistic, cells, is_indented=bool(column)))
        note = f"Below each figure is the 95{SPACE}% interval of its exact value, for privacy noise and binning."
        if not self.exact:
            notes = (note, *notes)
        return Table(name, caption, ("Characteristic", *self.groups), tuple(rows), notes)


def describe_counting(settings: FederationSettings) -> str | None:
    """Return a sentence that explains the table's counts if a person can have several rows; otherwise None."""
    if settings.table is None or settings.table.person is None:
        return None
    if settings.protects_persons:
        return DIVIDED_PERSONS
    return _REPEATED_PERSONS


def format_end(end: float | str | None) -> str:
    """Return an end of the range to which values were clipped."""
    if isinstance(end, str):
        return end
    return f"{end:,.6g}".replace("-", "\N{MINUS SIGN}")


def _describe_cell(line: BaselineLine, cell: Cell) -> Iterator[str]:
    """Yield the lines of text in one cell: its value, its interval and, for a mean, any clipping."""
    estimate = cell.estimate
    if estimate is None:
        yield NOT_GIVEN
    elif isinstance(cell.value, str):  # a date
        yield cell.value
        if cell.low != cell.high:
            yield f"{cell.low} to {cell.high}"
    elif line.statistic in ("count", "missing"):
        yield from _describe_count(estimate, cell.share_estimate)
    elif estimate.error == 0:  # an exact value has no interval
        yield format_significant(estimate.value, 6)
    else:
        decimals = max(0, decimals_for(estimate.error, 2))
        yield format_number(estimate.value, decimals)
        yield format_outwards(*estimate.ends, decimals)
    if cell.is_clipped:
        yield f"clipped to {format_end(cell.clipped_low)} … {format_end(cell.clipped_high)}"
        yield f"outside: {_format_percent_range(cell.outside_low or 0, cell.outside_high or 0)}"


def _describe_count(count: Estimate, share: Estimate | None) -> Iterator[str]:
    is_noised = count.error > 0
    if is_noised:
        text = f"{max(round(count.value), 0):,}"
    else:
        text = format_count(count)
    if share:
        text += f" ({100 * share.value:.1f}{SPACE}%)"
    yield text

    if is_noised:
        interval = format_outwards(*count.ends, decimals=0)
        if share:
            interval += f" ({_format_percent_range(*share.ends)})"
        yield interval


def _format_percent_range(low: float, high: float) -> str:
    return format_outwards(100 * low, 100 * high, decimals=1) + f"{SPACE}%"


def format_outwards(low: float, high: float, decimals: int) -> str:
    """Format an interval with its ends rounded outwards."""
    scale = 10.0 ** min(decimals, 100)  # the limit prevents an overflow
    low = math.floor(low * scale + _ROUNDING_TOLERANCE) / scale
    high = math.ceil(high * scale - _ROUNDING_TOLERANCE) / scale
    return f"{format_number(low, decimals)} to {format_number(high, decimals)}"


def _round_float(value: float | str | None) -> float | str | None:
    return float(f"{value:.12g}") if isinstance(value, float) else value


def _to_number(value: float | str) -> float:
    if isinstance(value, str):
        return float(date.fromisoformat(value).toordinal())
    return value
