"""The round between the range rounds and fitting: it counts the rows at every node of every column."""

import numpy as np

from fedbucket.learners.additive.nodes import KNOTS, Term
from fedbucket.learners.sums.distribution import Distribution, denoise_counts, occupied_span
from fedbucket.learners.sums.learner import State, Total
from fedbucket.learners.sums.ranges import TARGET_WEIGHT, pad
from fedbucket.protocol.settings import Category
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_TAIL = 0.001  # of the rows, left out at each end of a learned range
_SIGNIFICANT = 3.0  # standard deviations of noise: fewer rows are left out, too
_MARGIN = 0.3  # of what remains, added at each end


class Marginals:
    """The counts of all terms, the target last.

    Args:
        rows: declared by all clients.
    """

    def __init__(self, terms: list[Term], rows: int) -> None:
        self._terms = terms
        self._rows = rows
        weights = np.ones(len(terms))
        weights[-1] = TARGET_WEIGHT
        self.weights: Floats = weights / np.linalg.norm(weights)
        self.size = int(terms[-1].nodes.stop)

    def prepare(self, distributions: dict[str, Distribution]) -> State:
        """Return the knots to count at, and the rows that the range rounds lead to expect at each node."""
        knots = np.zeros(self.size)
        mass = np.zeros(self.size)
        ranges = np.zeros((len(self._terms), 2))
        for index, term in enumerate(self._terms):
            if isinstance(term.column, Category):
                mass[term.nodes][:-1] = self._rows / (term.size - 1)
                continue
            estimate = distributions[term.name]
            knots[term.nodes] = pad(estimate.cuts(KNOTS - 1), term.size)
            between = np.diff(estimate.rows_below(term.knots(knots)))
            mass[term.nodes][:-1] = np.convolve(between, [0.5, 0.5])
            ranges[index] = estimate.edges[[0, -1]]
        return {"model.knots": knots, "model.mass": mass, "model.ranges": ranges}

    def sum_rows(self, state: State, rows: Columns) -> Floats:
        """Return the counts. A value between two knots is divided between them, so its mean features are exact."""
        positions = (term.locate(state["model.knots"], rows.values) for term in self._terms)
        parts = zip(self._terms, positions, self.weights, strict=True)
        return np.concatenate([weight * at.accumulate(rows.weights, term.size) for term, at, weight in parts])

    def step(self, state: State, total: Total) -> State:
        """Return the estimated rows at each node, and the learned ranges."""
        total = total.extrapolated
        mass = state["model.mass"].copy()
        ranges = state["model.ranges"].copy()
        for index, (term, weight) in enumerate(zip(self._terms, self.weights, strict=True)):
            counts = total.values[term.nodes] / weight
            noise_sd = total.noise_sd / weight
            expected = mass[term.nodes].copy()
            expected[-1] = self._rows / 20 if getattr(term.column, "missing", None) == "column" else noise_sd / 20
            mass[term.nodes] = denoise_counts(counts, expected, noise_sd)
            if not isinstance(term.column, Category):
                first, last = occupied_span(counts[:KNOTS], noise_sd)
                mass[term.nodes][: max(first - 1, 0)] = mass[term.nodes][last + 2 : KNOTS] = 0.0
                ranges[index] = _learned_range(term.knots(state["model.knots"]), mass[term.nodes][:KNOTS], noise_sd)
        return {"model.mass": mass, "model.ranges": ranges}


def _learned_range(knots: Floats, mass: Floats, noise_sd: float) -> Floats:
    """Return the span of the knots that clearly hold rows, with a margin for the tails that noise hides."""
    negligible = min(max(_SIGNIFICANT * noise_sd, _TAIL * mass.sum()), mass.sum() / 10)
    first = int(np.searchsorted(np.cumsum(mass), negligible))
    last = len(mass) - 1 - int(np.searchsorted(np.cumsum(mass[::-1]), negligible))
    margin = _MARGIN * (knots[last] - knots[first]) or np.inf  # nearly all rows have one value: the others are anywhere
    return np.array([max(knots[first] - margin, knots[0]), min(knots[last] + margin, knots[-1])])
