"""A baseline table as a summary stores it: its typed form, its CSV file, and every cell with its interval."""

import math
from collections.abc import Iterator
from datetime import date
from typing import Any

from fedbucket.learners.results.exhibits import Row, Table
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.rounding import NOT_GIVEN, decimals_for, format_count, format_number, format_significant
from fedbucket.learners.results.stored_tables import ESTIMATE_COLUMNS, DataTable
from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import SPACE

FOUR_FIFTHS = (
    "this study started with table.method = 1, which leaves out the one row in five that is held out. Its counts are "
    "about four fifths of the eligible rows"
)
UNNAMED = ("(other or missing)", "(other)")
"""The levels that stand for all unlisted ones."""
DIVIDED_PERSONS = (
    "Each person is divided equally among the values of their rows: one positive row in four counts as a quarter. "
    "Only the total is a number of persons; to count those who ever have a value, make it an inclusion criterion"
)
_REPEATED_PERSONS = "The table counts rows, not persons: a person with several rows is counted several times"
_FIRST = ("value", "noise", "share", "share_noise")
_LAST = (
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
    """One figure of one group. Dates are in ISO 8601, with their noise in days. A withheld cell has no `value`."""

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
        """The figure with its interval, a date in ordinal days; None if it is withheld."""
        if self.value is None:
            return None
        low, high = (None if end is None else _to_number(end) for end in (self.low, self.high))
        return Estimate(value=_to_number(self.value), error=self.noise or 0.0, low=low, high=high)

    @property
    def share_estimate(self) -> Estimate | None:
        """A count's share of its group; None if noise hides the group's size."""
        if self.share is None:
            return None
        return Estimate(value=self.share, error=self.share_noise or 0.0, low=self.share_low, high=self.share_high)

    @property
    def is_clipped(self) -> bool:
        """Whether it is a mean of values that may have been clipped."""
        return (self.outside_high or 0.0) > 1e-9


class Line(Document):
    """One statistic of one column, with a cell for each group. `withheld` has the reason for each empty cell."""

    column: str
    statistic: str
    level: str
    bin_width: float | None
    cells: tuple[Cell, ...]
    withheld: tuple[str | None, ...] = ()


class Baseline(Document):
    """The table. Its first line has the size of each group. Counts are `consistent` from 0.4.0 on."""

    by: str | None
    unit: str
    counting: str | None = None
    measured_means: bool
    exact: bool = False
    consistent: bool = False
    all_rows: bool
    groups: tuple[str, ...]
    lines: tuple[Line, ...]

    def to_data(self, name: str, counting: str | None = None) -> DataTable:
        """Return one CSV row per line and group. A withheld value is empty, and has its reason in the column `note`.

        Args:
            counting: what a count means, for the note of every other row.
        """
        rows = []
        for line in self.lines:
            notes = [None if line.column or self.all_rows else FOUR_FIFTHS, counting]
            note = ". ".join(filter(None, notes)) or None
            reasons = line.withheld or [None] * len(line.cells)
            for group, cell, reason in zip(self.groups, line.cells, reasons, strict=True):
                figures = [*(getattr(cell, each) for each in _FIRST), line.bin_width]
                figures += [getattr(cell, each) for each in _LAST]
                rounded = [float(f"{each:.12g}") if isinstance(each, float) else each for each in figures]
                remark = f"withheld: {reason}" if reason else note
                rows.append([line.column, line.statistic, line.level, group, *rounded, remark])
        return DataTable(name, ["column", "statistic", "level", "group", *_FIRST, "bin_width", *_LAST, "note"], rows)

    def has_rows(self, count: Estimate | None) -> bool:
        """Return whether a line or a group of missing or unlisted values is shown for this count."""
        return count is not None and (count.value if self.consistent else count.ends[0]) >= 0.5

    def to_estimates(self) -> DataTable:
        """Return one row per line and group, without those of dates, which are no numbers."""
        rows = []
        for line in self.lines:
            term = ": ".join(filter(None, [line.column, line.level or line.statistic]))
            for group, cell in zip(self.groups, line.cells, strict=True):
                if not isinstance(cell.value, str):
                    rows.append((term, cell.value, cell.low, cell.high, None, group, cell.share))
        return DataTable("estimates", (*ESTIMATE_COLUMNS, "group", "share"), rows)

    def without_empty_groups(self) -> "Baseline":
        """Return the table without the groups that have no rows, and without a residual group that may have none."""
        sizes = [cell.estimate for cell in self.lines[0].cells]
        kept = [
            place
            for place, (group, size) in enumerate(zip(self.groups, sizes, strict=True))
            if not place or size is None or (self.has_rows(size) if group.endswith(UNNAMED) else size.ends[1] >= 0.5)
        ]

        def select(items: tuple[Any, ...]) -> tuple[Any, ...]:
            return tuple(items[place] for place in kept if items)

        lines = (
            line.model_copy(update={"cells": select(line.cells), "withheld": select(line.withheld)})
            for line in self.lines
        )
        return self.model_copy(update={"groups": select(self.groups), "lines": tuple(lines)})

    def list_withheld(self) -> Iterator[tuple[str, list[str]]]:
        """Yield each reason why figures are withheld, with the columns that it concerns."""
        columns: dict[str, dict[str, None]] = {}
        for line in self.lines:
            for reason in filter(None, line.withheld):
                columns.setdefault(reason, {})[line.column] = None
        yield from ((reason, list(names)) for reason, names in columns.items())

    def tabulate_intervals(self, name: str, caption: str, notes: tuple[str, ...] = ()) -> Table:
        """Return every cell with its interval, and with the clipping of a mean."""
        rows = []
        column = ""
        for line in self.lines:
            if line.column != column:
                column = line.column
                rows.append(Row(column))
            cells = tuple("\n".join(_describe_cell(line, cell)) for cell in line.cells)
            rows.append(Row(line.level or line.statistic, cells, is_indented=bool(column)))
        note = f"Below each figure is the 95{SPACE}% interval of its exact value, for privacy noise and binning."
        return Table(
            name, caption, ("Characteristic", *self.groups), tuple(rows), notes if self.exact else (note, *notes)
        )


def describe_counting(settings: FederationSettings) -> str | None:
    """Return what a count in a baseline table means if persons can have several rows."""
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


def _describe_cell(line: Line, cell: Cell) -> Iterator[str]:
    estimate = cell.estimate
    if estimate is None:
        yield NOT_GIVEN
    elif isinstance(cell.value, str):
        yield cell.value
        if cell.low != cell.high:
            yield f"{cell.low} to {cell.high}"
    elif line.statistic in ("count", "missing"):
        yield from _describe_count(estimate, cell.share_estimate)
    elif not estimate.error:
        yield format_significant(estimate.value, 6)
    else:
        decimals = max(0, decimals_for(estimate.error, 2))
        yield format_number(estimate.value, decimals)
        yield _format_outwards(*estimate.ends, decimals)
    if cell.is_clipped:
        yield f"clipped to {format_end(cell.clipped_low)} … {format_end(cell.clipped_high)}"
        yield f"outside: {_format_outwards(100 * (cell.outside_low or 0), 100 * (cell.outside_high or 0), 1)}{SPACE}%"


def _describe_count(count: Estimate, share: Estimate | None) -> Iterator[str]:
    if count.error:
        shown = f"{max(round(count.value), 0):,}"
    else:
        shown = format_count(count)
    yield f"{shown} ({100 * share.value:.1f}{SPACE}%)" if share else shown
    if count.error:
        shares = ""
        if share:
            shares = f" ({_format_outwards(100 * share.ends[0], 100 * share.ends[1], 1)}{SPACE}%)"
        yield _format_outwards(*count.ends, 0) + shares


def _format_outwards(low: float, high: float, decimals: int) -> str:
    unit = 10.0 ** min(decimals, 100)
    ends = math.floor(low * unit + 1e-6) / unit, math.ceil(high * unit - 1e-6) / unit
    return " to ".join(format_number(end, decimals) for end in ends)


def _to_number(value: float | str) -> float:
    if isinstance(value, str):
        return float(date.fromisoformat(value).toordinal())
    return value
