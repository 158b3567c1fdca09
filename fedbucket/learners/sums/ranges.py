"""Range rounds: histograms that learn where the values of numeric columns lie, with no range known in advance.

The first histogram uses a grid that fits any column. Each later one cuts the estimate so far into bins of about equal
mass. A row adds to one bin of each column, by weights whose squares add up to 1.
"""

import math
from collections.abc import Mapping
from datetime import date

import numpy as np

from fedbucket.learners.sums.distribution import MOST_NEW_CELLS, Distribution, from_grid
from fedbucket.learners.sums.learner import State, Study, Total
from fedbucket.protocol.settings import Date, Numeric
from fedbucket.protocol.settings.tables.table import RANGE_ROUNDS
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats, ends

GRID_SHARE = 0.45  # of the budget of all range rounds: an error in the first histogram cannot be repaired later
TARGET_WEIGHT = 2.0  # the target sets the model's intercept and scale, so its counts get less noise than an input's

_POWERS = range(-12, 19)
_EDGES = 2 * 3 * len(_POWERS) + 2  # the most that a histogram has: those of the finest grid
_BINS = (4, 32)  # the fewest and the most of a later histogram
_CELLS = _EDGES + RANGE_ROUNDS * (_BINS[1] + 1 + MOST_NEW_CELLS)
_ROWS_PER_NOISE = 4  # a bin is to hold so many standard deviations of noise
_FINE_GRID = 20  # rows per standard deviation of noise from which the grid has three bins per decade
_YEARS = (1, 1800, *range(1900, 2101, 10), 9999)


class RangeFinder:
    """The range rounds of some columns.

    Args:
        share: of the study's budget, for all range rounds together.
    """

    def __init__(self, study: Study, columns: Mapping[str, Numeric | Date], share: float) -> None:
        self._columns = columns
        self._rows = study.rows
        weights = np.array([TARGET_WEIGHT if name == study.table.target else 1.0 for name in columns])
        self._scales = np.linalg.norm(weights) / weights
        scale = self._scales.max(initial=1.0)
        later = share * (1 - GRID_SHARE) / (RANGE_ROUNDS - 1)
        self.shares = (share * GRID_SHARE, *[later] * (RANGE_ROUNDS - 1))
        self.size = len(columns) * (_EDGES + 1)
        self._is_fine = study.rows > _FINE_GRID * scale * study.noise_at(self.shares[0])
        self._bins = int(np.clip(study.rows / (_ROWS_PER_NOISE * scale * study.noise_at(later) + 1), *_BINS))

    def initial_state(self) -> State:
        """Return the tensors before the first round."""
        grids = [pad(self._grid(column), _EDGES) for column in self._columns.values()]
        return {
            "ranges.cuts": np.reshape(grids, (len(grids), _EDGES)),
            "ranges.edges": np.zeros((len(grids), _CELLS + 1)),
            "ranges.mass": np.zeros((len(grids), _CELLS)),
        }

    def sum_rows(self, state: State, rows: Columns) -> Floats:
        """Return the histograms of all columns. Missing values are not counted."""
        counts = []
        for (name, column), cuts in zip(self._columns.items(), state["ranges.cuts"], strict=True):
            values = within_agreed_range(column, rows.values[name])
            bins = np.searchsorted(np.sort(cuts), values, "right")
            counts.append(np.bincount(bins, rows.weights * ~np.isnan(values), _EDGES + 1))
        return np.asarray((np.array(counts) / self._scales[:, None]).ravel(), np.float64)

    def step(self, state: State, total: Total) -> State:
        """Return the estimates after a histogram, and the cuts of the next one."""
        total = total.extrapolated
        counts = self._scales[:, None] * total.values.reshape(-1, _EDGES + 1)
        noise_sds = self._scales * total.noise_sd
        estimates = []
        columns = zip(self._estimates(state), state["ranges.cuts"], counts, noise_sds, strict=True)
        for earlier, padded, own, noise_sd in columns:
            cuts = np.unique(padded)
            own = np.append(own[: len(cuts)], own[-1])  # the bins between repeated cuts are empty
            if earlier is None:
                estimates.append(from_grid(cuts, own[1:-1], noise_sd, self._rows))
            else:
                estimates.append(earlier.refine(cuts, own, noise_sd))
        return {
            "ranges.cuts": np.array([pad(each.cuts(self._bins), _EDGES) for each in estimates]),
            "ranges.edges": np.array([pad(each.edges, _CELLS + 1) for each in estimates]),
            "ranges.mass": np.array([np.pad(each.mass, (0, _CELLS - len(each.mass))) for each in estimates]),
        }

    def distributions(self, state: State) -> dict[str, Distribution]:
        """Return the estimate of each column. If no range round was completed, it is uniform on the grid's bins."""
        found = {}
        for (name, column), estimate in zip(self._columns.items(), self._estimates(state), strict=True):
            grid = self._grid(column)
            found[name] = estimate or Distribution(grid, np.full(len(grid) - 1, self._rows / (len(grid) - 1)))
        return found

    def _estimates(self, state: State) -> list[Distribution | None]:
        cells = np.count_nonzero(state["ranges.mass"], axis=1)
        return [
            Distribution(edges[: count + 1], mass[:count]) if count else None
            for edges, mass, count in zip(state["ranges.edges"], state["ranges.mass"], cells, strict=True)
        ]

    def _grid(self, column: Numeric | Date) -> Floats:
        if column.range is not None:
            low, high = ends(column)
            grid = np.linspace(low, high, self._bins + 1)
            return np.append(grid[:-1], np.nextafter(high, math.inf))
        if isinstance(column, Date):
            return np.array([float(date(year, 1, 1).toordinal()) for year in _YEARS])
        digits = (1, 2, 5) if self._is_fine else (1,)
        positive = np.array([float(f"{digit}e{power}") for power in _POWERS for digit in digits])
        return np.concatenate([-positive[::-1], [0.0], positive])


def within_agreed_range(column: Numeric | Date, values: Floats) -> Floats:
    """Return the values with the agreed substitute for missing ones, limited to the agreed range if there is one."""
    if isinstance(column.missing, float):
        values = np.where(np.isnan(values), column.missing, values)
    if column.range is None:
        return values
    return np.clip(values, *ends(column))


def pad(values: Floats, size: int) -> Floats:
    """Return `values` extended to `size` by repeating the last one."""
    return np.pad(values, (0, size - len(values)), "edge")
