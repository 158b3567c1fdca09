"""Estimate each column's histogram, in one round after the columns' ranges are estimated and before the fit.

Rows are counted at *nodes*: a numeric column's knots or a category's levels, plus one for missing or unlisted values.
*Knots* are the `KNOTS` points between which a column's curve is linear. The nodes of all columns form one vector, in
which `term.nodes` is one column's slice. The estimated counts are called `mass`.
"""

import numpy as np

from fedbucket.learners.evaluation.noised_counts import denoise_counts
from fedbucket.learners.prediction.hidden_ranges import ZERO_WIDTH
from fedbucket.learners.state_view import pad
from fedbucket.protocol.settings import Category
from fedbucket.table_models.additive.nodes import KNOTS, Term
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.distribution import Distribution, occupied_span
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.table_models.sums.ranges import TARGET_WEIGHT
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_TAIL_SHARE = 0.001  # the share of the rows that is left out at each end of a learned range
_SIGNIFICANT_SDS = 3.0  # a tail is also left out if its row count is below this many standard deviations of noise
_SPARSE_SDS = 20.0  # spread over the knots, fewer rows than this many standard deviations can pass for noise
_RANGE_MARGIN = 0.3  # after the tails are left out, each end is extended by this share of the range's width


class Marginals:
    """The round that counts the histograms of all columns.

    Args:
        terms: the model's columns, with the target last.
        rows: the number of rows that all clients have declared.
        range_method: the setting `table.range_method`.
    """

    def __init__(self, terms: list[Term], rows: int, range_method: int = 1) -> None:
        self._range_method = range_method
        self._terms = terms
        self._rows = rows
        # A row is counted once per column, with that column's weight. Normalising the weights keeps the row's whole
        # contribution within L2 norm 1, which the privacy noise assumes.
        weights = np.ones(len(terms))
        weights[-1] = TARGET_WEIGHT  # above 1, because the target's counts set the model's intercept and scale
        self.weights: Floats = weights / np.linalg.norm(weights)
        self.size = int(terms[-1].nodes.stop)

    def prepare(self, distributions: dict[str, Distribution]) -> State:
        """Return the knots to count at, and the expected rows at each node according to the range estimates."""
        knots = np.zeros(self.size)
        mass = np.zeros(self.size)
        ranges = np.zeros((len(self._terms), 2))
        for index, term in enumerate(self._terms):
            value_nodes = slice(term.nodes.start, term.nodes.stop - 1)  # all but the node for missing values
            if isinstance(term.column, Category):
                num_levels = term.size - 1
                mass[value_nodes] = self._rows / num_levels
                continue
            estimate = distributions[term.name]
            cuts = estimate.cuts(bins=KNOTS - 1)
            knots[term.nodes] = pad(cuts, term.size)  # the remaining nodes repeat the last cut
            rows_between = np.diff(estimate.rows_below(term.knots(knots)))
            # Each knot gets half of the rows in the bin below it, and half of those in the bin above it.
            mass[value_nodes] = np.convolve(rows_between, [0.5, 0.5])
            ranges[index] = (estimate.edges[0], estimate.edges[-1])
        return {"model.knots": knots, "model.mass": mass, "model.ranges": ranges}

    def sum_rows(self, state: State, rows: Columns) -> Floats:
        """Return the count of rows at each node, multiplied by the weight of the node's column.

        A row between two knots is split between them by linear interpolation. Before noise, the counts therefore give
        the exact mean of any feature that is linear between the knots.
        """
        knots = AdditiveState(state).knots
        counts = []
        for term, weight in zip(self._terms, self.weights, strict=True):
            position = term.locate(knots, rows.values)
            counts.append(weight * position.accumulate(rows.weights, term.size))
        return np.concatenate(counts)

    def step(self, state: State, total: Total) -> State:
        """Return the estimated rows at each node, and the learned ranges."""
        total = total.extrapolated  # scaled up to the rows of all clients
        prior = AdditiveState(state)
        mass = prior.mass.copy()
        ranges = prior.ranges.copy()
        for index, (term, weight) in enumerate(zip(self._terms, self.weights, strict=True)):
            counts = total.values[term.nodes] / weight
            noise_sd = total.noise_sd / weight
            expected = mass[term.nodes].copy()  # the prior means, from `prepare`
            # The last node holds missing or unlisted values.
            schema_expects_missing = getattr(term.column, "missing", None) == "column"
            if schema_expects_missing:
                expected[-1] = self._rows / 20  # assume 5 % of the rows
            else:
                expected[-1] = noise_sd / 20  # assume far fewer rows than the noise could reveal
            mass[term.nodes] = denoise_counts(counts, expected, noise_sd)
            if isinstance(term.column, Category):
                continue
            if self._is_too_sparse(term.knots(prior.knots), expected[:KNOTS], noise_sd):
                continue

            # Denoised counts are always positive, so empty knots would add up to a false tail. Keep only the counts
            # of the occupied knots and of one neighbour at each end.
            first, last = occupied_span(counts[:KNOTS], noise_sd)
            if self._range_method > 1:
                first, last = _include_expected(first, last, expected[:KNOTS], noise_sd)
            first_kept = max(first - 1, 0)
            last_kept = last + 1
            knot_mass = mass[term.nodes][:KNOTS]  # a view, so the next two lines change `mass`
            knot_mass[:first_kept] = 0.0
            knot_mass[last_kept + 1 :] = 0.0
            ranges[index] = _learned_range(term.knots(prior.knots), knot_mass, noise_sd)
        return {"model.mass": mass, "model.ranges": ranges}

    def _is_too_sparse(self, knots: Floats, expected: Floats, noise_sd: float) -> bool:
        """Return whether a column is so often 0 that cutting its tails could remove all other values."""
        if self._range_method == 1:
            return False
        nonzero_rows = expected[np.abs(knots) > ZERO_WIDTH].sum()
        return bool(nonzero_rows < min(_SPARSE_SDS * noise_sd, expected.sum() / 2))


def _include_expected(first: int, last: int, expected: Floats, noise_sd: float) -> tuple[int, int]:
    """Widen a span of knots so that it leaves out few of the rows that the range rounds have found.

    A tail that is spread over many knots can hold a quarter of the rows, and still be insignificant in this round.
    """
    rows_per_tail = _SIGNIFICANT_SDS * noise_sd
    expected_first = int(np.searchsorted(np.cumsum(expected), rows_per_tail))
    expected_last = len(expected) - 1 - int(np.searchsorted(np.cumsum(expected[::-1]), rows_per_tail))
    return min(first, expected_first), max(last, expected_last)


def _learned_range(knots: Floats, mass: Floats, noise_sd: float) -> Floats:
    """Return the span of the knots that clearly hold rows, with a margin for the tails that noise hides."""
    doubtful_rows = max(_SIGNIFICANT_SDS * noise_sd, _TAIL_SHARE * mass.sum())
    rows_per_tail = min(doubtful_rows, mass.sum() / 10)  # at most a tenth of the rows is left out at each end
    first = int(np.searchsorted(np.cumsum(mass), rows_per_tail))
    knots_in_upper_tail = int(np.searchsorted(np.cumsum(mass[::-1]), rows_per_tail))
    last = len(mass) - 1 - knots_in_upper_tail
    margin = _RANGE_MARGIN * (knots[last] - knots[first])
    if margin == 0:
        # Nearly all rows have one value, and the others may be anywhere. Keep the whole span of the knots.
        margin = np.inf
    low = max(knots[first] - margin, knots[0])
    high = min(knots[last] + margin, knots[-1])
    return np.array([low, high])
