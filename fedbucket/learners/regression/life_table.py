"""Survival curves on the agreed time grid, by the life-table method, from one histogram.

A row with an event adds 1 to the events of its interval. A censored row is divided between the two ends of its interval
by how much of it was observed. So each row adds a vector of norm at most 1.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from fedbucket.learners.sums.learner import State, Total
from fedbucket.protocol.settings import Category, Table
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

Z95 = 1.959963984540054
_SIGNIFICANT = 5.0  # standard deviations of noise that the rows at risk must exceed


class CurvePoint(NamedTuple):
    """Survival up to `time`, with its pointwise 95 % interval, and the rows at risk in the interval that ends there."""

    time: float
    survival: float
    low: float
    high: float
    at_risk: float


@dataclass(frozen=True)
class LifeTable:
    """The round that counts events and censored rows, by group and interval."""

    table: Table

    @property
    def grid(self) -> Floats:
        """The ends of the intervals, from 0."""
        assert self.table.survival is not None, "only a survival model has curves"
        return np.array([0.0, *self.table.survival.grid])

    @property
    def groups(self) -> tuple[str, ...]:
        """The levels that get a curve; one empty name for all rows together."""
        column = None
        if self.table.survival:
            column = self.table.columns.get(self.table.survival.group or "")
        if isinstance(column, Category):
            return column.levels
        return ("",)

    @property
    def size(self) -> int:
        """The number of counts: per group, the events of each interval and the rows that leave at each end."""
        return len(self.groups) * (2 * len(self.grid) - 1)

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
        valid = (rows.values[survival.time] >= 0) & (groups < len(self.groups))
        times = rows.values[survival.time][valid]
        weights = rows.weights[valid]
        start = groups[valid] * (2 * len(grid) - 1)  # of the group's cells
        has_event = rows.values[self.table.target][valid] == self.table.classes.index(survival.event)
        died = has_event & (times <= grid[-1])
        interval = np.clip(np.searchsorted(grid, times) - 1, 0, len(grid) - 2)
        observed = (np.minimum(times, grid[-1]) - grid[interval]) / np.diff(grid)[interval]
        left = start + len(grid) - 1 + interval
        cells = [
            (start + interval, died.astype(np.float64)),
            (left, np.where(died, 0.0, 1 - observed)),
            (left + 1, np.where(died, 0.0, observed)),
        ]
        return np.asarray(sum(np.bincount(cell, weights * share, self.size) for cell, share in cells), np.float64)

    def step(self, total: Total) -> dict[str, Floats]:
        """Return the tensors after the round."""
        return {"curves.counts": total.values, "curves.noise_sd": np.array([total.noise_sd])}

    def count(self, counts: Floats) -> tuple[float, float]:
        """Return the rows, and the events up to the end of the grid, in a total of `sum_rows`."""
        events = counts.reshape(len(self.groups), -1)[:, : len(self.grid) - 1]
        return float(counts.sum()), float(events.sum())

    def count_groups(self, state: State) -> dict[str, float]:
        """Return the rows of each group at time 0."""
        totals = state["curves.counts"].reshape(len(self.groups), -1).sum(axis=1)
        return dict(zip(self.groups, totals.tolist(), strict=True))

    def curves(self, state: State) -> dict[str, list[CurvePoint]]:
        """Return each group's curve, up to the last interval that has clearly more rows at risk than noise."""
        counts = state["curves.counts"].reshape(len(self.groups), -1)
        noise_sd = float(state["curves.noise_sd"][0])
        return {group: self._curve(own, noise_sd) for group, own in zip(self.groups, counts, strict=True)}

    def _curve(self, counts: Floats, noise_sd: float) -> list[CurvePoint]:
        """The variance of log S is by the delta method. Without noise it is Greenwood's formula."""
        intervals = len(self.grid) - 1
        points = list[CurvePoint]()
        hazard = 0.0
        gradient = np.zeros(len(counts))
        cells = np.arange(len(counts))
        for interval, time in enumerate(self.grid[1:].tolist()):
            survivors = ((cells > interval) & (cells < intervals)) | (cells > intervals + interval)
            at_risk = survivors | (cells == interval)
            entered = counts[at_risk].sum()
            remaining = counts[survivors].sum()
            if entered <= max(1e-9, _SIGNIFICANT * noise_sd * np.sqrt(at_risk.sum())):
                break
            if remaining <= 1e-9:
                points.append(CurvePoint(time, 0.0, 0.0, points[-1].high if points else 1.0, entered))
                break
            hazard += np.log(entered / remaining)
            gradient += at_risk / entered - survivors / remaining
            margin = Z95 * np.sqrt(np.square(gradient) @ (np.maximum(counts, 0) + noise_sd**2))
            estimate, low, high = np.minimum(1, np.exp(-hazard + np.array([0, -margin, margin]))).tolist()
            estimate = min(estimate, points[-1].survival) if points else estimate  # noise must not let it rise
            points.append(CurvePoint(time, estimate, min(low, estimate), high, float(entered)))
        return points
