"""Statistics without noise: counts, means, standard deviations and quantiles equal those of the pooled rows.

    quantiles × 4 → histograms

Every round adds up each column's moments, and narrows the brackets around the two values on either side of each
quantile. The sums are exact and not bounded, so they can disclose individuals, as a quantile itself does.
"""

import math
from functools import cached_property

import numpy as np

from fedbucket.learners.results.intervals import around, between
from fedbucket.learners.statistics.counter import HistogramLearner
from fedbucket.learners.statistics.edges import EQUAL_EDGES, agreed_edges, round_edges
from fedbucket.learners.statistics.order_statistics import WIDEST, cut_bracket, narrow_bracket, read_bracket
from fedbucket.learners.statistics.summaries import NO_ROWS, QUANTILES, Figure, NumberSummary
from fedbucket.learners.sums.learner import State, Study, Total
from fedbucket.learners.sums.wide_sums import DIGITS, narrow, widen
from fedbucket.protocol.sums import SumRound
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

_COMFORTABLE_SIZE = 2**17  # elements of a sum; wide tables get fewer parts to stay near it
_PARTS = (64, 512)  # five rounds then give five to nine digits
_EXACT = 1e-7  # relative width of a bracket that counts as one value
_UNSETTLED = "the rounds that locate it were void, or had different clients"


class ExactStatisticsLearner(HistogramLearner):
    """Its tensors `exact.*` have one entry per set of rows (all, and then each group) and per numeric column."""

    adds_up = True

    def __init__(self, study: Study) -> None:
        super().__init__(study, EQUAL_EDGES)
        self._shape = (1 if self._by is None else 1 + len(self.groups), len(self._numeric))
        self._brackets = (*self._shape, len(QUANTILES), 2)
        self._parts = int(np.clip(_COMFORTABLE_SIZE // max(math.prod(self._brackets), 1), *_PARTS))
        self._ends = np.cumsum([3 * DIGITS * math.prod(self._shape), (self._parts + 1) * math.prod(self._brackets)])

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        earlier = self.study.table.exact_extra_rounds
        size = int(self._ends[-1])
        last = SumRound("histograms", size + len(self.groups) * sum(self._sizes), 1 / (earlier + 1))
        return (*[SumRound("quantiles", size, last.share)] * earlier, last)

    def initial_state(self) -> State:
        """`exact.moments` has the number of values, their mean, and their squared deviations from it."""
        brackets = np.tile([-WIDEST, WIDEST], (*self._brackets, 1))
        return {
            "exact.moments": np.zeros((*self._shape, 3)),
            "exact.brackets": brackets,
            "statistics.edges": self._choose_edges(brackets),
            "statistics.counts": np.zeros(sum(self._sizes)),
            "statistics.groups": np.zeros((len(self.groups), sum(self._sizes))),
            "statistics.noise_sd": np.zeros(1),
        }

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        return self.sum_rows(round_, self.sanitize(state), split.training)

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        digits, counts = np.split(total, self._ends[:1])
        return np.append(widen(narrow(digits)), counts)

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        state = self.sanitize(state)
        with np.errstate(all="ignore"):  # a client may send any numbers
            return self.sanitize({**state, **self.step(round_, state, total)})

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        groups = self._divide(rows)
        moments = np.zeros((*self._shape, 3))
        below = np.zeros((*self._brackets, self._parts + 1))
        for place, members in enumerate([rows, *groups][: self._shape[0]]):
            for column, name in enumerate(self._numeric):
                values = np.sort(members.values[name][~np.isnan(members.values[name])])
                with np.errstate(over="ignore", invalid="ignore"):  # `widen` refuses the result
                    deviations = values - state["exact.moments"][place, column, 1]
                    moments[place, column] = len(values), deviations.sum(), np.square(deviations).sum()
                for index in np.ndindex(len(QUANTILES), 2):
                    edges = self._cut(state, (place, column, *index))
                    below[place, column, *index] = np.searchsorted(values, edges)
        counts = [self._count(state, each) for each in groups if self.plan[round_].kind == "histograms"]
        return np.concatenate([widen(moments.ravel()), below.ravel(), *counts])

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:
            return {}
        digits, below, counts = np.split(np.clip(total.values, -(2.0**40), 2.0**40), self._ends)
        sizes, sums, squares = np.moveaxis(narrow(digits).reshape(*self._shape, 3), -1, 0)
        shifts = sums / np.maximum(sizes, 1)
        moments = np.stack([sizes, state["exact.moments"][..., 1] + shifts, squares - sums * shifts], axis=-1)
        brackets = state["exact.brackets"].copy()
        below = below.reshape(*self._brackets, self._parts + 1)
        for index in np.ndindex(self._brackets):
            position = (sizes[index[:2]] - 1) * QUANTILES[index[2]]
            rank = math.ceil(position) if index[3] else math.floor(position)
            brackets[index] = narrow_bracket(self._cut(state, index), below[index], rank)
        changed = {"exact.moments": moments, "exact.brackets": brackets}
        if self.plan[round_].kind == "quantiles":
            return changed | {"statistics.edges": self._choose_edges(brackets)}
        groups = counts.reshape(len(self.groups), -1)
        return changed | {"statistics.groups": groups, "statistics.counts": groups.sum(axis=0)}

    def summarise(self, state: State, members: list[int]) -> dict[str, NumberSummary]:
        """Return the figures of one group or of all. Quantiles interpolate linearly, as in NumPy, pandas and R."""
        place = 0 if len(members) == len(self.groups) else 1 + members[0]
        moments = state["exact.moments"][place]
        brackets = state["exact.brackets"][place]
        return {name: _summarise(moments[index], brackets[index]) for index, name in enumerate(self._numeric)}

    def _cut(self, state: State, index: tuple[int, ...]) -> Floats:
        low, high = state["exact.brackets"][index].tolist()
        return cut_bracket(low, high, self._parts)

    def _choose_edges(self, brackets: Floats) -> Floats:
        """Return equal bins over the agreed range, or from the first to the last quantile of all rows."""
        edges = []
        for column, own in zip(self._numeric.values(), brackets[0], strict=True):
            low, high = sorted(read_bracket(*each).value for each in (own[0, 0].tolist(), own[-1, 1].tolist()))
            high = high if high > low else low + max(abs(low), 1.0)
            edges.append(round_edges(column, low, high) if column.range is None else agreed_edges(column))
        return self._stack_edges(edges)


def _summarise(moments: Floats, brackets: Floats) -> NumberSummary:
    rows, mean, squares = moments.tolist()
    if rows < 0.5:
        return NumberSummary(NO_ROWS, dict.fromkeys(QUANTILES, NO_ROWS), sd=NO_ROWS)
    quantiles = {
        share: _interpolate(own, (rows - 1) * share % 1) for share, own in zip(QUANTILES, brackets, strict=True)
    }
    if rows > 1.5:
        sd = around(math.sqrt(max(squares, 0) / (rows - 1)), 0.0)
    else:
        sd = "a single row"
    return NumberSummary(around(mean, 0.0), quantiles, sd=sd)


def _interpolate(brackets: Floats, fraction: float) -> Figure:
    if np.abs(brackets).max() >= WIDEST:
        return _UNSETTLED
    first, second = (np.array([each.value, *each.ends]) for each in (read_bracket(*own) for own in brackets.tolist()))
    value, low, high = (first + fraction * (second - first)).tolist()
    is_exact = high - low <= _EXACT * np.abs(brackets).max() + 1e-290
    return between(value, low, high).model_copy(update={"error": 0.0} if is_exact else {})
