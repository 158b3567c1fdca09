"""Descriptive statistics from sums to which each row adds a bounded norm, as differential privacy requires.

Range rounds first locate the numeric columns that have no agreed range. The last round counts a histogram per column.
"""

import math
from functools import cached_property

import numpy as np

from fedbucket.protocol.settings.tables.rules import count_range_rounds
from fedbucket.protocol.sums import SumRound
from fedbucket.table_models.statistics.counter import HistogramLearner, Histograms
from fedbucket.table_models.statistics.edges import BINS, EQUAL_EDGES, agreed_edges, round_edges, split_full_bins
from fedbucket.table_models.statistics.state import StatisticsState
from fedbucket.table_models.statistics.summaries import BinnedColumn, MeasuredSum, NumberSummary, count_rows
from fedbucket.table_models.statistics.whole_numbers import holds_whole_numbers
from fedbucket.table_models.sums.distribution import Distribution
from fedbucket.table_models.sums.learner import State, StudyParameters, Total
from fedbucket.table_models.sums.ranges import RangeFinder
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_MAX_EDGES = 63
_MIN_BINS = 4
_RANGE_SHARE = 0.5  # the share of the budget for the range rounds
# Without noise, a wide clipping range costs a mean no precision. It is then this many times the learned bins' range.
_NOISELESS_WIDENING = 1000
_MIN_RADIUS = 1e-100  # keeps the half-width of a clipping range above 0, because values are divided by it
_BINS_FACTOR = 1.2  # number of bins = this factor × √(rows / noise)
_TAIL_LIMITS = (0.002, 0.1)  # limits on the share of the rows that lies beyond each end of the equal bins


class StatisticsLearner(HistogramLearner):
    """Counts rows in about ten equal bins of every numeric column.

    The number of bins depends on the noise, and the fullest bins are split. With `table.baseline` (a table of baseline
    characteristics), the study also measures means: a row adds each of its numeric values, clipped and scaled to −1…1.
    """

    adds_up = True  # a large table can be summed block by block

    def __init__(self, study: StudyParameters) -> None:
        # The stored models of the retired method 1 have only equal bins.
        super().__init__(study, most_edges=EQUAL_EDGES if study.table.method == 1 else _MAX_EDGES)
        without_range = {name: column for name, column in self._numeric.items() if column.range is None}
        self._ranges = RangeFinder(study, without_range, _RANGE_SHARE)
        # Means are measured only if the settings have a [table.baseline] section.
        self._averaged_columns = list(self._numeric) if study.table.baseline else []
        self._group_size = sum(self._histogram_sizes) + len(self._averaged_columns)  # the length of one group's sum
        # A row adds 1 to one bin of each column, and at most ±1 to each sum for a mean.
        self._row_norm = math.sqrt(len(self._columns) + len(self._averaged_columns))

    @property
    def count_scale(self) -> float:
        """The factor from the noise in the last round's total to the noise in a count over all groups."""
        # The sites divide their sums by `_row_norm`, and a count over all groups adds up one noised count per group.
        return self._row_norm * math.sqrt(len(self.groups))

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        shares = self._ranges.shares[: count_range_rounds(self.study.table)]  # none if every range is agreed
        range_rounds = [SumRound("ranges", self._ranges.size, share) for share in shares]
        histogram_round = SumRound("histograms", len(self.groups) * self._group_size, 1 - math.fsum(shares))
        return (*range_rounds, histogram_round)

    def initial_state(self) -> State:
        state = self._ranges.initial_state()
        totals = {"statistics.counts": np.zeros(sum(self._histogram_sizes)), "statistics.noise_sd": np.zeros(1)}
        if self.study.table.baseline is not None:  # the study also measures means and any groups
            totals["statistics.groups"] = np.zeros((len(self.groups), self._group_size))
        return {**state, **self._choose_edges(state), **totals}

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        if self.plan[round_].kind == "ranges":
            return self._ranges.sum_rows(state, rows)
        return np.concatenate([self._sum_group(state, part) for part in self._split_by_group(rows)])

    def _sum_group(self, state: State, rows: Columns) -> Floats:
        """Return one group's histograms and sums for the means, scaled so that a row adds a norm of at most 1."""
        limits = self.mean_limits(state)
        sums = []
        for name in self._averaged_columns:
            centre, radius = limits[name]
            scaled = _scale_values(rows.values[name], centre, radius)
            sums.append((scaled * rows.weights).sum())
        vector: Floats = np.concatenate([self._count_histograms(state, rows), sums]) / self._row_norm
        return vector

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Return the tensors that a round changes. Counts are not scaled up to compensate for absent clients."""
        if total is None:
            return {}
        if self.plan[round_].kind == "ranges":
            updates = self._ranges.step(state, total)
            return {**updates, **self._choose_edges(updates)}
        noise_sd = np.array([self.count_scale * total.noise_sd])
        if self.study.table.baseline is None:  # only histograms: no means or groups
            return {"statistics.counts": self._row_norm * total.values, "statistics.noise_sd": noise_sd}
        groups = self._row_norm * total.values.reshape(len(self.groups), self._group_size)
        counts = groups.sum(axis=0)[: sum(self._histogram_sizes)]  # without the sums for the means
        return {"statistics.counts": counts, "statistics.noise_sd": noise_sd, "statistics.groups": groups}

    def mean_limits(self, state: State) -> dict[str, tuple[float, float]]:
        """Return, for each numeric column, the centre and radius of the clipping interval for its mean."""
        limits = {}
        for (name, column), edges in zip(self._numeric.items(), StatisticsState(state).edges, strict=True):
            low = float(edges.min())
            high = float(edges.max())
            if column.range is None and not self.study.noise_sd:
                widening = _NOISELESS_WIDENING
            else:
                widening = 1
            radius = max(widening * (high - low) / 2, _MIN_RADIUS)
            limits[name] = ((low + high) / 2, radius)
        return limits

    def summarise(self, state: State, members: list[int]) -> dict[str, NumberSummary]:
        """Return each numeric column's mean and quantiles, over the groups whose indices are in `members`."""
        histograms = self.histograms(state, members)
        noise_sd = self.noise_sd(state, members)
        if self._averaged_columns:
            measured = self._measured_sums(state, members, histograms)
        else:
            measured = {}
        whole_columns = self._find_whole_columns(state)
        summaries = {}
        for name, column in self._numeric.items():
            edges, counts = histograms[name]
            # The last count is of missing values.
            without_missing = BinnedColumn(edges, counts[:-1], noise_sd, is_whole=name in whole_columns)
            summaries[name] = without_missing.summarise(measured.get(name), is_agreed=column.range is not None)
        return summaries

    def _find_whole_columns(self, state: State) -> set[str]:
        """Return the columns that seem to hold only whole numbers, judged over all groups."""
        all_groups = list(range(len(self.groups)))
        histograms = self.histograms(state, all_groups)
        noise_sd = self.noise_sd(state, all_groups)
        names = set()
        for name in self._numeric:
            edges, counts = histograms[name]
            if holds_whole_numbers(edges, counts[1:-2], noise_sd):  # without the outer bins and the missing values
                names.add(name)
        return names

    def _measured_sums(self, state: State, group_indices: list[int], histograms: Histograms) -> dict[str, MeasuredSum]:
        """Return each numeric column's sum of clipped and scaled values, over the groups with these indices."""
        # `group_sums` has one row per group: its histogram counts, and then these sums.
        pooled_groups = StatisticsState(state).group_sums[group_indices].sum(axis=0)
        sums = pooled_groups[sum(self._histogram_sizes) :]
        limits = self.mean_limits(state)
        rows = count_rows([counts for _, counts in histograms.values()], self.noise_sd(state, group_indices))
        measured = {}
        for name, total in zip(self._averaged_columns, sums.tolist(), strict=True):
            centre, radius = limits[name]
            measured[name] = MeasuredSum(total, centre, radius, rows, missing=float(histograms[name].counts[-1]))
        return measured

    def distributions(self, state: State) -> dict[str, Distribution]:
        """Return the learned distributions of the columns without an agreed range."""
        return self._ranges.distributions(state)

    def _choose_edges(self, state: State) -> State:
        """Return the tensors with the bin edges for the last round's histograms.

        Results show equal bins, but the fullest bins are split for counting, to sharpen quantiles.
        """
        learned = self._ranges.distributions(state)
        if self.study.table.method == 1:  # the shapes against which a stored model is checked
            return {"statistics.edges": self._stack_edges([self._equal_bins(name, learned) for name in self._numeric])}

        target_bin_count = self._choose_bin_count(learned)
        shown_edges = []
        counted_edges = []
        for name in self._numeric:
            if name in learned:
                # Start with about half of the bins, at equal widths. Splitting the fullest ones adds the rest.
                shown_bin_count = int(np.clip(target_bin_count // 2, _MIN_BINS - 1, BINS))
                edges = self._equal_bins(name, learned, shown_bin_count)
                expected = learned[name]
                max_edges = max(target_bin_count + 1, len(edges) + 2)  # always leave room for two splits
            else:
                edges = self._equal_bins(name, learned)
                expected = Distribution(edges, np.ones(BINS))  # assume an even spread over the agreed range
                max_edges = max(target_bin_count + 1, len(edges))
            shown_edges.append(edges)
            counted_edges.append(split_full_bins(edges, expected, max_edges=max_edges))
        return {
            "statistics.edges": self._stack_edges(counted_edges),
            "statistics.shown_edges": self._stack_edges(shown_edges),
        }

    def _choose_bin_count(self, learned: dict[str, Distribution]) -> int:
        """Return the number of bins that balances a quantile's noise, which grows with √bins, and its binning error."""
        rows = float(self.study.rows)
        if learned:
            # A distribution's `mass` has the estimated rows in each of its intervals.
            rows_by_column = [distribution.mass.sum() for distribution in learned.values()]
            rows = float(np.median(rows_by_column))
        noise_sd = self.count_scale * self.study.noise_at(self.plan[-1].share)
        rows_per_noise = rows / max(noise_sd, 1e-9)  # finite even without noise
        # The upper limit is the number of bins that fit between `_MAX_EDGES` edges.
        return int(np.clip(_BINS_FACTOR * math.sqrt(rows_per_noise), _MIN_BINS, _MAX_EDGES - 1))

    def _equal_bins(self, name: str, learned: dict[str, Distribution], bins: int = BINS) -> Floats:
        """Return the edges of equal bins over the agreed range, or at round numbers over the estimated range.

        The argument `bins` applies only to an estimated range. An agreed range always gets the default number of bins.
        """
        if name not in learned:
            return agreed_edges(self._numeric[name])
        # At each end, leave about as many rows outside the bins as the noise of the last range round could hide.
        row_norm = math.sqrt(len(self._columns))  # of a row that adds 1 to one count per column
        noise_sd = row_norm * self.study.noise_at(self._ranges.shares[-1])
        tail_share = float(np.clip(noise_sd / learned[name].mass.sum(), *_TAIL_LIMITS))
        low, high = learned[name].quantiles(np.array([tail_share, 1 - tail_share])).tolist()
        return round_edges(self._numeric[name], low, high, bins)


def _scale_values(values: Floats, centre: float, radius: float) -> Floats:
    """Return (value − centre) / radius, clipped to −1…1. A missing value gives 0."""
    with np.errstate(over="ignore"):
        return np.nan_to_num(np.clip((values - centre) / radius, -1, 1))
