"""Choose a new survival study's *grid*: the times at which it estimates its curves.

A *step* is one interval of the grid. A *fine* grid has more than `_COARSE_STEPS` steps. It shows more detail, but
without differential privacy, a step with very few events can reveal a patient's event time. The *horizon* is the time
for which the main result reports survival.

A grid ends within the follow-up, because survival at a later time would be extrapolated. The grid is public, so its
end is taken from a fixed list of round times, and not from a row.
"""

import math
import re
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.regression import MAX_STEPS
from fedbucket.table_models.regression.life_table import LifeTable
from fedbucket.table_models.sums.distribution import round_between
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

FOLLOW_UP_QUANTILE = 0.95  # a grid ends at the last round time up to this quantile of the follow-up times
_PRIVATE_STEPS = 5  # the intended number of steps in a private study's grid. Each adds a parameter, and so more noise
# Such a step is a round number between these multiples of the length that would give exactly `_PRIVATE_STEPS` steps.
_MIN_STEP_RATIO = 0.7
_MAX_STEP_RATIO = 1.4
_EVENTS_PER_STEP = 10  # a fine grid needs this many events per step on average, in each group
_COARSE_STEPS = 7  # a grid may always have this many steps, however few the events
_DAYS_PER_MONTH = 365.25 / 12
_MONTHS = (1, 2, 3, 6, 12, 24, 60, 120)
# The step lengths that people would choose, for each unit of time.
_CALENDAR_STEPS: dict[str, Sequence[float]] = {
    "seconds": (),  # recognised as a unit, but uses the decimal steps of `_list_grids`
    "minutes": (1, 2, 5, 10, 15, 30, 60, 120),
    "hours": (1, 2, 3, 6, 12, 24, 48, 72, 168),
    "days": (1, 2, 3, 7, 14, *(_DAYS_PER_MONTH * months for months in _MONTHS)),
    "weeks": (1, 2, 4, 8, 13, 26, 52, 104, 260),
    "months": (0.25, 0.5, *_MONTHS),
    "years": (0.1, 0.25, 0.5, 1, 2, 5, 10),
}
_ROUND_DIGITS = (1, 1.2, 1.5, 2, 2.5, 3, 4, 5, 6, 7, 8, 9)  # times a power of ten, these are round times in any unit
_TIME_EXPONENTS = range(-12, 19)
_YEARS = (*range(1, 11), 12, 15, 20, 25, 30)
# Further round times: the lengths of follow-up that protocols name. A year is counted with and without leap days.
_USUAL_LENGTHS: dict[str, Sequence[float]] = {
    "minutes": (45, 180, 240, 360),
    "hours": (24, 36, 48, 72, 96, 168),
    "days": (
        *(14, 21, 28, 42, 56, 84, 180, 182, 183, 270, 360, 364, 540, 547, 548),
        *(365 * years for years in _YEARS),
        *(round(365.25 * years) for years in _YEARS),
    ),
    "weeks": (16, 24, 26, 36, 48, 78, 96, *(52 * years for years in _YEARS)),
    "months": (18, *(12 * years for years in _YEARS)),
}


def find_time_unit(text: str) -> str | None:
    """Return the unit of time in a name such as "os_months"; None unless the name contains exactly one unit."""
    # Split the name at any character that is not a letter, and at the capitals of "followUpDays".
    words = {word.lower() for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", text)}
    units = words & _CALENDAR_STEPS.keys()
    return units.pop() if len(units) == 1 else None


def round_down_time(time: float, unit: str | None) -> float:
    """Return the latest round time up to `time`, which must be positive. An unknown unit may be days or months."""
    power = math.floor(math.log10(time))
    round_times = _list_round_times((power - 1, power), unit)
    return float(round_times[round_times <= time].max())


def _list_round_times(exponents: Sequence[int], unit: str | None) -> Floats:
    """Return the round times of these orders of magnitude, and the unit's usual lengths, in ascending order."""
    round_times = [float(f"{digits}e{exponent}") for digits in _ROUND_DIGITS for exponent in exponents]
    for possible_unit in [unit] if unit else ["days", "months"]:
        round_times += _USUAL_LENGTHS.get(possible_unit, ())
    return np.unique(round_times)


def build_coarse_grid(end: float) -> list[float]:
    """Return about `_PRIVATE_STEPS` round times, of which `end` is the last."""
    shortest_step = _MIN_STEP_RATIO * end / _PRIVATE_STEPS
    longest_step = _MAX_STEP_RATIO * end / _PRIVATE_STEPS
    step = round_between(shortest_step, longest_step)
    return [*_list_times_before(end, step), end]


def choose_coarse_grid(table: Table, parts: Iterable[Columns], unit: str | None, horizon: float | None) -> list[float]:
    """Return the grid of a private study of these rows, which need not fit into memory."""
    survival = table.survival
    assert survival is not None, "only a survival model has a grid"
    end = _choose_end((part.values[survival.time] for part in parts), unit, horizon)
    return list(survival.grid) if end is None else build_coarse_grid(end)


def choose_grid(table: Table, rows: Columns, unit: str | None, steps: int | None, horizon: float | None) -> list[float]:
    """Return the finest suitable grid of round steps, such as weeks or months.

    The grid has at most `steps` steps. If `steps` is None, a fine grid needs about ten events per step in each group.
    """
    survival = table.survival
    assert survival is not None, "only a survival model has a grid"
    rows = rows.take(rows.values[survival.time] > 0)
    if not len(rows):
        return list(survival.grid)
    times = rows.values[survival.time]
    end = _choose_end([times], unit, horizon) or survival.grid[-1]
    has_whole_times = bool(np.all(times % 1 == 0))
    grids = _list_grids(end, unit, has_whole_times)
    if steps is not None:
        return next(grid for grid in grids if len(grid) <= steps)

    has_event = rows.values[table.target] == table.classes.index(survival.event)
    if survival.group:
        groups = rows.values[survival.group]
    else:
        groups = np.zeros(len(rows))
    group_count = len(LifeTable(table).groups)
    event_times = [times[has_event & (groups == group)] for group in range(group_count)]
    suitable_grids = (grid for grid in grids if not is_fine(grid) or _has_enough_events(grid, event_times))
    return next(suitable_grids)  # the finest comes first


def divide_grid(grid: Sequence[float], unit: str | None, steps: int) -> list[float]:
    """Return a new grid that ends where `grid` does, and has at most `steps` steps of a round length."""
    candidates = _list_grids(grid[-1], unit, has_whole_times=False)
    return next(candidate for candidate in candidates if len(candidate) <= steps)


def add_horizon(grid: Sequence[float], horizon: float | None, steps: int | None = None) -> list[float]:
    """Insert the horizon into the grid. It replaces the nearest time if that is very close, or if the grid is full."""
    if horizon is None:
        return list(grid)
    nearest = min(grid, key=lambda time: abs(time - horizon))
    is_near = abs(nearest - horizon) < grid[0] / 2  # within half the length of the first step
    max_steps = steps or MAX_STEPS
    is_full = len(grid) >= max_steps
    if is_near or is_full:
        grid = [time for time in grid if time != nearest]
    return sorted([horizon, *grid])


def check_horizon(times: Floats, horizon: float | None) -> None:
    """Raise RequestError if nobody was followed up to the horizon."""
    longest = float(np.nanmax(times, initial=0.0))
    if horizon is not None and horizon > longest:
        raise RequestError("horizon", f"expected a time up to {longest:g}, the longest follow-up, got {horizon:g}")


def warn_of_event_times(settings: FederationSettings) -> Iterator[Notice]:
    """Warn that curves without noise may reveal event times.

    This applies if the user asked for a fine grid, or if a fine grid has fewer than ten declared rows per step.
    """
    table = settings.table
    if table is None or table.survival is None or settings.uses_dp:
        return
    steps = len(table.survival.grid)
    rows = sum(entry.examples for entry in settings.client)
    is_too_fine = is_fine(table.survival.grid) and rows < _EVENTS_PER_STEP * steps
    if table.survival.fine_grid or is_too_fine:
        yield Notice(
            "event-times",
            f"With {steps} exact steps, the curves can show single patients' event times.",
            "The setting min_rows does not cover that risk.",
        )


def is_fine(grid: Sequence[float]) -> bool:
    """Return whether a grid has more steps than the coarse grid that every study may have."""
    return len(grid) > _COARSE_STEPS


def _choose_end(parts: Iterable[Floats], unit: str | None, horizon: float | None) -> float | None:
    """Return a grid's last time: a round time, or a later horizon. None if no follow-up time is positive."""
    round_times = _list_round_times(_TIME_EXPONENTS, unit)
    rows_by_time = np.zeros(len(round_times), dtype=np.int64)  # each row counts at the last round time that it reaches
    for times in parts:
        reached = np.searchsorted(round_times, times[times >= round_times[0]], side="right") - 1
        rows_by_time += np.bincount(reached, minlength=len(round_times))
    if not rows_by_time.any():
        return None
    rank = math.floor(FOLLOW_UP_QUANTILE * (rows_by_time.sum() - 1))
    late_time = round_times[np.searchsorted(rows_by_time.cumsum(), rank, side="right")]
    return max(float(late_time), horizon or 0.0)


def _has_enough_events(grid: Sequence[float], events: Sequence[Floats]) -> bool:
    """Return whether each group with events has enough of them per step; False if there are no events at all.

    Args:
        events: each group's event times.
    """
    groups = [times for times in events if len(times)]
    if not groups:
        return False
    for times in groups:
        events_so_far = np.searchsorted(np.sort(times), [0, *grid], "right")
        counts = np.diff(events_so_far)  # the events in each step
        if counts.mean() < _EVENTS_PER_STEP:
            return False
        # Check the median too, because the mean would hide a long tail of steps with a single event.
        if np.median(counts) < _EVENTS_PER_STEP / 2:
            return False
    return True


def _list_grids(end: float, unit: str | None, has_whole_times: bool) -> Iterator[list[float]]:
    """Yield grids of round steps that end at `end`, from the finest that is allowed to a single step.

    Args:
        has_whole_times: whether all follow-up times are whole numbers. Steps below 1 are then skipped.
    """
    power = math.floor(math.log10(end))
    step_lengths = []
    for exponent in range(power - 2, power + 2):  # from at least 100 steps to a single step
        step_lengths += [factor * 10.0**exponent for factor in (1, 2, 5)]
    calendar = _CALENDAR_STEPS.get(unit or "")
    if calendar:  # within their range, the calendar's steps replace the decimal ones
        beyond_calendar = [step for step in step_lengths if not calendar[0] <= step <= calendar[-1]]
        step_lengths = sorted([*calendar, *beyond_calendar])

    for step in step_lengths:
        if round(end / step) > MAX_STEPS:
            continue
        times = _list_times_before(end, step)
        if step >= 1:
            yield [*(float(round(time)) for time in times), end]  # monthly steps give the days 30, 61, 91, …
        elif not has_whole_times:
            yield [*times, end]


def _list_times_before(end: float, step: float) -> list[float]:
    """Return the multiples of `step` that leave at least half a step before `end`."""
    multiples = [step * index for index in range(1, round(end / step))]
    return [float(f"{time:.12g}") for time in multiples]  # turns 0.30000000000000004 into 0.3
