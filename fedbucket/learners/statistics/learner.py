"""Descriptive statistics as bounded sums: range rounds for columns without an agreed range, then one histogram each."""

import math
from functools import cached_property

import numpy as np

from fedbucket.exchange.settings import Category, Date, Numeric
from fedbucket.exchange.sums import SumRound
from fedbucket.learners.distribution import Distribution, round_between
from fedbucket.learners.ranges import RangeFinder, pad
from fedbucket.learners.sum_learner import State, Study, SumLearner, Total
from fedbucket.tables.columns import Columns
from fedbucket.tables.encoding import Floats, ends

_BINS = 10
_EDGES = 2 * _BINS + 3  # the most that round numbers can need
_RANGE_SHARE = 0.5
_EXACT_REACH = 1000  # without noise, a mean takes in values this many times as far out as the learned bins
_LEAST_RADIUS = 1e-100


class StatisticsLearner(SumLearner):
    """Counts the training rows in about ten equal bins of every numeric column, and at every level of a category.

    With `table.baseline`, a row also adds each number, scaled to −1…1, and all of it goes to the part of the sum that
    belongs to the row's group. A row is in one group, so groups do not raise the sensitivity.

    Attributes:
        groups: the level of `table.baseline.by` that each group has; a single group without that setting.
    """

    def __init__(self, study: Study) -> None:
        super().__init__(study)
        self._columns = {name: study.table.columns[name] for name in sorted(study.table.columns)}
        self._numeric = {name: each for name, each in self._columns.items() if not isinstance(each, Category)}
        unknown = {name: column for name, column in self._numeric.items() if column.range is None}
        self._ranges = RangeFinder(study, unknown, _RANGE_SHARE)
        self._sizes = [
            len(each.levels) + 1 if isinstance(each, Category) else _EDGES + 2 for each in self._columns.values()
        ]
        baseline = study.table.baseline
        self._by = baseline.by if baseline else None
        self._averaged = list(self._numeric) if baseline else []
        self._group_size = sum(self._sizes) + len(self._averaged)
        self._scale = math.sqrt(len(self._columns) + len(self._averaged))
        self.groups = [0] if self._by is None else study.table.possible_levels(self._by)

    @property
    def count_scale(self) -> float:
        """The noise in a count over all groups, per unit of noise in the last round's total."""
        return self._scale * math.sqrt(len(self.groups))

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        shares = self._ranges.shares[: self.study.table.range_rounds]
        last = SumRound("histograms", len(self.groups) * self._group_size, 1 - math.fsum(shares))
        return (*(SumRound("ranges", self._ranges.size, share) for share in shares), last)

    def initial_state(self) -> State:
        state = self._ranges.initial_state()
        counted = {"statistics.counts": np.zeros(sum(self._sizes)), "statistics.noise_sd": np.zeros(1)}
        if self.study.table.baseline is not None:
            counted["statistics.groups"] = np.zeros((len(self.groups), self._group_size))
        return {**state, **self._choose_edges(state), **counted}

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        if self.plan[round_].kind == "ranges":
            return self._ranges.sum_rows(state, rows)
        parts = [rows] if self._by is None else [rows.take(rows.values[self._by] == level) for level in self.groups]
        return np.concatenate([self._sum_group(state, part) for part in parts])

    def _sum_group(self, state: State, rows: Columns) -> Floats:
        edges, counts = dict(zip(self._numeric, state["statistics.edges"], strict=True)), []
        for name, size in zip(self._columns, self._sizes, strict=True):
            bins = values = rows.values[name]
            if name in edges:
                bins = np.where(np.isnan(values), size - 1, np.searchsorted(np.sort(edges[name]), values, "right"))
            counts.append(np.bincount(bins, rows.weights, size))
        limits = self.mean_limits(state)
        sums = [(_scale_values(rows.values[name], *limits[name]) * rows.weights).sum() for name in self._averaged]
        return np.concatenate([*counts, sums]) / self._scale

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Return the tensors that a round changes. Counts are those of the clients that took part, not scaled up."""
        if total is None:
            return {}
        if self.plan[round_].kind == "ranges":
            changed = self._ranges.step(state, total)
            return {**changed, **self._choose_edges(changed)}
        noise_sd = np.array([self.count_scale * total.noise_sd])
        if self.study.table.baseline is None:
            return {"statistics.counts": self._scale * total.values, "statistics.noise_sd": noise_sd}
        groups = self._scale * total.values.reshape(len(self.groups), self._group_size)
        counts = groups.sum(axis=0)[: sum(self._sizes)]
        return {"statistics.counts": counts, "statistics.noise_sd": noise_sd, "statistics.groups": groups}

    def mean_limits(self, state: State) -> dict[str, tuple[float, float]]:
        """Return by numeric column the centre and radius of the interval to which a mean limits its values."""
        limits = {}
        for (name, column), edges in zip(self._numeric.items(), state["statistics.edges"], strict=True):
            low, high = float(edges.min()), float(edges.max())
            reach = _EXACT_REACH if column.range is None and not self.study.noise_sd else 1
            limits[name] = (low + high) / 2, max(reach * (high - low) / 2, _LEAST_RADIUS)
        return limits

    def group_sums(self, state: State, members: list[int]) -> tuple[dict[str, tuple[Floats, Floats]], dict[str, float]]:
        """Return the `histograms` of some groups together, and their sums of scaled values by column."""
        counts, sums = np.split(state["statistics.groups"][members].sum(axis=0), [sum(self._sizes)])
        histograms = self.histograms({**state, "statistics.counts": counts})
        return histograms, dict(zip(self._averaged, sums.tolist(), strict=True))

    def histograms(self, state: State) -> dict[str, tuple[Floats, Floats]]:
        """Return each column's edges and noised counts.

        A numeric column has k edges and k + 2 counts: below the first edge, between the edges, from the last edge on,
        and missing. A category has no edges, and one count per level and one for all other texts.
        """
        edges, found = dict(zip(self._numeric, state["statistics.edges"], strict=True)), {}
        parts = np.split(state["statistics.counts"], np.cumsum(self._sizes)[:-1])
        for name, counts in zip(self._columns, parts, strict=True):
            own = np.unique(edges.get(name, np.empty(0)))
            found[name] = own, np.append(counts[: len(own)], counts[-2:]) if name in edges else counts
        return found

    def distributions(self, state: State) -> dict[str, Distribution]:
        """Return what the range rounds learned of the columns without an agreed range."""
        return self._ranges.distributions(state)

    def _choose_edges(self, state: State) -> State:
        learned = self._ranges.distributions(state)
        noise_sd = math.sqrt(len(self._columns)) * self.study.noise_at(self._ranges.shares[-1])
        edges = [
            pad(_equal_bins(column, learned.get(name), noise_sd), _EDGES) for name, column in self._numeric.items()
        ]
        return {"statistics.edges": np.reshape(edges, (len(edges), _EDGES))}


def _scale_values(values: Floats, centre: float, radius: float) -> Floats:
    """Return each value's distance from the centre in radii, limited to −1…1; 0 for a missing one."""
    with np.errstate(over="ignore"):
        return np.nan_to_num(np.clip((values - centre) / radius, -1, 1))


def _equal_bins(column: Numeric | Date, learned: Distribution | None, noise_sd: float) -> Floats:
    """Return the edges of equal bins over the agreed range, or at round numbers over the learned one."""
    if learned is None:
        low, high = ends(column)
        return np.append(np.linspace(low, high, _BINS + 1)[:-1], np.nextafter(high, math.inf))
    tail = float(np.clip(noise_sd / learned.mass.sum(), 0.002, 0.1))
    low, high = learned.quantiles(np.array([tail, 1 - tail])).tolist()
    width = max(high - low, 1e-9 * max(abs(low), abs(high)), 1e-12) / _BINS
    step = round_between(0.6 * width, 1.5 * width)
    step = max(1.0, float(round(step))) if isinstance(column, Date) else step
    return np.array(
        [float(f"{step * index:.15g}") for index in range(math.floor(low / step), math.floor(high / step) + 2)]
    )
