"""Format the table of baseline characteristics as a journal prints it ("Table 1"), and plot it.

A *line* of the stored `BaselineTable` is one statistic of one data column, with a cell for each group of rows. The
first line has the groups' sizes. The first group holds all rows, except in a table by site. A cell's value is a string
if it is a date. A *margin* is the distance from a value to the farther end of its 95 % interval.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from fedbucket.learners.prediction.hidden_ranges import ZERO_WIDTH
from fedbucket.learners.results.exhibits import Axis, DotPlot, Figure, Mark, Row, Table
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.rounding import (
    NOT_GIVEN,
    decimals_for,
    format_by_margin,
    format_count,
    format_margin,
    format_number,
    format_percent,
    margin_of,
    round_count,
)
from fedbucket.table_models.statistics.baseline_cells import (
    CLIPPED_MEAN,
    UNNAMED,
    BaselineLine,
    BaselineTable,
    Cell,
    describe_counting,
    format_outwards,
)
from fedbucket.table_models.statistics.differences import Differences, find_compared_groups, standardise_differences
from fedbucket.wording import SPACE, capitalize_first

_QUARTILES = ("median", "lower quartile", "upper quartile")
_CATCH_ALL_LEVELS = (*UNNAMED, "(missing)")  # `UNNAMED` has "(other)" and "(other or missing)"
_MAX_PLOTTED_LEVELS = 24
_MAX_SERIES = 6
_LOPSIDED = 1.5  # a mean's interval is printed if one end lies this many times as far from the mean as the other
_ROUNDS_TO_ONE_ROW = 0.5  # an estimated count below this rounds to 0


@dataclass(frozen=True)
class TableOne:
    """Formats one stored baseline table, with the study's display names."""

    baseline: BaselineTable
    names: Names

    @property
    def is_noised(self) -> bool:
        """Whether the table's figures have margins, from noise or from binning."""
        return not self.baseline.exact

    @property
    def share_of(self) -> str:
        """A phrase that defines the table's percentages."""
        if self.names.settings.protects_persons:
            return f"Mean share of each {self.names.noun}'s rows"
        return f"Share of the {self.names.nouns}"

    @property
    def counting_notes(self) -> tuple[str, ...]:
        """The note that defines a count, if persons can have several rows."""
        counting = describe_counting(self.names.settings)
        return (f"{counting}.",) if counting else ()

    @cached_property
    def columns(self) -> dict[str, list[BaselineLine]]:
        """The lines of each column. A line for missing or other values is omitted unless a group has such rows."""
        columns: dict[str, list[BaselineLine]] = {}
        for line in self.baseline.lines[1:]:
            is_missing_or_other = line.statistic == "missing" or line.level in _CATCH_ALL_LEVELS
            if not is_missing_or_other or any(self.baseline.has_rows(cell.estimate) for cell in line.cells):
                columns.setdefault(line.column, []).append(line)
        return columns

    @cached_property
    def differences(self) -> Differences:
        """The standardised mean differences (SMD); empty unless the table has no noise and compares two groups."""
        return standardise_differences(self.baseline)

    def name_group(self, group: str) -> str:
        """Return the heading of a group, with the label of the column that divides the rows."""
        by = self.baseline.by
        if group == "all":
            return "All"
        site, is_subgroup, level = group.partition(f"{by}: ")  # `site` is empty, or such as "lyon, "
        if by and is_subgroup:
            return f"{site}{self.names.label(by)}: {self.names.level(by, level)}"
        return group

    def tabulate(self, name: str, caption: str) -> Table:
        """Return the table, with a column for the noise unless it is exact."""
        sign = "≈" if self.names.settings.uses_dp else "="
        head = ["Characteristic"]
        for group, size in zip(self.baseline.groups, self.baseline.lines[0].cells, strict=True):
            size_text = format_count(size.estimate) if size.estimate else NOT_GIVEN
            head.append(f"{self.name_group(group)}\nn {sign} {size_text}")
        if self.differences:
            head.append("SMD")
        if self.is_noised:
            head.append("Noise*")

        rows: list[Row] = []
        for column, lines in self.columns.items():
            rows += self._list_rows(column, lines)
        notes = (*self.counting_notes, *self._list_notes())
        return Table(name, caption, tuple(head), tuple(rows), notes)

    def tabulate_intervals(self, name: str, caption: str) -> Table:
        """Return every cell with its interval. The rows keep their columns' names, and levels get their labels."""
        groups = [self.name_group(group) for group in self.baseline.groups]
        lines = [
            line.model_copy(update={"level": self.names.level(line.column, line.level)}) if line.level else line
            for line in self.baseline.lines
        ]
        labelled = self.baseline.model_copy(update={"groups": tuple(groups), "lines": tuple(lines)})
        return labelled.tabulate_intervals(name, caption, self.counting_notes)

    def figure(self) -> Figure | None:
        """Plot each level's share by group. A table without categories gets plots of its quartiles instead."""
        indices = self._choose_plotted_groups()
        series = tuple(self.name_group(self.baseline.groups[index]) for index in indices)

        rows = []
        for column, lines in self.columns.items():
            for line in lines:
                if line.level and any(cell.share is not None for cell in line.cells):
                    marks = tuple(_mark_share(line.cells[index]) for index in indices)
                    rows.append((f"{self.names.label(column)}: {self.names.level(column, line.level)}", marks))
        if not rows:
            return self._plot_quartiles(indices, series)

        if self.is_noised:
            notes = [f"Lines are 95{SPACE}% margins of the noise."]
        else:
            notes = []
        notes += self.counting_notes
        if len(rows) > _MAX_PLOTTED_LEVELS:
            notes.append(f"The first {_MAX_PLOTTED_LEVELS} of {len(rows)} levels are shown.")
        plot = DotPlot("Shares", Axis("Share", "percent", reference=0.0), series, tuple(rows[:_MAX_PLOTTED_LEVELS]))
        return Figure("shares", f"{self.share_of} with each characteristic", (plot,), tuple(notes))

    def _choose_plotted_groups(self) -> Sequence[int]:
        """Return the indices of the groups to plot: each subgroup if there are few, or else the group of all rows."""
        overall, *subgroups = range(len(self.baseline.groups))
        if self.baseline.by and 0 < len(subgroups) <= _MAX_SERIES:
            return subgroups
        return [overall]

    def _plot_quartiles(self, indices: Sequence[int], series: tuple[str, ...]) -> Figure | None:
        """Plot each numeric column's median and quartiles for the groups at `indices`. `series` has their names."""
        plots = []
        for column, lines in self.columns.items():
            by_statistic = {line.statistic: line for line in lines}
            if "median" not in by_statistic:
                continue
            quartiles = [by_statistic[name] for name in _QUARTILES]
            rows = []
            for index, group in zip(indices, series, strict=True):
                median, lower, upper = (line.cells[index].estimate for line in quartiles)
                if median and lower and upper:
                    rows.append((group, (Mark(median.value, lower.value, upper.value),)))
            if rows:
                is_date = _holds_dates(quartiles[0].cells)
                axis = Axis(self.names.with_unit(column), "date" if is_date else "linear")
                plots.append(DotPlot(self.names.label(column), axis, ("median",), tuple(rows)))
        if plots:
            return Figure("quartiles", "Medians and interquartile ranges", tuple(plots))
        return None

    def _list_rows(self, column: str, lines: Sequence[BaselineLine]) -> Iterator[Row]:
        """Yield a data column's heading, followed by a row for each of its levels or statistics."""
        by_statistic = {line.statistic: line for line in lines}
        label = self.names.label(column)
        means = next((line for line in lines if line.is_mean), None)
        if means is None:  # a category
            yield Row(f"{label}, n (%)")
            for line in lines:
                level = self.names.level(column, line.level)
                yield self._make_count_row(level, f"{label}: {level}, n (%)", line)
            return
        yield Row(self.names.with_unit(column))
        sds = by_statistic.get("standard deviation")  # only an exact table has them
        yield self._make_mean_row(column, means, sds)
        yield self._make_median_row(column, [by_statistic[name] for name in _QUARTILES], sds)
        if "missing" in by_statistic:
            yield self._make_count_row("Missing, n (%)", f"{label}: missing, n (%)", by_statistic["missing"])

    def _make_count_row(self, label: str, full_label: str, line: BaselineLine) -> Row:
        cells = []
        for cell, size in zip(line.cells, self.baseline.lines[0].cells, strict=True):
            cells.append(_format_level(cell, size.estimate))
        cells += self._format_difference(line)
        if self.is_noised:
            margins = [100 * margin_of(cell.share_estimate) for cell in line.cells if cell.share_estimate]
            cells.append(f"±{format_margin(max(margins))} points" if margins else NOT_GIVEN)
        return Row(label, tuple(cells), is_indented=True, full_label=full_label)

    def _make_mean_row(self, column: str, means: BaselineLine, sds: BaselineLine | None) -> Row:
        decimals = self._choose_decimals([means], sds)
        cells = [_format_cell(cell, decimals) for cell in means.cells]
        if sds is not None:
            sd_unit = " days" if _holds_dates(means.cells) else ""
            for index, sd in enumerate(sds.cells):
                if sd.value is not None:
                    cells[index] += f" ({_format_cell(sd, decimals)}{sd_unit})"
        label = capitalize_first(self.baseline.name_statistic(means))
        if self.is_noised and any(map(_is_lopsided, means.cells)):
            cells = [f"{text} {_format_ends(cell)}".strip() for text, cell in zip(cells, means.cells, strict=True)]
            return self._make_number_row(column, f"{label} [interval*]", cells, [means], has_margin=False)
        return self._make_number_row(column, label if sds is None else f"{label} (SD)", cells, [means])

    def _make_median_row(self, column: str, quartiles: Sequence[BaselineLine], sds: BaselineLine | None) -> Row:
        decimals = self._choose_decimals(quartiles, sds)
        if decimals is not None:
            decimals = _adapt_decimals(decimals, quartiles)
        cells = []
        for group in zip(*(line.cells for line in quartiles), strict=True):
            median, lower, upper = (_format_quantile(cell, decimals) for cell in group)
            if lower == upper == NOT_GIVEN:
                cells.append(median)
            else:
                cells.append(f"{median} ({lower} to {upper})")
        return self._make_number_row(column, "Median (IQR)", cells, quartiles)

    def _make_number_row(
        self, column: str, label: str, cells: list[str], lines: Sequence[BaselineLine], has_margin: bool = True
    ) -> Row:
        cells = [self.baseline.ungroup_years(column, cell) for cell in cells]
        if self.is_noised:
            margin = self._format_widest_margin(column, _list_cells(lines)) if has_margin else ""
            cells = [*cells, margin]
        # Only an exact table has an SMD column, so a row never gets both extra cells.
        cells = [*cells, *self._format_difference(lines[0])]
        uncapitalised = label[0].lower() + label[1:]
        full_label = f"{self.names.with_unit(column)}: {uncapitalised}"
        return Row(label, tuple(cells), is_indented=True, full_label=full_label)

    def _format_widest_margin(self, column: str, cells: Sequence[Cell]) -> str:
        margins = [margin_of(cell.estimate) for cell in cells if cell.estimate]
        if not margins:
            return NOT_GIVEN
        unit = self.names.unit(column) or ""
        if _holds_dates(cells):
            unit = "days"
        widest = format_margin(max(margins)) if max(margins) > ZERO_WIDTH else "0"
        return f"±{widest} {unit}".strip()

    def _format_difference(self, line: BaselineLine) -> list[str]:
        """Return the line's cell in the SMD column as a list, which is empty if the table has no such column."""
        if not self.differences:
            return []
        if line.statistic in _QUARTILES:
            return [""]
        difference = self.differences[line.column, line.statistic, line.level]
        return [NOT_GIVEN if difference is None else format_number(difference, 2)]

    def _choose_decimals(self, lines: Sequence[BaselineLine], sds: BaselineLine | None) -> int | None:
        """Return the decimals that show at least two digits of the smallest standard deviation.

        Without a positive standard deviation, they show three digits of the largest value in `lines`.
        Returns None for a noised table, in which each figure is rounded according to its own margin.
        """
        if self.is_noised:
            return None
        sd_values = []
        if sds:
            sd_values = [cell.value for cell in sds.cells if isinstance(cell.value, float) and cell.value]
        if not sd_values:
            largest = max((abs(cell.estimate.value) for cell in _list_cells(lines) if cell.estimate), default=1.0)
            return max(decimals_for(largest, digits=3), 0)
        smallest_sd = min(sd_values)
        if 10 <= smallest_sd < 100:
            return 1  # a third digit, as in 12.3
        return max(decimals_for(smallest_sd, digits=2), 0)

    def _list_notes(self) -> tuple[str, ...]:
        """Return the footnotes: the abbreviations and, for a noised table, what its margins mean."""
        if not self.is_noised:
            notes = ["The figures are exact. IQR, interquartile range; SD, standard deviation."]
            if self.differences:
                first, second = (
                    self.name_group(self.baseline.groups[index]) for index in find_compared_groups(self.baseline)
                )
                notes.append(f"SMD, standardised mean difference: “{second}” less “{first}”.")
            return tuple(notes)
        if self.baseline.consistent:
            totals_note = "Counts add up before rounding."
        else:
            totals_note = "Counts need not add up."
        notes = [
            f"* The row's widest 95{SPACE}% margin, in its unit or in percentage points. It covers privacy noise and "
            f"binning only: it is neither sampling error nor the spread between {self.names.nouns}.",
            f"{totals_note} A range from 0 means that there may be nobody. Missing or other values are listed where "
            "they stand out of the noise. IQR, interquartile range. Standard deviations were not measured.",
        ]
        means = [line for line in self.baseline.lines if line.is_mean]
        if any(map(_is_lopsided, _list_cells(means))):
            notes.append(f"Where the margins of a mean differ, square brackets give its 95{SPACE}% interval instead.")
        if not self.baseline.measured_means:
            notes.append("Means are estimated from bins: `statistics --means` measures them more precisely.")
        if any(line.statistic == CLIPPED_MEAN for line in means):
            notes.append(
                "A clipped mean counts each value beyond a limit as that limit. For the mean itself, agree on a "
                "range around all values."
            )
        return tuple(notes)


def _adapt_decimals(decimals: int, quartiles: Sequence[BaselineLine]) -> int:
    """Return more decimals if the quartiles are very small, and 0 if all of them would print as whole numbers."""
    values = [cell.value for cell in _list_cells(quartiles) if isinstance(cell.value, float)]
    if any(values):
        # A skewed column's quartiles can be far smaller than its standard deviation. Do not round them to 0.
        largest = max(map(abs, values))
        decimals = max(decimals, decimals_for(largest, digits=2))
    if all(round(value, decimals).is_integer() for value in values):
        return 0
    return decimals


def _holds_dates(cells: Sequence[Cell]) -> bool:
    return any(isinstance(cell.value, str) for cell in cells)


def _list_cells(lines: Sequence[BaselineLine]) -> list[Cell]:
    return [cell for line in lines for cell in line.cells]


def _is_lopsided(cell: Cell) -> bool:
    estimate = cell.estimate
    if estimate is None or margin_of(estimate) <= ZERO_WIDTH:
        return False
    low, high = estimate.ends
    nearer_margin = min(estimate.value - low, high - estimate.value)
    return margin_of(estimate) > _LOPSIDED * nearer_margin


def _format_ends(cell: Cell) -> str:
    """Format an interval as "[112 to 230]", rounded outwards to the leading digits of its width; "" if it has none."""
    estimate = cell.estimate
    if estimate is None or not estimate.width:
        return ""
    if isinstance(cell.value, str):  # a date
        return f"[{cell.low} to {cell.high}]"
    return f"[{format_outwards(*estimate.ends, decimals_for(estimate.width, digits=2))}]"


def _format_level(cell: Cell, size: Estimate | None) -> str:
    """Format a count and its percentage, as "120 (34)". Rounding never makes the count exceed its group's `size`."""
    count = cell.estimate
    share = cell.share_estimate
    if count is None:
        return NOT_GIVEN
    max_count = math.inf
    if size is not None:
        size_low, size_high = size.ends
        if size_low >= _ROUNDS_TO_ONE_ROW:
            max_count = round_count(size)
        else:  # the group may be empty, so its size is printed as a range from 0
            max_count = size_high
    text = format_count(count, group_size=max_count)
    if share is None:
        return text
    count_low, _ = count.ends
    is_noised = count.error > 0
    if is_noised and count_low < _ROUNDS_TO_ONE_ROW:  # the true count may be 0
        _, share_high = share.ends
        return f"{text} (0 to {math.ceil(100 * share_high)})"
    return f"{text} ({format_percent(share.value, sign=False)})"


def _format_quantile(cell: Cell, decimals: int | None) -> str:
    """Format a quantile. A noised one gets no decimals if it is whole, or if it is not even known to within 1."""
    estimate = cell.estimate
    if decimals is None and estimate is not None:
        is_coarse = margin_of(estimate) >= 1 and abs(estimate.value) >= 1
        if "." in format_by_margin(estimate) and (estimate.value.is_integer() or is_coarse):
            decimals = 0
    return _format_cell(cell, decimals)


def _format_cell(cell: Cell, decimals: int | None) -> str:
    estimate = cell.estimate
    if estimate is None:
        return NOT_GIVEN
    if isinstance(cell.value, str):
        return cell.value
    if decimals is None:
        return format_by_margin(estimate)
    return format_number(estimate.value, decimals)


def _mark_share(cell: Cell) -> Mark | None:
    share = cell.share_estimate
    if share:
        return Mark(share.value, *share.ends)
    return None
