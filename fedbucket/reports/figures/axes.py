"""An `Axis` fitted to its data: where a value lies on it, and which values it labels."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date

from markupsafe import Markup

from fedbucket.learners.results.exhibits import Axis
from fedbucket.reports.figures.svg import SMALLEST, Scale, limited, tag, text, ticks
from fedbucket.wording import SPACE

_MARGIN = 0.04  # of the data's span, on each side
_MOST_TICKS = 6
_RATIO_LIMITS = (0.01, 100.0)  # intervals beyond these are cut off
_RATIO_TICKS = (
    (0.5, 0.6, 0.7, 0.8, 0.9, 1.0, 1.1, 1.2, 1.4, 1.6, 2.0),
    (0.2, 0.3, 0.5, 0.7, 1.0, 1.5, 2.0, 3.0, 5.0),
    (0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0),
    (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0),
    (0.01, 0.1, 1.0, 10.0, 100.0),
)
_SUFFIXES = ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))


@dataclass(frozen=True)
class FittedAxis:
    """An axis from `low` to `high`, in the data's own unit."""

    axis: Axis
    low: float
    high: float

    def share(self, value: float) -> float:
        """Return where a value lies, from 0 to 1. A value beyond an end lies at that end."""
        value = min(max(limited(value), self.low), self.high)
        if self.axis.scale == "log":
            return Scale(math.log(self.low), math.log(self.high)).share(math.log(value))
        return Scale(self.low, self.high).share(value)

    def across(self, value: float) -> str:
        """Return a value's horizontal position."""
        return f"{100 * self.share(value):.2f}%"

    def down(self, value: float, height: float) -> float:
        """Return a value's vertical position in pixels."""
        return round(height * (1 - self.share(value)), 1)

    def list_ticks(self, most: int = _MOST_TICKS) -> list[tuple[float, str]]:
        """Return the labelled values."""
        if self.axis.scale == "date":
            return _date_ticks(self.low, self.high)
        if self.axis.scale == "log":
            values = _ratio_ticks(self.low, self.high)
        else:
            values = ticks(self.low, self.high, most)
        return [(value, self.write(value)) for value in values]

    def write(self, value: float) -> str:
        """Return a value as the axis labels it."""
        if self.axis.scale == "date":
            return _day(value)
        if self.axis.scale == "percent":
            return f"{100 * limited(value):.4g}{SPACE}%"
        unit, suffix = next((each for each in _SUFFIXES if 1e15 > abs(value) >= max(each[0], 1e4)), (1.0, ""))
        return f"{value / unit:.6g}{suffix}".replace("-", "\N{MINUS SIGN}", value < 0)

    def draw_below(self, height: float) -> list[Markup]:
        """Return the vertical grid lines, the reference line, and the labels below a plot."""
        parts = []
        labelled = self.list_ticks()
        for index, (value, label) in enumerate(labelled):
            x = self.across(value)
            crowded = " crowded" if index % 2 and len(labelled) > 4 else ""  # hidden on a phone
            parts.append(tag("line", x1=x, x2=x, y1=0, y2=height, class_="grid"))
            parts.append(text(label, x=x, y=height + 18, class_=f"tick middle{crowded}"))
        if self.axis.reference is not None:
            x = self.across(self.axis.reference)
            parts.append(tag("line", x1=x, x2=x, y1=0, y2=height, class_="zero"))
        if self.axis.label:
            parts.append(text(self.axis.label, x="50%", y=height + 38, class_="name middle"))
        return parts

    def draw_beside(self, height: float) -> list[Markup]:
        """Return the horizontal grid lines, the reference line, and the labels to the left of a plot."""
        parts = []
        for value, label in self.list_ticks():
            y = self.down(value, height)
            parts.append(tag("line", x1="0%", x2="100%", y1=y, y2=y, class_="grid"))
            parts.append(text(label, x=-8, y=y + 4, class_="tick end"))
        if self.axis.reference is not None:
            y = self.down(self.axis.reference, height)
            parts.append(tag("line", x1="0%", x2="100%", y1=y, y2=y, class_="zero"))
        return parts


def fit_axis(axis: Axis, values: Iterable[float | None]) -> FittedAxis:
    """Return an axis with its own limits, or else with ends that show all finite values and its reference."""
    given = axis.limits or (*values, axis.reference)
    known = [limited(value) for value in given if value is not None and math.isfinite(value)]
    if axis.scale == "log":
        logs = [math.log(min(max(value, _RATIO_LIMITS[0]), _RATIO_LIMITS[1])) for value in known] or [0.0]
        margin = _MARGIN * (max(logs) - min(logs)) or 0.1
        return FittedAxis(axis, math.exp(min(logs) - margin), math.exp(max(logs) + margin))
    low = min(known, default=0.0)
    high = max(known, default=1.0)
    if high - low <= max(10 * SMALLEST, 1e-9 * abs(high)):
        margin = 0.1 * abs(high) if abs(high) > 1000 * SMALLEST else 1.0
        return FittedAxis(axis, low - margin, high + margin)
    margin = 0.0 if axis.limits else _MARGIN * (high - low)
    starts_at_zero = low == 0 == axis.reference
    return FittedAxis(axis, low if starts_at_zero else low - margin, high + margin)


def _ratio_ticks(low: float, high: float) -> tuple[float, ...]:
    for candidates in _RATIO_TICKS:
        inside = tuple(value for value in candidates if low <= value <= high)
        is_covered = candidates[0] / 1.5 <= low and high <= 1.5 * candidates[-1]
        if is_covered and len(inside) <= _MOST_TICKS:
            if len(inside) > 2:
                return inside
            break
    return tuple(value for value in ticks(low, high, 5) if value > 0)


def _date_ticks(low: float, high: float) -> list[tuple[float, str]]:
    first, last = (int(_day(end)[:4]) for end in (low, high))
    if last > first + 1:
        years = [int(year) for year in ticks(first + 1, last, 5) if year == int(year)]
    else:
        years = []
    if len(years) > 1:
        return [(float(date(year, 1, 1).toordinal()), str(year)) for year in years]
    inset = (high - low) / 6  # whole dates are too wide for the ends
    return [(value, _day(value)) for value in (low + inset, high - inset)]


def _day(ordinal: float) -> str:
    return date.fromordinal(round(min(max(ordinal, 1), date.max.toordinal()))).isoformat()
