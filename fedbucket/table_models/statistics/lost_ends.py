"""Find the short scales whose ends the sites seem to have read as missing, from released counts alone.

SPSS and Stata files often label only a scale's ends. A private study cannot read a label that it does not list, so the
mean and the quantiles would be those of the middle of the scale.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from fedbucket.protocol.settings import Numeric
from fedbucket.table_models.statistics.counter import HistogramLearner
from fedbucket.table_models.statistics.short_scales import is_short_scale
from fedbucket.table_models.sums.learner import State
from fedbucket.tables.checks.exclusions import MANY
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.rows.encoding import Floats

LOST_ENDS = (
    "many values are missing and an end of the scale is empty, as when files label the ends and the study lacks those "
    "labels: list them in the column's `level_labels`, or narrow its limits to the points in use"
)
_SIGNIFICANT_SDS = 3.0
_NOTABLE_MISSING = 0.05  # the share of missing values from which one abruptly empty end suffices
_CLIFF_RATIO = 2  # an empty end is abrupt if its neighbour has significantly more than this many times its rows


@dataclass(frozen=True)
class _Scale:
    """A short scale's noised counts.

    Attributes:
        counts: by bin, followed by the missing values.
        bins: the bin of each point, from the lowest to the highest. The top two of eleven points may share one.
        is_labelled: whether the study lists the labels of both ends.
    """

    counts: Floats
    bins: list[int]
    noise_sd: float
    is_labelled: bool

    def misses_over(self, share: float) -> bool:
        """Return whether more than this share of the values is missing, while the others are whole numbers."""
        between_points = np.delete(self.counts[:-1], self.bins)
        if self._has_rows(between_points):
            return False
        missing = self.counts[-1]
        rows = missing + self.counts[np.unique(self.bins)].sum()
        return self._has_rows(self.counts[-1:]) and bool(missing > share * rows)

    def has_cliff(self) -> bool:
        """Return whether an end is empty beside a far fuller neighbour."""
        margin = _SIGNIFICANT_SDS * self.noise_sd * math.hypot(1, _CLIFF_RATIO)
        for end, neighbour in ((self.bins[0], self.bins[1]), (self.bins[-1], self.bins[-2])):
            is_abrupt = self.counts[neighbour] - _CLIFF_RATIO * self.counts[end] > margin
            if is_abrupt and not self._has_rows(self.counts[[end]]):
                return True
        return False

    def shows_no_end(self) -> bool:
        """Return whether the points beside the ends have rows, while no count shows that an end has any."""
        neighbours = {self.bins[1], self.bins[-2]}
        ends = {self.bins[0], self.bins[-1]} - neighbours
        has_full_end = any(self._has_rows(self.counts[[end]]) for end in ends)
        return not has_full_end and self._has_rows(self.counts[sorted(neighbours)])

    def _has_rows(self, counts: Floats) -> bool:
        return bool(counts.sum() > _SIGNIFICANT_SDS * self.noise_sd * math.sqrt(len(counts)))


def find_lost_ends(learner: HistogramLearner, state: State, site_states: Iterable[State] = ()) -> set[str]:
    """Return the columns whose summary must be withheld.

    Args:
        site_states: the sums of the sites with results of their own. The total can hide one site's empty ends.
    """
    lost = set()
    for name, scale in _read_scales(learner, state).items():
        if not scale.is_labelled and scale.misses_over(MANY) and scale.shows_no_end():
            lost.add(name)
    for part in (state, *site_states):
        scales = _read_scales(learner, part)
        lost |= {name for name, scale in scales.items() if scale.misses_over(_NOTABLE_MISSING) and scale.has_cliff()}
    return lost


def _read_scales(learner: HistogramLearner, state: State) -> dict[str, _Scale]:
    """Return the counts of each short scale; none for a study without noise, which reads labelled cells by code."""
    noise_sd = learner.noise_sd(state, list(range(len(learner.groups))))
    if not noise_sd:
        return {}
    scales = {}
    for name, (edges, counts) in learner.histograms(state).items():
        column = learner.study.table.columns[name]
        if not isinstance(column, Numeric) or column.range is None:
            continue
        low, high = column.range
        has_middle = high - low > 1
        if is_short_scale(low, high) and has_middle:
            bins = np.searchsorted(edges, np.arange(low, high + 1), "right")
            is_labelled = {low, high} <= set(map(parse_number, column.level_labels))
            scales[name] = _Scale(counts, bins.tolist(), noise_sd, is_labelled)
    return scales
