"""Present survival curves as a figure, as a table, and as the result's headline sentence (its *answer*).

The *grid* is the list of times at which the study estimates survival. The *horizon* is the time of primary interest, if
the settings name one. A curve's *band* is its pointwise confidence interval.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from typing import NamedTuple

from fedbucket.learners.results.exhibits import CI, Axis, Figure, LinePlot, Point, Row, Series, Table
from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds, estimate_from_sd
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.partial import qualify_answer
from fedbucket.learners.results.rounding import NOT_GIVEN, decimals_for, format_count, format_share
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.learners.results.study import Answer
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings.tables.regression import Survival
from fedbucket.table_models.regression.coefficients import CurvePoint, Estimates
from fedbucket.table_models.regression.planning.time_grid import find_time_unit, round_down_time
from fedbucket.wording import SPACE, capitalize_first, format_compact, shorten_name

_MAX_TIMES = 12  # the maximum number of regularly chosen grid times in the table
_STRIDES = (1, 2, 4, 6)  # the table lists every k-th time; these values of k divide a year's months evenly
_MAX_FOOTER_COUNTS = 8  # the maximum number of at-risk counts below a curve
_MAX_LABEL_CHARACTERS = 24  # for a group's name beside its at-risk counts
_MIN_SHARE_AT_RISK = 0.1  # the share of a group that must still be at risk at the time that the answer names
_ZOOM_THRESHOLD = 0.8  # if no band falls below this survival, the vertical axis starts at `_ZOOMED_BOTTOM`
_ZOOMED_BOTTOM = 0.75
_MEDIAN_NOTE = (
    "The median is interpolated within its interval. Its confidence interval spans the intervals in which the band "
    "crosses one half. No median is given if the curve ends above one half, or if follow-up may end before it crosses."
)


@dataclass(frozen=True)
class Curves:
    """The survival curves of one study. `estimates.curves` must not be empty."""

    survival: Survival
    estimates: Estimates
    names: Names

    @cached_property
    def groups(self) -> dict[str, list[CurvePoint]]:
        """Each group's curve. Groups without a curve are omitted."""
        groups: dict[str, list[CurvePoint]] = {}
        for point in self.estimates.curves:
            groups.setdefault(point.group, []).append(point)
        return groups

    @cached_property
    def medians(self) -> dict[str, MedianSurvival]:
        """Each curve's median."""
        return {group: find_median(curve, self.estimates.curve_rows.get(group)) for group, curve in self.groups.items()}

    @property
    def unit(self) -> str | None:
        """The schema's unit of time, or else the unit in the time column's name, as in "os_months"."""
        return self.names.unit(self.survival.time) or find_time_unit(self.survival.time)

    @property
    def time_label(self) -> str:
        """The label of the time axis."""
        if self.unit:
            return f"Follow-up, {self.unit}"
        return f"Follow-up ({self.names.label(self.survival.time)})"

    def name_group(self, group: str) -> str:
        """Return the label of a curve."""
        if self.survival.group is None:
            return f"All {self.names.nouns}"
        return f"{self.names.label(self.survival.group)}: {self.names.level(self.survival.group, group)}"

    def answer(self) -> Answer:
        """State the survival at the horizon, or else at a late time at which a tenth of each group is at risk."""
        return qualify_answer(self._state_survival(), self.estimates.missing_from_curves, self.names.sites)

    def _state_survival(self) -> Answer:
        time = self._choose_answer_time()
        shares = {group: _survival_estimate(point) for group, point in self._find_points(time).items()}
        if self.unit:
            when = f"At {format_compact(time)} {self.unit}"
        else:
            when = f"At {self.names.phrase(self.survival.time)} = {format_compact(time)}"
        if time in self.estimates.doubtful_ends.values():
            when += ", by extrapolation since follow-up seems to end earlier"
        if self.survival.group is None:
            overall = shares[""]  # without a group column, the only curve has an empty name
            value, interval = _format_value_and_interval(overall)
            return Answer(f"{when}, ", f"unadjusted event-free survival was {value}", f" {interval}.")

        ranked_groups = sorted(shares, key=lambda group: shares[group].value)
        lowest_group = ranked_groups[0]
        highest_group = ranked_groups[-1]
        lowest = self.names.condition(self.survival.group, lowest_group)
        highest = self.names.condition(self.survival.group, highest_group)
        value, interval = _format_value_and_interval(shares[lowest_group])
        if len(shares) == 1:
            return Answer(f"{when}, ", f"unadjusted event-free survival was {value}", f" {interval} with {lowest}.")
        other = f"{format_share(shares[highest_group])} with {highest}"
        if len(shares) == 2:
            return Answer(
                f"{when}, ",
                f"unadjusted event-free survival was {value}",
                f" {interval} with {lowest}, against {other}.",
            )
        return Answer(
            f"{when}, ", f"unadjusted event-free survival ranged from {value}", f" {interval} with {lowest} to {other}."
        )

    def figure(self, caption: str) -> Figure:
        """Return the curves with their bands, above the numbers at risk."""
        series = []
        footer = []
        stride = math.ceil(len(self.survival.grid) / _MAX_FOOTER_COUNTS)
        for group, curve in self.groups.items():
            points = [Point(0, 1, 1, 1)]  # at time 0, the survival and both ends of its band are 1
            numbers_at_risk = []
            for point in curve:
                previous_time = points[-1].x
                midpoint = (previous_time + point.time) / 2
                numbers_at_risk.append((midpoint, self._format_count(point.at_risk)))
                points.append(Point(point.time, point.survival, point.low, point.high))
            series.append(Series(self.name_group(group), tuple(points)))
            footer.append((self._name_with_size(group), tuple(numbers_at_risk[::stride])))

        lowest = min(point.low for point in self.estimates.curves)
        x = Axis(self.time_label, limits=(0, max(point.time for point in self.estimates.curves)))
        bottom = 0.0 if lowest < _ZOOM_THRESHOLD else _ZOOMED_BOTTOM
        y = Axis("Without the event", "percent", limits=(bottom, 1.0))
        title = "Number at risk in each interval"
        plot = LinePlot("Survival curves", x, y, tuple(series), footer_title=title, footer=tuple(footer))
        return Figure("survival-curves", caption, (plot,), self._list_notes())

    def table(self, notes: tuple[str, ...]) -> Table:
        """Tabulate the survival and the number at risk at selected times of the grid, and each group's median."""
        if self.unit:
            head = [capitalize_first(self.unit)]
        else:
            head = [self.names.label(self.survival.time)]
        for group in self.groups:
            head += [f"{self.name_group(group)}\n% event-free ({CI})", "At risk in interval"]

        rows = []
        for time in self._list_times():
            cells = []
            points = self._find_points(time)
            for group in self.groups:
                point = points.get(group)
                if point is None:
                    cells += [NOT_GIVEN, NOT_GIVEN]
                else:
                    cells += [format_share(_survival_estimate(point), sign=False), self._format_count(point.at_risk)]
            rows.append(Row(format_compact(time), tuple(cells)))
        if any(NOT_GIVEN in row.cells for row in rows):
            notes = (f"{NOT_GIVEN}: the curve has ended.", *notes)

        medians = []
        for group, curve in self.groups.items():
            medians += [_format_median(self.medians[group], curve[-1]), ""]  # the column "At risk" stays empty
        rows.append(Row("Median time", tuple(medians), is_strong=True))
        notes = (_MEDIAN_NOTE, *notes)
        return Table("survival", "Unadjusted event-free survival over time", tuple(head), tuple(rows), notes)

    @property
    def median_data(self) -> DataTable:
        """Each group's median survival time, unrounded."""
        columns = ["group", "median", "low", "high", "curve_end"]
        rows = [[group, *self.medians[group], curve[-1].time] for group, curve in self.groups.items()]
        return DataTable("median-survival", columns, rows)

    def list_notices(self) -> Iterator[Notice]:
        """Warn if a curve's early end hides its median, or puts the answer before the requested horizon."""
        cause = f"Too few {self.names.nouns} remain at risk, or follow-up ends within the grid's next step."
        for group, curve in self.groups.items():
            if self.medians[group].time is not None:
                continue
            subject = f" with {self.names.condition(self.survival.group, group)}" if self.survival.group else ""
            end = f"{format_compact(curve[-1].time)} {self.unit or ''}".rstrip()
            if curve[-1].survival <= 0.5:
                grid = "a longer or finer grid" if curve[-1].time == self.survival.grid[-1] else "a finer grid"
                sentence = f"The median{subject} is not known without {grid}, because follow-up may end before {end}."
                reason = "The curve crosses one half only in its last step, later than follow-up is known to reach."
                yield Notice("withheld", sentence, reason)
            elif curve[-1].time < self.survival.grid[-1]:
                sentence = f"The median{subject} is not known, because the curve ends at {end}."
                yield Notice("withheld", sentence, cause, "A grid with shorter steps may reach further.")
        horizon = self.survival.horizon
        if horizon is not None and horizon != self._choose_answer_time():
            reason = f"{cause} Survival is stated for an earlier time."
            yield Notice("withheld", f"Not every curve reaches the horizon of {format_compact(horizon)}.", reason)

    def _find_points(self, time: float) -> dict[str, CurvePoint]:
        """Return the point at `time` of each group whose curve reaches that far."""
        return {point.group: point for point in self.estimates.curves if point.time == time}

    @property
    def _regular_times(self) -> tuple[float, ...]:
        """Every k-th time of the grid, with k chosen from `_STRIDES` so that there are at most `_MAX_TIMES` times.

        The grid's end is added if it is a round time, such as one year.
        """
        grid = self.survival.grid
        sufficient_strides = [stride for stride in _STRIDES if len(grid) <= stride * _MAX_TIMES]
        stride = min(sufficient_strides)  # a grid has at most 50 points, so the largest stride suffices
        times = grid[stride - 1 :: stride]  # with a stride of 6, months 1, 2, 3, … give 6, 12, 18, …
        end = grid[-1]
        if end not in times and end == round_down_time(end, find_time_unit(self.unit or "")):
            return (*times, end)
        return times

    def _list_times(self) -> list[float]:
        listed_times = {*self._regular_times, self._choose_answer_time(), self.survival.horizon}
        return sorted({point.time for point in self.estimates.curves if point.time in listed_times})

    def _choose_answer_time(self) -> float:
        """Return the horizon if every curve reaches it, or else the latest time with enough of each group at risk.

        In the second case, one of `_regular_times` is preferred.
        """
        curves = self.groups.values()
        shortest_curve = min(curves, key=len)  # all curves follow the same grid, but may end at different times
        common_times = [point.time for point in shortest_curve]
        if self.survival.horizon is not None and self.survival.horizon in common_times:
            return self.survival.horizon
        reliable_times = []  # never empty, because the first time qualifies
        for index, time in enumerate(common_times):
            has_enough_at_risk = (curve[index].at_risk >= _MIN_SHARE_AT_RISK * curve[0].at_risk for curve in curves)
            if all(has_enough_at_risk):
                reliable_times.append(time)
        regular_reliable_times = set(reliable_times) & set(self._regular_times)
        if regular_reliable_times:
            return max(regular_reliable_times)
        return reliable_times[-1]

    def _name_with_size(self, group: str) -> str:
        if group not in self.estimates.curve_rows:
            return self.name_group(group)
        sign = "≈" if self.names.settings.uses_dp else "="
        label = shorten_name(self.name_group(group), _MAX_LABEL_CHARACTERS)
        size = self._format_count(self.estimates.curve_rows[group])
        return f"{label} (n {sign} {size})"

    def _format_count(self, count: float) -> str:
        if not self.names.settings.uses_dp:  # without differential privacy, counts have no noise
            return format_count(estimate_from_sd(max(count, 0.0), error=0.0))
        nearest_ten = max(round(count, -1), 0)
        return f"{nearest_ten:,.0f}"

    def _list_notes(self) -> tuple[str, ...]:
        is_private = self.names.settings.uses_dp
        if is_private:
            covered = "sampling error and privacy noise"
        else:
            covered = "sampling error"
        noise_note = " The numbers contain noise." if is_private else ""
        return (
            f"Unadjusted life-table estimates. Bands are pointwise 95{SPACE}% confidence intervals, which include "
            f"{covered}. A curve ends where too few {self.names.nouns} are at risk, or before a step of the grid in "
            "which follow-up ends.",
            "Each number at risk stands below the middle of its interval. A censored row counts by the part of the "
            f"interval in which it was observed.{noise_note}",
        )


def _survival_estimate(point: CurvePoint) -> Estimate:
    return estimate_from_bounds(point.survival, point.low, point.high)


def _format_value_and_interval(share: Estimate) -> tuple[str, str]:
    """Return a percentage and its bracketed interval separately, so that an answer can emphasise the percentage."""
    value, interval = format_share(share, CI).split(" ", 1)  # "62 %" stays whole, because it has a no-break space
    return value, interval


class MedianSurvival(NamedTuple):
    """The median survival time and its interval. `time` or `high` is None if the curve is not known to reach it."""

    time: float | None
    low: float
    high: float | None


def find_median(points: Sequence[CurvePoint], rows: float | None = None) -> MedianSurvival:
    """Return a curve's median. The interval is Brookmeyer and Crowley's (1982), widened to the times of the grid.

    Args:
        rows: the size of the group at time 0, if it is known.
    """
    clearly_above = takewhile(lambda point: point.low > 0.5, points)
    low = max((point.time for point in clearly_above), default=0.0)
    high = min((point.time for point in points if point.high < 0.5), default=None)

    previous_time = 0.0
    previous_survival = 1.0
    entering = rows or 0.0
    for point in points:
        survivors = point.at_risk * point.survival / previous_survival
        if point.survival <= 0.5:
            share = (previous_survival - 0.5) / (previous_survival - point.survival)
            # Follow-up may end within a curve's last step. It reaches at least the mean share of that step for which
            # the rows without an event were observed, which is `survivors` over those and `exits`.
            exits = max(entering - point.at_risk, 0.0)
            if point is points[-1] and survivors and share * (survivors + exits) > survivors:
                break
            return MedianSurvival(previous_time + share * (point.time - previous_time), low, high)
        previous_time = point.time
        previous_survival = point.survival
        entering = survivors
    return MedianSurvival(None, low, high)


def _format_median(median: MedianSurvival, last: CurvePoint) -> str:
    end = last.time
    if median.time is None and last.survival <= 0.5:
        return f"not known: follow-up may end before {format_compact(end)}"
    if median.time is None:
        return f"not known: curve ends at {format_compact(end)}"
    decimals = max(decimals_for(median.time, 3), 0)  # three significant digits, but never coarser than whole numbers
    time = format_compact(round(median.time, decimals))
    high = f"over {format_compact(end)}" if median.high is None else format_compact(median.high)
    return f"{time} ({format_compact(median.low)} to {high})"
