"""Statistics without noise: counts, means, standard deviations and quantiles equal those of the pooled rows.

The study has four "quantiles" rounds, followed by one "histograms" round.

A quantile is interpolated between two neighbouring values of the column. The search keeps a *bracket* for each of them:
an interval that is known to contain the value. Every round narrows the brackets, and adds up each column's moments. The
sums are exact and not bounded, so they can disclose individuals, as a quantile itself does.

Each moment is sent as several *digits* (`wide_sums`), so that secure aggregation neither rounds nor overflows it.
`widen` converts numbers to digits, and `narrow` converts them back.
"""

import math
from functools import cached_property

import numpy as np

from fedbucket.learners.results.intervals import estimate_from_bounds, estimate_from_sd
from fedbucket.protocol.settings.tables.rules import count_extra_rounds
from fedbucket.protocol.sums import SumRound
from fedbucket.table_models.statistics.counter import HistogramLearner
from fedbucket.table_models.statistics.edges import EQUAL_EDGES, agreed_edges, round_edges
from fedbucket.table_models.statistics.order_statistics import WIDEST, cut_bracket, narrow_bracket, read_bracket
from fedbucket.table_models.statistics.state import StatisticsState
from fedbucket.table_models.statistics.summaries import NO_ROWS, QUANTILES, Figure, NumberSummary
from fedbucket.table_models.sums.learner import State, StudyParameters, Total
from fedbucket.table_models.sums.wide_sums import DIGITS, narrow, widen
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

# Wide tables cut each bracket into fewer parts, so that a sum has about this many elements.
_TARGET_SUM_SIZE = 2**17
# Limits on the number of parts into which a round cuts a bracket. Five rounds then find five to nine decimal digits.
_PARTS_LIMITS = (64, 512)
_EXACT_WIDTH = 1e-7  # a bracket up to this relative width counts as a single value
_EXACT_WIDTH_AT_ZERO = 1e-290  # an absolute width, because a bracket around 0 is never narrow relative to its ends
_WITHHELD_REASON = "the rounds that search for this quantile were void, or different sites answered them"
_MOMENTS = 3  # a column's count, its mean and its sum of squared deviations
_MEAN = 1  # the mean's index among the moments
_SIDES = 2  # a quantile has a bracket for the value below it, and one for the value above it
_BELOW = 0
_ABOVE = 1
_LARGEST_TOTAL = 2.0**40  # a larger total of digits or counts cannot come from honest sites


class ExactStatisticsLearner(HistogramLearner):
    """Computes exact statistics for each set of rows (all, and then each group) and each numeric column."""

    adds_up = True  # a large table can be summed block by block

    def __init__(self, study: StudyParameters) -> None:
        super().__init__(study, EQUAL_EDGES)
        row_sets = 1 if self._by is None else 1 + len(self.groups)  # `_by` is the column that defines the groups
        self._shape = (row_sets, len(self._numeric))
        self._brackets_shape = (*self._shape, len(QUANTILES), _SIDES)
        bracket_count = math.prod(self._brackets_shape)
        self._parts = int(np.clip(_TARGET_SUM_SIZE // max(bracket_count, 1), *_PARTS_LIMITS))

        # A sum has the moments' digits, the counts below each bracket's edges and, in the last round, the histograms.
        self._moments_end = _MOMENTS * DIGITS * math.prod(self._shape)
        self._search_end = self._moments_end + (self._parts + 1) * bracket_count

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        search_rounds = count_extra_rounds(self.study.table, is_private=False)
        share = 1 / (search_rounds + 1)  # equal shares for the search rounds and the histogram round
        rounds = [SumRound("quantiles", self._search_end, share)] * search_rounds
        histogram_bins = len(self.groups) * sum(self._histogram_sizes)
        rounds.append(SumRound("histograms", self._search_end + histogram_bins, share))
        return tuple(rounds)

    def initial_state(self) -> State:
        brackets = np.tile([-WIDEST, WIDEST], (*self._brackets_shape, 1))
        return {
            "exact.moments": np.zeros((*self._shape, _MOMENTS)),
            "exact.brackets": brackets,
            "statistics.edges": self._choose_edges(brackets),
            "statistics.counts": np.zeros(sum(self._histogram_sizes)),
            "statistics.groups": np.zeros((len(self.groups), sum(self._histogram_sizes))),
            "statistics.noise_sd": np.zeros(1),
        }

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        return self.sum_rows(round_, self.sanitize(state), split.training)

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        # A large table is summed in blocks of rows, and adding up the blocks' digits can make a digit too large.
        # Converting the digits to ordinary numbers and back carries the excess into the next digit.
        digits, counts = np.split(total, [self._moments_end])
        moments = narrow(digits)
        carried_digits = widen(moments)
        return np.append(carried_digits, counts)

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        state = self.sanitize(state)
        with np.errstate(all="ignore"):  # a client may send any numbers
            return self.sanitize({**state, **self.step(round_, state, total)})

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        """Return the moments, the counts below each bracket's cuts and, in the last round, the histograms."""
        groups = self._split_by_group(rows)
        row_sets = [rows] if self._by is None else [rows, *groups]
        means = StatisticsState(state).moments[..., _MEAN]  # shape (row sets, numeric columns)
        moments = np.zeros((*self._shape, _MOMENTS))
        counts_below = np.zeros((*self._brackets_shape, self._parts + 1))
        for row_set, selected_rows in enumerate(row_sets):
            for column, name in enumerate(self._numeric):
                values = selected_rows.values[name]
                values = np.sort(values[~np.isnan(values)])
                with np.errstate(over="ignore", invalid="ignore"):  # `widen` raises an error after an overflow
                    deviations = values - means[row_set, column]
                    moments[row_set, column] = len(values), deviations.sum(), np.square(deviations).sum()
                for index in np.ndindex(len(QUANTILES), _SIDES):
                    edges = self._cut_stored_bracket(state, (row_set, column, *index))
                    counts_below[row_set, column, *index] = np.searchsorted(values, edges)

        histograms = []
        if self.plan[round_].kind == "histograms":
            histograms = [self._count_histograms(state, group) for group in groups]
        return np.concatenate([widen(moments.ravel()), counts_below.ravel(), *histograms])

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Update the moments and narrow the brackets. Then choose the histograms' edges, or store their counts."""
        if total is None:
            return {}
        previous = StatisticsState(state)
        values = np.clip(total.values, -_LARGEST_TOTAL, _LARGEST_TOTAL)
        digits, counts_below, histograms = np.split(values, [self._moments_end, self._search_end])

        # The sums are of deviations from the previous means.
        moment_totals = narrow(digits).reshape(*self._shape, _MOMENTS)
        sizes, sums, squares = np.moveaxis(moment_totals, -1, 0)  # each of shape (row sets, numeric columns)
        shifts = sums / np.maximum(sizes, 1)
        means = previous.moments[..., _MEAN] + shifts
        # Recentre the squares on the new means: Σ (deviation − shift)² = squares − sums·shift.
        moments = np.stack([sizes, means, squares - sums * shifts], axis=-1)

        brackets = previous.brackets.copy()
        counts_below = counts_below.reshape(*self._brackets_shape, self._parts + 1)
        for index in np.ndindex(self._brackets_shape):
            row_set, column, quantile, side = index
            position = (sizes[row_set, column] - 1) * QUANTILES[quantile]
            rank = math.floor(position) if side == _BELOW else math.ceil(position)
            brackets[index] = narrow_bracket(self._cut_stored_bracket(state, index), counts_below[index], rank)

        updates = {"exact.moments": moments, "exact.brackets": brackets}
        if self.plan[round_].kind == "quantiles":
            return updates | {"statistics.edges": self._choose_edges(brackets)}
        groups = histograms.reshape(len(self.groups), -1)
        return updates | {"statistics.groups": groups, "statistics.counts": groups.sum(axis=0)}

    def summarise(self, state: State, members: list[int]) -> dict[str, NumberSummary]:
        """Return the figures of one group or of all. Quantiles interpolate linearly, as in NumPy, pandas and R.

        Args:
            members: the index of one group, or the indices of all groups.
        """
        # Row set 0 is all rows, and the groups follow it.
        if len(members) == len(self.groups):
            row_set = 0
        else:
            row_set = 1 + members[0]
        moments = StatisticsState(state).moments[row_set]
        brackets = StatisticsState(state).brackets[row_set]
        return {name: _summarise(moments[index], brackets[index]) for index, name in enumerate(self._numeric)}

    def _cut_stored_bracket(self, state: State, index: tuple[int, ...]) -> Floats:
        low, high = StatisticsState(state).brackets[index].tolist()
        return cut_bracket(low, high, self._parts)

    def _choose_edges(self, brackets: Floats) -> Floats:
        """Return equal bins over the agreed range, or from the first to the last quantile of all rows."""
        edges = []
        overall_brackets = brackets[0]  # row set 0 is all rows; shape (numeric columns, quantiles, sides, 2)
        for column, by_quantile in zip(self._numeric.values(), overall_brackets, strict=True):
            if column.range is not None:
                edges.append(agreed_edges(column))
                continue
            first = read_bracket(*by_quantile[0, _BELOW].tolist())
            last = read_bracket(*by_quantile[-1, _ABOVE].tolist())
            low, high = sorted([first.value, last.value])
            if high == low:  # give a nearly constant column some width to divide into bins
                high = low + max(abs(low), 1.0)
            edges.append(round_edges(column, low, high))
        return self._stack_edges(edges)


def _summarise(moments: Floats, brackets: Floats) -> NumberSummary:
    """Return one column's mean, standard deviation and quantiles, from its three moments and its brackets."""
    rows, mean, squares = moments.tolist()
    if rows < 0.5:  # no rows; the count is a float
        return NumberSummary(NO_ROWS, dict.fromkeys(QUANTILES, NO_ROWS), sd=NO_ROWS)
    quantiles = {}
    for probability, neighbours in zip(QUANTILES, brackets, strict=True):
        position = (rows - 1) * probability
        quantiles[probability] = _interpolate(neighbours, fraction=position % 1)
    sd: Figure = "a single row"
    if rows > 1.5:  # at least two rows; the count is a float
        # Rounding can make `squares` slightly negative. The 0.0 is the SD of the noise.
        sd = estimate_from_sd(math.sqrt(max(squares, 0) / (rows - 1)), 0.0)
    return NumberSummary(estimate_from_sd(mean, 0.0), quantiles, sd=sd)


def _interpolate(brackets: Floats, fraction: float) -> Figure:
    """Return a quantile from the brackets of the two values beside it."""
    if np.abs(brackets).max() >= WIDEST:  # a bracket is still unbounded on one side
        return _WITHHELD_REASON
    neighbours = [read_bracket(low, high) for low, high in brackets.tolist()]
    # Interpolate the value and both ends of its interval alike.
    below, above = np.array([(neighbour.value, *neighbour.ends) for neighbour in neighbours])
    value, low, high = (below + fraction * (above - below)).tolist()
    quantile = estimate_from_bounds(value, low, high)
    negligible_width = _EXACT_WIDTH * np.abs(brackets).max() + _EXACT_WIDTH_AT_ZERO
    if high - low <= negligible_width:
        return quantile.model_copy(update={"error": 0.0})
    return quantile
