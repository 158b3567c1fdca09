"""Survival curves on the agreed time grid, by the life-table method, from one histogram.

A row with an event adds 1 to the events of its interval. A censored row is an *exit*, which is divided between the two
ends of its interval: a row that was observed for 30 % of the interval adds 0.7 at the start and 0.3 at the end. So each
row adds a vector of norm at most 1.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from fedbucket.learners.results.few_events import estimate_share
from fedbucket.learners.results.intervals import Estimate
from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.regression.follow_up import NO_ROWS, ends_within
from fedbucket.table_models.regression.state import RegressionState
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

Z95 = 1.959963984540054  # the 97.5th percentile of the standard normal distribution
_TAIL_PROBABILITY = 0.025  # on each side of a 95 % interval
_FEW_ROWS = 10  # with fewer events or survivors, an interval on the log scale is too narrow
_SIGNIFICANT_SDS = 5.0  # standard deviations of noise that the rows at risk must exceed


class SurvivalPoint(NamedTuple):
    """Survival up to `time`, with its pointwise 95 % interval, and the rows at risk in the interval that ends there."""

    time: float
    survival: float
    low: float
    high: float
    at_risk: float


@dataclass(frozen=True)
class LifeTable:
    """Counts events and censored rows by group and interval, in one round, and computes curves from the counts."""

    table: Table

    @property
    def grid(self) -> Floats:
        """The boundaries of the intervals, starting with 0."""
        assert self.table.survival is not None, "only a survival model has curves"
        return np.array([0.0, *self.table.survival.grid])

    @property
    def groups(self) -> tuple[str, ...]:
        """The levels that get a curve. Without a group column, there is a single curve named ""."""
        column = None
        if self.table.survival and self.table.survival.group:
            column = self.table.columns.get(self.table.survival.group)
        if isinstance(column, Category):
            return column.levels
        return ("",)

    @property
    def size(self) -> int:
        """The number of counts. Each group has the events of each interval, and the exits at each time of `grid`."""
        intervals = len(self.grid) - 1
        return len(self.groups) * (intervals + len(self.grid))

    def initial_state(self) -> dict[str, Floats]:
        """Return the tensors before the round."""
        return {"curves.counts": np.zeros(self.size), "curves.noise_sd": np.zeros(1)}

    def sum_rows(self, rows: Columns) -> Floats:
        """Return the counts of all rows with a valid time and group, whatever other values they lack."""
        survival = self.table.survival
        grid = self.grid
        assert survival is not None
        if survival.group:
            groups = rows.values[survival.group]
        else:
            groups = np.zeros(len(rows), np.int64)
        has_known_group = groups < len(self.groups)  # an unlisted value has an index beyond the last level
        valid = (rows.values[survival.time] >= 0) & has_known_group  # a missing time is NaN, so it is invalid
        times = rows.values[survival.time][valid]
        weights = rows.weights[valid]
        has_event = rows.values[self.table.target][valid] == self.table.classes.index(survival.event)
        has_event &= times <= grid[-1]  # a later event counts as censored at the end of the grid

        intervals = len(grid) - 1
        # Interval k holds the times above grid[k] and up to grid[k + 1]. Other times go to the first or last interval.
        interval = np.clip(np.searchsorted(grid, times) - 1, 0, intervals - 1)
        observed_share = (np.minimum(times, grid[-1]) - grid[interval]) / np.diff(grid)[interval]

        # A group's cells are the events of each interval, followed by the exits at each time of the grid.
        cells_per_group = intervals + len(grid)
        event_cell = groups[valid] * cells_per_group + interval
        start_exit_cell = event_cell + intervals
        end_exit_cell = start_exit_cell + 1
        counts = np.zeros(self.size)
        counts += np.bincount(event_cell, weights * np.where(has_event, 1.0, 0.0), self.size)
        counts += np.bincount(start_exit_cell, weights * np.where(has_event, 0.0, 1 - observed_share), self.size)
        counts += np.bincount(end_exit_cell, weights * np.where(has_event, 0.0, observed_share), self.size)
        return counts

    def step(self, total: Total) -> dict[str, Floats]:
        """Return the tensors after the round."""
        return {"curves.counts": total.values, "curves.noise_sd": np.array([total.noise_sd])}

    def count(self, counts: Floats) -> tuple[float, float]:
        """Return the numbers of rows and of events in a total of `sum_rows`. Events after the grid are not counted."""
        cells_by_group = counts.reshape(len(self.groups), -1)
        intervals = len(self.grid) - 1
        events = cells_by_group[:, :intervals]  # each group's cells start with the events of each interval
        return float(counts.sum()), float(events.sum())

    def count_groups(self, state: State) -> dict[str, float]:
        """Return the number of rows in each group at time 0."""
        totals = RegressionState(state).curve_counts.reshape(len(self.groups), -1).sum(axis=1)
        return dict(zip(self.groups, totals.tolist(), strict=True))

    def curves(self, state: State) -> dict[str, list[SurvivalPoint]]:
        """Return each group's curve. A curve ends with its follow-up, or once the noise hides its rows at risk."""
        fit = RegressionState(state)
        counts = fit.curve_counts.reshape(len(self.groups), -1)
        return {group: self._curve(counts[index], fit.curve_noise_sd) for index, group in enumerate(self.groups)}

    def find_doubtful_ends(self, state: State) -> dict[str, float]:
        """Return the last time of each curve that keeps this point, although follow-up may end before it."""
        fit = RegressionState(state)
        counts = fit.curve_counts.reshape(len(self.groups), -1)
        ends = {}
        for (group, points), group_counts in zip(self.curves(state).items(), counts, strict=True):
            has_survivors = bool(points) and points[-1].survival > 0
            if has_survivors and ends_within(group_counts, len(points) - 1, fit.curve_noise_sd):
                ends[group] = points[-1].time
        return ends

    def find_omitted_ends(self, state: State) -> list[str]:
        """Return the groups whose curves lack only the grid's last time, because follow-up seems to end before it."""
        fit = RegressionState(state)
        counts = fit.curve_counts.reshape(len(self.groups), -1)
        last_interval = len(self.grid) - 2
        groups = []
        for (group, points), group_counts in zip(self.curves(state).items(), counts, strict=True):
            has_final_exits = group_counts[-1] > max(NO_ROWS, _SIGNIFICANT_SDS * fit.curve_noise_sd)
            lacks_last_time = len(points) == last_interval
            if lacks_last_time and has_final_exits and ends_within(group_counts, last_interval, fit.curve_noise_sd):
                groups.append(group)
        return groups

    def _keeps_doubtful_point(self, time: float, noise_sd: float) -> bool:
        """Return whether a point stays, with a warning, although follow-up seems to end before it.

        Under noise, and at the grid's last time, the counts are no proof. They then remove neither a curve's first
        point, nor a horizon at the grid's end.
        """
        survival = self.table.survival
        assert survival is not None, "only a survival model has curves"
        if time == survival.grid[-1]:
            return time in (survival.grid[0], survival.horizon)
        return noise_sd > 0 and time == survival.grid[0]

    def _curve(self, counts: Floats, noise_sd: float) -> list[SurvivalPoint]:
        """Return one group's curve. The delta method gives the variance of log S: Greenwood's formula, plus noise."""
        points = list[SurvivalPoint]()
        cumulative_hazard = 0.0
        gradient = np.zeros(len(counts))  # the derivative of the cumulative hazard with respect to each count
        count_variances = np.maximum(counts, 0) + noise_sd**2  # a Poisson count's variance, plus the noise
        # The cells are the events of each interval, followed by the exits at each time of the grid. A row survives
        # an interval if its event is in a later interval, or if it exits at the interval's end or later.
        cells = np.arange(len(counts))
        first_exit_cell = len(self.grid) - 1  # the number of intervals
        for interval, time in enumerate(self.grid[1:].tolist()):
            event_cell = interval
            end_exit_cell = first_exit_cell + interval + 1  # the interval ends at grid[interval + 1]
            is_later_event = (cells > event_cell) & (cells < first_exit_cell)
            is_later_exit = cells >= end_exit_cell
            survives = is_later_event | is_later_exit
            is_at_risk = survives | (cells == event_cell)
            at_risk = counts[is_at_risk].sum()
            survivors = counts[survives].sum()
            # Each cell has independent noise, so the noise in `at_risk` grows with the square root of their number.
            noise_threshold = _SIGNIFICANT_SDS * noise_sd * np.sqrt(is_at_risk.sum())
            if at_risk <= max(NO_ROWS, noise_threshold):
                break
            if survivors <= NO_ROWS:
                # No row is counted as surviving, so end the curve at 0. log S has no interval there, so keep the
                # previous upper limit.
                high = points[-1].high if points else 1.0
                points.append(SurvivalPoint(time, survival=0.0, low=0.0, high=high, at_risk=at_risk))
                break
            if ends_within(counts, interval, noise_sd) and not self._keeps_doubtful_point(time, noise_sd):
                break

            cumulative_hazard += np.log(at_risk / survivors)
            gradient += np.where(is_at_risk, 1 / at_risk, 0.0) - np.where(survives, 1 / survivors, 0.0)
            margin = Z95 * np.sqrt(np.square(gradient) @ count_variances)
            log_survival = -cumulative_hazard + np.array([0, -margin, margin])
            survival, low, high = np.minimum(1, np.exp(log_survival)).tolist()
            if noise_sd == 0 and cumulative_hazard <= NO_ROWS:
                # Greenwood's variance is 0 before the first event, so take the exact binomial limit.
                low = float(_TAIL_PROBABILITY ** (1 / at_risk))
            elif noise_sd == 0 and min(counts[: event_cell + 1].sum(), survivors) < _FEW_ROWS:
                low = min(low, _find_wilson_limit(survival, log_variance=float(margin / Z95) ** 2))
            if points:  # noise must not let the curve rise
                survival = min(survival, points[-1].survival)
            # If `survival` was just lowered, the interval must still contain it.
            points.append(SurvivalPoint(time, survival, min(low, survival), high, float(at_risk)))
        return points


def _find_wilson_limit(survival: float, log_variance: float) -> float:
    """Return Wilson's lower limit for the uncensored sample that would give log S the same variance."""
    rows = (1 - survival) / (survival * log_variance)
    survivors = Estimate(value=rows * survival, error=0)
    events = Estimate(value=rows * (1 - survival), error=0)
    share = estimate_share(survivors, events)
    return 0.0 if share is None else share.ends[0]
