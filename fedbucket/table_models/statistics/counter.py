"""The base class of the statistics learners, which count a histogram of every column for each group of rows."""

import math
from abc import abstractmethod
from typing import NamedTuple

import numpy as np

from fedbucket.learners.state_view import pad
from fedbucket.protocol.settings import Category
from fedbucket.table_models.statistics.state import StatisticsState
from fedbucket.table_models.statistics.summaries import NumberSummary
from fedbucket.table_models.sums.learner import State, StudyParameters, SumLearner
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats


class ColumnCounts(NamedTuple):
    """One column's histogram.

    A numeric column has k edges and k + 2 counts: below the first edge, between the edges, from the last edge on, and
    missing. A category has no edges. It has one count per level, and a last count for all other values.
    """

    edges: Floats
    counts: Floats


Histograms = dict[str, ColumnCounts]


class HistogramLearner(SumLearner):
    """A learner whose last round counts the rows in the bins `statistics.edges`, and at every level of a category.

    Each row belongs to only one group, so counting by group does not raise the sensitivity.

    Attributes:
        groups: each group's level index in the column `table.baseline.by`; [0] without that setting.
    """

    def __init__(self, study: StudyParameters, most_edges: int) -> None:
        super().__init__(study)
        self._columns = {name: study.table.columns[name] for name in sorted(study.table.columns)}
        self._numeric = {name: column for name, column in self._columns.items() if not isinstance(column, Category)}
        self._most_edges = most_edges
        self._histogram_sizes = []  # the number of counts of each column
        for column in self._columns.values():
            if isinstance(column, Category):
                self._histogram_sizes.append(len(column.levels) + 1)  # one more for unlisted values
            else:
                # There is one more bin than edges, and a last count for missing values.
                self._histogram_sizes.append(most_edges + 2)
        self._by = study.table.baseline.by if study.table.baseline else None  # the column that defines the groups
        self.groups = [0] if self._by is None else study.table.possible_levels(self._by)

    @property
    def count_scale(self) -> float:
        """The factor that converts the noise in the last round's total to the noise in a count over all groups.

        The default of 0 is for exact counts, which have no noise. A learner with differential privacy overrides it.
        """
        return 0.0

    @abstractmethod
    def summarise(self, state: State, members: list[int]) -> dict[str, NumberSummary]:
        """Return the mean and quantiles of each numeric column. `members` selects `groups` to pool, by position."""

    def histograms(self, state: State, members: list[int] | None = None) -> Histograms:
        """Return each column's edges and counts. `members` selects `groups` to pool, by position; None pools all."""
        stored = StatisticsState(state)
        all_counts = stored.counts  # all columns' histograms, concatenated and summed over all groups
        if members is not None and len(members) < len(self.groups):
            selected_sums = stored.group_sums[members].sum(axis=0)  # `group_sums` has one row per group
            all_counts = selected_sums[: len(stored.counts)]  # a group's sums start with its histogram counts
        column_boundaries = np.cumsum(self._histogram_sizes)[:-1]
        column_counts = np.split(all_counts, column_boundaries)
        padded_edges = dict(zip(self._numeric, stored.edges, strict=True))

        histograms = {}
        for name, counts in zip(self._columns, column_counts, strict=True):
            edges = np.empty(0)
            if name in padded_edges:
                # The last edge is repeated as padding: drop the repeats, and the bins between them.
                edges = np.unique(padded_edges[name])
                below_last_edge = counts[: len(edges)]
                from_last_edge, missing = counts[-2:]
                counts = np.append(below_last_edge, [from_last_edge, missing])
            histograms[name] = ColumnCounts(edges, counts)
        return histograms

    def shown_edges(self, state: State) -> dict[str, Floats]:
        """Return the edges of the equal-width bins for display. They are a subset of the counted edges."""
        # If no separate edges were stored, as in a study without noise, the counted bins are shown.
        edges = state.get("statistics.shown_edges", StatisticsState(state).edges)
        return {name: np.unique(padded) for name, padded in zip(self._numeric, edges, strict=True)}

    def noise_sd(self, state: State, members: list[int]) -> float:
        """Return the standard deviation of the noise in a count over the groups whose indices are `members`."""
        # The stored noise is that of a count over all groups. Each group contributes an equal part of its variance.
        variance_share = len(members) / len(self.groups)
        return StatisticsState(state).noise_sd * math.sqrt(variance_share)

    def _split_by_group(self, rows: Columns) -> list[Columns]:
        if self._by is None:
            return [rows]
        return [rows.take(rows.values[self._by] == level) for level in self.groups]

    def _count_histograms(self, state: State, rows: Columns) -> Floats:
        edges = dict(zip(self._numeric, StatisticsState(state).edges, strict=True))
        counts = []
        for name, size in zip(self._columns, self._histogram_sizes, strict=True):
            values = rows.values[name]
            if name in edges:
                bins = np.searchsorted(np.sort(edges[name]), values, "right")
                bins[np.isnan(values)] = size - 1  # the last bin counts the missing values
            else:
                bins = values  # a category's values are already level indices
            counts.append(np.bincount(bins, rows.weights, size))
        return np.concatenate(counts, dtype=np.float64)

    def _stack_edges(self, edges: list[Floats]) -> Floats:
        """Return the columns' edges as one matrix, with each column's edges padded to the same length."""
        padded = [pad(column_edges, self._most_edges) for column_edges in edges]
        return np.reshape(padded, (len(edges), self._most_edges))
