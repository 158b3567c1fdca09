"""Range rounds: histograms that learn where the values of numeric columns lie, with no range known in advance.

The first histogram uses a grid that fits any column. Each later histogram divides the estimated distribution into bins
with about equal numbers of rows. A row adds a weight to one bin of each column. The squares of these weights add up to
1, so the row's contribution has an L2 norm of at most 1.

*Cuts* separate the *bins* of a histogram. *Edges* separate the *cells* of the estimate, and a cell's *mass* is its
estimated number of rows.
"""

import math
from collections.abc import Mapping, Sequence
from datetime import date
from functools import cache

import numpy as np

from fedbucket.learners.prediction.hidden_ranges import is_hidden
from fedbucket.learners.state_view import StateView, TensorField, pad
from fedbucket.protocol.settings import Date, Numeric
from fedbucket.protocol.settings.tables.models import RANGE_SEARCH_MODELS
from fedbucket.protocol.settings.tables.table import RANGE_ROUNDS
from fedbucket.table_models.sums.distribution import MAX_NEW_CELLS, Distribution, from_grid
from fedbucket.table_models.sums.learner import State, StudyParameters, Total
from fedbucket.table_models.sums.range_search import GridCounts, count_nonzero_rows, is_sparse, locate_values
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats, range_ends

# The first round's share of the budget for ranges. It is large because later rounds cannot repair its errors.
GRID_SHARE = 0.45
TARGET_WEIGHT = 2.0  # the target sets the model's intercept and scale, so its counts get less noise than an input's

_POWERS = range(-12, 19)  # the powers of ten in the first grid
_MAX_CUTS = 2 * 3 * len(_POWERS) + 2  # enough for the finest grid: both signs, three cuts per decade, and 0
_MIN_BINS = 4  # in each histogram after the first
_MAX_BINS = 32
# The first grid, plus the most cells that each round can add: one per cut, and those outside the cuts.
_MAX_CELLS = _MAX_CUTS + RANGE_ROUNDS * (_MAX_BINS + 1 + MAX_NEW_CELLS)
_ROWS_PER_NOISE = 4  # the intended size of a bin, in standard deviations of noise
_FINE_GRID_ROWS_PER_NOISE = 20  # above this many rows per SD of noise, the first grid has three bins per decade
_SPARSE_BINS_FACTOR = 2  # about half of a sparse column's cuts can fall among its zeros
_MIN_NOISE_SD = 1e-6
_TAIL_SHARE = 0.02  # the rows that a range for scoring leaves out at each end, because noise fills the outer cells
_TAIL_MARGIN = 0.3  # it is then extended by this share of its width
_YEARS = (1, 1800, *range(1900, 2101, 10), 9999)  # the first grid of a date column


class _RangeState(StateView):
    """Each tensor has one row per column, padded to a fixed length."""

    cuts = TensorField("ranges.cuts")  # the cuts of the next histogram
    edges = TensorField("ranges.edges")  # `Distribution.edges` of the current estimate
    mass = TensorField("ranges.mass")  # `Distribution.mass`; all zero before the first histogram
    # With `range_method = 2`: the pooled counts by power of ten, and their noise, which is 0 before the first count.
    search_counts = TensorField("ranges.search_counts")
    search_noise = TensorField("ranges.search_noise")


class RangeFinder:
    """Runs the range rounds for a learner: `sum_rows` at each client, and `step` at the parent.

    Args:
        share: the share of the study's budget for all range rounds together.

    Attributes:
        size: the length of a round's sum.
        shares: each range round's share of the study's budget.
    """

    def __init__(self, study: StudyParameters, columns: Mapping[str, Numeric | Date], share: float) -> None:
        self._columns = columns
        self._rows = study.rows
        self._target = study.table.target
        self._searched: set[str] = set()  # the columns whose order of magnitude is searched first
        if study.is_private and study.table.range_method > 1 and study.table.model in RANGE_SEARCH_MODELS:
            self._searched = {name for name, column in columns.items() if column.kind == "numeric" and not column.range}
        is_target = [name == study.table.target for name in columns]
        weights = np.where(is_target, TARGET_WEIGHT, 1.0)
        self._scales = np.linalg.norm(weights) / weights  # a row adds 1 / scale to its bin in each column
        self.size = len(columns) * (_MAX_CUTS + 1)

        grid_share = share * GRID_SHARE
        refinements = RANGE_ROUNDS - 1
        refinement_share = share * (1 - GRID_SHARE) / refinements
        self.shares = (grid_share, *[refinement_share] * refinements)

        largest_scale = self._scales.max(initial=1.0)  # `initial` applies only if there are no columns
        # `step` multiplies a column's counts, and with them their noise, by its scale. All columns share one
        # resolution, which is chosen for the noisiest column: the one with the largest scale.
        self._has_fine_grid = study.rows > _FINE_GRID_ROWS_PER_NOISE * largest_scale * study.noise_at(grid_share)
        # The added row keeps the size of a bin above 0 in a study without noise.
        self._rows_per_bin = _ROWS_PER_NOISE * largest_scale * study.noise_at(refinement_share) + 1
        self._bins = int(np.clip(study.rows / self._rows_per_bin, _MIN_BINS, _MAX_BINS))

    def initial_state(self) -> State:
        """Return the tensors before the first round."""
        grids = [pad(self._make_first_grid(column), _MAX_CUTS) for column in self._columns.values()]
        state: dict[str, Floats] = {
            "ranges.cuts": np.reshape(grids, (len(grids), _MAX_CUTS)),
            "ranges.edges": np.zeros((len(grids), _MAX_CELLS + 1)),
            "ranges.mass": np.zeros((len(grids), _MAX_CELLS)),  # the estimated rows between neighbouring edges
        }
        if self._searched:
            state["ranges.search_counts"] = np.zeros((len(grids), len(_make_log_grid()) - 1))
            state["ranges.search_noise"] = np.zeros(len(grids))
        return state

    def sum_rows(self, state: State, rows: Columns) -> Floats:
        """Return the histograms of all columns. Missing values are not counted."""
        counts = []
        for (name, column), cuts in zip(self._columns.items(), _RangeState(state).cuts, strict=True):
            values = within_agreed_range(column, rows.values[name])
            bins = np.searchsorted(np.sort(cuts), values, "right")
            weights = np.where(np.isnan(values), 0.0, rows.weights)
            counts.append(np.bincount(bins, weights, minlength=_MAX_CUTS + 1))  # k cuts make k + 1 bins
        scaled_counts = np.array(counts) / self._scales[:, None]  # shape (columns, bins)
        return np.asarray(scaled_counts.ravel(), np.float64)

    def step(self, state: State, total: Total) -> State:
        """Return the estimates after a histogram, and the cuts of the next one."""
        total = total.extrapolated  # scaled up to the rows of all clients
        counts = self._scales[:, None] * total.values.reshape(-1, _MAX_CUTS + 1)
        noise_sds = self._scales * total.noise_sd
        estimates = []
        searches = {}
        columns = zip(_read_estimates(state), _RangeState(state).cuts, counts, noise_sds, strict=True)
        for name, (previous, padded_cuts, padded_histogram, noise_sd) in zip(self._columns, columns, strict=True):
            cuts = np.unique(padded_cuts)
            # The padding repeats the last cut. Drop the empty bins between its copies, and keep the bin above them.
            histogram = np.append(padded_histogram[: len(cuts)], padded_histogram[-1])
            counts_within_grid = histogram[1:-1]  # without the open-ended bin at each end
            if self._is_searching(name, previous):
                grid = GridCounts(cuts, counts_within_grid, max(noise_sd, _MIN_NOISE_SD))
                searches[name] = self._pool_with_earlier(state, name, grid)
                estimates.append(locate_values(searches[name], self._rows, must_guess=name == self._target))
            elif previous is None:
                estimates.append(from_grid(cuts, counts_within_grid, noise_sd, self._rows))
            else:
                refined = previous.refine(cuts, histogram, noise_sd, is_located=name in self._searched)
                has_lost_values = self._is_searching(name, refined)
                estimates.append(previous if has_lost_values else refined)

        next_cuts = map(self._choose_cuts, self._columns, estimates, strict=True)
        masses = np.zeros((len(estimates), _MAX_CELLS))
        for padded_mass, estimate in zip(masses, estimates, strict=True):
            padded_mass[: len(estimate.mass)] = estimate.mass
        return {
            "ranges.cuts": np.array([pad(cuts, _MAX_CUTS) for cuts in next_cuts]),
            "ranges.edges": np.array([pad(estimate.edges, _MAX_CELLS + 1) for estimate in estimates]),
            "ranges.mass": masses,
            **self._store_searches(state, searches),
        }

    def _is_searching(self, name: str, estimate: Distribution | None) -> bool:
        if name not in self._searched:
            return False
        return estimate is None or is_hidden(estimate.edges[0], estimate.edges[-1])

    def _pool_with_earlier(self, state: State, name: str, grid: GridCounts) -> GridCounts:
        stored = _RangeState(state)
        index = list(self._columns).index(name)
        if not stored.search_noise[index]:
            return grid
        return grid.pool(GridCounts(grid.cuts, stored.search_counts[index], stored.search_noise[index]))

    def _store_searches(self, state: State, searches: Mapping[str, GridCounts]) -> State:
        if not searches:
            return {}
        counts = _RangeState(state).search_counts.copy()
        noise_sds = _RangeState(state).search_noise.copy()
        for index, name in enumerate(self._columns):
            if name in searches:
                _, counts[index], noise_sds[index] = searches[name].coarsen(_make_log_grid())
        return {"ranges.search_counts": counts, "ranges.search_noise": noise_sds}

    def _choose_cuts(self, name: str, estimate: Distribution) -> Floats:
        """Return the cuts of a column's next histogram. A sparse column gets fewer, so that its bins stand out."""
        if self._is_searching(name, estimate):
            return _make_log_grid()
        if name in self._searched and is_sparse(estimate, self._rows):
            bins = _SPARSE_BINS_FACTOR * count_nonzero_rows(estimate) / self._rows_per_bin
            return estimate.cuts(int(np.clip(bins, _MIN_BINS, self._bins)))
        return estimate.cuts(self._bins)

    def distributions(self, state: State) -> dict[str, Distribution]:
        """Return the estimate of each column. If no range round was completed, it is uniform on the grid's bins."""
        distributions = {}
        for (name, column), estimate in zip(self._columns.items(), _read_estimates(state), strict=True):
            grid = self._make_first_grid(column)
            bins = len(grid) - 1
            distributions[name] = estimate or Distribution(grid, np.full(bins, self._rows / bins))
        return distributions

    def _make_first_grid(self, column: Numeric | Date) -> Floats:
        if column.range is not None:
            low, high = range_ends(column)
            grid = np.linspace(low, high, self._bins + 1)
            return np.append(grid[:-1], np.nextafter(high, math.inf))  # so that the last bin includes `high`
        if isinstance(column, Date):
            year_starts = [date(year, 1, 1) for year in _YEARS]
            return np.array([float(day.toordinal()) for day in year_starts])
        digits = (1, 2, 5) if self._has_fine_grid else (1,)
        return _make_log_grid(digits)


def list_hidden_columns(state: State, names: Sequence[str]) -> list[str]:
    """Return the columns in which the search found nothing but 0. `names` are all columns of the `RangeFinder`."""
    if "ranges.search_noise" not in state:
        return []
    stored = _RangeState(state)
    columns = zip(names, stored.edges, stored.search_noise, strict=True)
    return [name for name, edges, noise_sd in columns if noise_sd and is_hidden(edges[0], edges[-1])]


def read_learned_ranges(state: State, names: Sequence[str]) -> dict[str, tuple[float, float]]:
    """Return the ranges that the range rounds have found, if any ran. `names` are all columns of the `RangeFinder`."""
    if "ranges.mass" not in state:
        return {}
    ranges = {}
    for name, estimate in zip(names, _read_estimates(state), strict=True):
        if estimate is not None and not is_hidden(estimate.edges[0], estimate.edges[-1]):
            low, high = estimate.quantiles(np.array([_TAIL_SHARE, 1 - _TAIL_SHARE])).tolist()
            margin = _TAIL_MARGIN * (high - low)
            ranges[name] = (max(low - margin, float(estimate.edges[0])), min(high + margin, float(estimate.edges[-1])))
    return ranges


def _read_estimates(state: State) -> list[Distribution | None]:
    """Return each column's stored estimate without its padding, or None before the first histogram."""
    stored = _RangeState(state)
    sizes = np.count_nonzero(stored.mass, axis=1)  # every cell has a positive mass, and the padding is 0
    columns = zip(stored.edges, stored.mass, sizes, strict=True)
    return [Distribution(edges[: cells + 1], mass[:cells]) if cells else None for edges, mass, cells in columns]


@cache
def _make_log_grid(digits: tuple[int, ...] = (1,)) -> Floats:
    """Return 0, and these multiples of each power of ten with both signs."""
    round_numbers = []
    for power in _POWERS:
        round_numbers += [float(f"{digit}e{power}") for digit in digits]  # a product could add rounding error
    positive = np.array(round_numbers)
    grid = np.concatenate([-positive[::-1], [0.0], positive])
    grid.flags.writeable = False
    return grid


def within_agreed_range(column: Numeric | Date, values: Floats) -> Floats:
    """Fill in missing values if the schema gives a replacement, and clip the values if it gives a range."""
    if isinstance(column.missing, float):
        values = np.where(np.isnan(values), column.missing, values)
    if column.range is None:
        return values
    return np.clip(values, *range_ends(column))
