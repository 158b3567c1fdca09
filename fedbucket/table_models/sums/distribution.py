"""Estimate the distribution of one numeric column from noised histograms. This costs no further privacy budget.

The first rounds of a study collect these histograms to find each column's range. The coordinator calls `from_grid` on
the first histogram, and `Distribution.refine` on each later one.

A *bin* is an interval of one histogram, and lies between two *cuts*. A *cell* is an interval of the estimate, and lies
between two *edges*. Each new histogram subdivides the cells.
"""

import math
from dataclasses import dataclass

import numpy as np

from fedbucket.learners.evaluation.noised_counts import MIN_MASS, MIN_NOISE_SD, SIGNIFICANT_SDS, denoise_counts
from fedbucket.tables.rows.encoding import Floats

_RUN_START_PRIOR = 0.01  # probability that an empty bin of a grid is followed by an occupied one
_RUN_END_PRIOR = 0.3  # probability that an occupied bin is followed by an empty one
_ZERO_PRIOR = 0.25  # probability that a column has exact zeros, which need no occupied neighbour
_MIN_FALLBACK_OCCUPANCY = 0.1  # rows that are unaccounted for go to a bin only if it is this likely to be occupied
# Below this many rows per standard deviation of noise, a thin tail looks the same as empty bins.
_MIN_ROWS_PER_NOISE = 40
_SPREAD_WEIGHT = 0.4  # from 0 to 1: how strongly `Distribution.cuts` favours wide, sparse cells
_CUT_TOLERANCE = 0.3  # share of a bin by which a cut may move to reach a round number
_RELATIVE_EXTENSIONS = np.array([0.5, 2.0])  # distances of new outer edges, as multiples of the known range's width
_ABSOLUTE_EXTENSIONS = 10.0 ** np.arange(-2, 7)  # distances of new outer edges, if all known edges are near 0
MAX_NEW_CELLS = 2 * len(_ABSOLUTE_EXTENSIONS)  # the most cells that one refinement adds outside its cuts
_NEGLIGIBLE_ROWS = 0.01  # a tail with so little mass is negligible even without noise
_CERTAIN_SDS = 10  # a count this many standard deviations from 0 leaves no doubt whether its bin is occupied
_CANDIDATE_SIZES = 24  # the number of grid points in the log-uniform prior on an occupied bin's row count


@dataclass(frozen=True)
class Distribution:
    """A piecewise uniform distribution.

    Attributes:
        edges: shape (k + 1,), increasing.
        mass: shape (k,), positive: the estimated rows from each edge up to the next.
    """

    edges: Floats
    mass: Floats

    def rows_below(self, values: Floats) -> Floats:
        """Return the estimated number of rows below each value."""
        return np.interp(values, self.edges, _cumulative(self.mass))

    def quantiles(self, shares: Floats) -> Floats:
        """Return the values below which these shares of the rows lie."""
        return np.asarray(np.interp(shares * self.mass.sum(), _cumulative(self.mass), self.edges), np.float64)

    def cuts(self, bins: int) -> Floats:
        """Return at most `bins` + 1 round numbers that divide the rows about evenly, with more cuts in sparse tails."""
        # Bins of equal mass would leave few cuts in the tails. Blend in √(mass × width), which favours wide cells.
        spread = np.sqrt(self.mass * np.diff(self.edges))
        mass_part = (1 - _SPREAD_WEIGHT) * self.mass / self.mass.sum()
        spread_part = _SPREAD_WEIGHT * spread / spread.sum()
        blended_cdf = _cumulative(mass_part + spread_part)

        # Each cut is a round number from a small interval around its ideal position.
        shares = np.linspace(0, 1, bins + 1)
        lows = np.interp(shares - _CUT_TOLERANCE / bins, blended_cdf, self.edges)
        highs = np.interp(shares + _CUT_TOLERANCE / bins, blended_cdf, self.edges)
        inner_intervals = zip(lows[1:-1].tolist(), highs[1:-1].tolist(), strict=True)
        inner_cuts = [round_between(low, high) for low, high in inner_intervals]
        return np.unique([self.edges[0], *inner_cuts, self.edges[-1]])

    def refine(self, cuts: Floats, counts: Floats, noise_sd: float, is_located: bool = False) -> "Distribution":
        """Return the estimate after one more histogram.

        Args:
            cuts: shape (k + 1,), from the first edge to the last.
            counts: shape (k + 2,), noised: the rows below the first cut, between the cuts, and from the last one on.
            is_located: whether the edges are known to have the size of the values, even if they are tiny.
        """
        noise_sd = max(noise_sd, MIN_NOISE_SD)
        count_below = counts[0]
        inner_counts = counts[1:-1]
        count_above = counts[-1]

        # Divide the cells at the new cuts, and rescale each bin's cells so that they add up to the bin's count.
        expected = np.maximum(np.diff(self.rows_below(cuts)), MIN_MASS)
        edges = np.union1d(self.edges, cuts)
        cell_starts = edges[:-1]
        last_cut_before = np.searchsorted(cuts, cell_starts, side="right") - 1
        bin_of_cell = np.clip(last_cut_before, 0, len(expected) - 1)
        factors = denoise_counts(inner_counts, expected, noise_sd) / expected
        mass = np.diff(self.rows_below(edges)) * factors[bin_of_cell]
        first, last = occupied_span(inner_counts, noise_sd)
        # Keep only the occupied bins, and one neighbour at each end.
        mass[(bin_of_cell < first - 1) | (bin_of_cell > last + 1)] = 0.0

        # Rows outside the cuts are assumed to lie beyond the known range by at most twice its width. If all known edges
        # are near 0, that width gives no scale, so the new cells cover many orders of magnitude.
        if not is_located and np.abs(edges).max() < _ABSOLUTE_EXTENSIONS[0]:
            extensions = _ABSOLUTE_EXTENSIONS
        else:
            extensions = (edges[-1] - edges[0]) * _RELATIVE_EXTENSIONS
        new_cells = len(extensions)
        if count_below > SIGNIFICANT_SDS * noise_sd:
            edges = np.append(edges[0] - extensions[::-1], edges)
            mass = np.append(np.full(new_cells, count_below / new_cells), mass)
        if count_above > SIGNIFICANT_SDS * noise_sd:
            edges = np.append(edges, edges[-1] + extensions)
            mass = np.append(mass, np.full(new_cells, count_above / new_cells))
        return _trim(edges, mass, noise_sd)


def from_grid(grid: Floats, counts: Floats, noise_sd: float, rows: int) -> Distribution:
    """Return a first estimate from a noised histogram whose bins are mostly empty.

    Args:
        grid: the histogram's cuts, shape (k + 1,).
        counts: the noised rows in each bin, shape (k,).
        rows: the approximate total number of rows.
    """
    noise_sd = max(noise_sd, MIN_NOISE_SD)
    # Without an agreed range, the grid has a tiny bin that starts at 0. In practice, it holds only exact zeros.
    is_zero = grid[:-1] == 0
    occupancy = estimate_occupancy(counts, noise_sd, rows, is_zero)
    # Keep the bins that are more likely occupied than empty, and in any case the most probable bin.
    is_occupied = (occupancy > 0.5) | (occupancy == occupancy.max())
    if counts[is_occupied].sum() < rows - SIGNIFICANT_SDS * noise_sd:
        # Some rows are unaccounted for. The bin of zeros may be the only one kept so far, so also keep the most
        # probable of the other bins.
        candidates = np.where(is_zero, 0.0, occupancy)
        is_occupied |= (candidates == candidates.max()) & (candidates > _MIN_FALLBACK_OCCUPANCY)
    # The bin on each side of an occupied bin gets mass too. Exact zeros imply no nearby values, so skip their bin.
    occupied_nearby = np.convolve(is_occupied & ~is_zero, np.ones(3), mode="same")  # in a window of three bins
    is_neighbour = occupied_nearby > 0
    has_mass = is_occupied | is_neighbour

    # Discount the counts of doubtful bins. The floor keeps some mass in a bin whose noised count is negative.
    mass = np.where(has_mass, np.sqrt(occupancy) * np.maximum(counts, noise_sd / 2), 0.0)
    first, last = np.flatnonzero(has_mass)[[0, -1]]
    edges = grid[first : last + 2]  # includes the last bin's upper edge
    # Noise may hide rows between the occupied bins, so spread `noise_sd` extra rows evenly over the range.
    hidden = noise_sd * np.diff(edges) / (edges[-1] - edges[0])
    return _trim(edges, mass[first : last + 1] + hidden, noise_sd)


def occupied_span(counts: Floats, noise_sd: float) -> tuple[int, int]:
    """Return the indices of the first and the last occupied bin.

    The span starts where a bin's count, or the running total from that end of the histogram, becomes significant.

    Denoised counts are always positive, so many empty bins would add up to a false tail unless they are cut off. If the
    noise is so large that a real tail could be cut off too, the span covers all bins.
    """
    if counts.sum() < _MIN_ROWS_PER_NOISE * noise_sd:
        return 0, len(counts) - 1
    empty_before = _count_leading_empty_bins(counts, noise_sd)
    empty_after = _count_leading_empty_bins(counts[::-1], noise_sd)
    return empty_before, len(counts) - 1 - empty_after


def _count_leading_empty_bins(counts: Floats, noise_sd: float) -> int:
    bin_threshold = SIGNIFICANT_SDS * noise_sd
    summed_bins = np.arange(1, len(counts) + 1)
    total_thresholds = bin_threshold * np.sqrt(summed_bins)  # the noise in a sum of n bins grows as √n
    is_significant = (counts > bin_threshold) | (np.cumsum(counts) > total_thresholds)
    return int(np.argmax(is_significant))  # the first significant bin; 0 if there is none


def round_between(low: float, high: float) -> float:
    """Return a number between `low` and `high` that has few digits. Discrete columns tend to have such values."""
    if low <= 0 <= high:
        return 0.0
    middle = float(low + high) / 2
    highest_power = math.ceil(math.log10(max(abs(low), abs(high))))
    lowest_power = highest_power - 14  # float64 has about 15 significant digits
    if low < high:  # it holds at most one multiple of a power above its width, so a coarser power finds no other number
        highest_power = min(highest_power, max(lowest_power, math.ceil(math.log10(2 * (high - low)))))
    for power in range(highest_power, lowest_power - 1, -1):
        for digit in (5, 1):
            mantissa = round(middle / (digit * 10.0**power)) * digit
            candidate = float(f"{mantissa}e{power}")  # parsing avoids the rounding error of a product
            if low <= candidate <= high:
                return candidate
    return middle


def estimate_occupancy(
    counts: Floats, noise_sd: float, rows: int, is_zero: np.ndarray, prior_odds: Floats | float = 1.0
) -> Floats:
    """Return the probability that each bin holds rows, under a hidden Markov model in which such bins form runs.

    `is_zero` marks the bin that starts at 0. It holds the exact zeros, and is judged without its neighbours.
    `prior_odds` multiplies the odds of each other bin.
    """
    ratios = _likelihood_ratios(counts, noise_sd, rows)
    zero_odds = ratios * _ZERO_PRIOR / (1 - _ZERO_PRIOR)
    occupancy: Floats = np.where(is_zero, zero_odds / (1 + zero_odds), _forward_backward(prior_odds * ratios))
    return occupancy


def _likelihood_ratios(counts: Floats, noise_sd: float, rows: int) -> Floats:
    """Return each count's likelihood if its bin is occupied, divided by its likelihood if the bin is empty.

    An occupied bin's true number of rows is unknown, so its likelihood is averaged over a log-spaced grid of `sizes`.
    """
    sizes = np.geomspace(noise_sd, max(rows, 2 * noise_sd), _CANDIDATE_SIZES)
    relative_gap = math.log(sizes[1] / sizes[0])
    sds = np.hypot(noise_sd, sizes * relative_gap)  # widened to cover the gaps between the sizes
    z_if_empty = np.clip(counts / noise_sd, -_CERTAIN_SDS, _CERTAIN_SDS)[:, None]
    clipped_counts = z_if_empty * noise_sd
    z_if_occupied = (clipped_counts - sizes) / sds  # shape (bins, sizes)
    # The ratio of two normal densities at the count: N(size, sd²) if occupied, over N(0, noise_sd²) if empty.
    peak_ratios = noise_sd / sds
    exponents = (z_if_empty**2 - z_if_occupied**2) / 2
    ratios_by_size = peak_ratios * np.exp(exponents)
    return np.asarray(ratios_by_size.mean(axis=1))


def _forward_backward(ratios: Floats) -> Floats:
    """Return each bin's posterior probability of state 1 (occupied), as opposed to state 0 (empty)."""
    # With two states, a belief is one number: the odds of state 1. Plain floats are far faster than tiny arrays.
    stays_empty = 1 - _RUN_START_PRIOR
    stays_occupied = 1 - _RUN_END_PRIOR
    forward = []
    odds = 0.0  # as if an empty bin came before the first one
    for ratio in ratios.tolist():
        odds = ratio * (_RUN_START_PRIOR + odds * stays_occupied) / (stays_empty + odds * _RUN_END_PRIOR)
        forward.append(odds)

    backward = [1.0]
    for ratio in ratios[:0:-1].tolist():
        odds = ratio * backward[-1]
        backward.append((_RUN_END_PRIOR + odds * stays_occupied) / (stays_empty + odds * _RUN_START_PRIOR))

    posterior_odds = np.multiply(forward, backward[::-1])
    return np.asarray(posterior_odds / (1 + posterior_odds))


def _trim(edges: Floats, mass: Floats, noise_sd: float) -> Distribution:
    """Return the distribution without the outer cells whose mass is negligible."""
    undetectable_mass = max(noise_sd / 2, _NEGLIGIBLE_ROWS)
    negligible = min(undetectable_mass, mass.sum() / 50)  # trim at most 2 % of the rows from each end
    mass_up_to = np.cumsum(mass)
    mass_from = np.cumsum(mass[::-1])[::-1]
    inner_cells = np.flatnonzero((mass_up_to > negligible) & (mass_from > negligible))
    if not len(inner_cells):  # the total mass is 0
        inner_cells = np.arange(len(mass))
    first, last = inner_cells[[0, -1]]
    kept_mass = mass[first : last + 1]
    kept_edges = edges[first : last + 2]  # n cells have n + 1 edges
    return Distribution(kept_edges, np.maximum(kept_mass, MIN_MASS))


def _cumulative(mass: Floats) -> Floats:
    return np.append(0.0, np.cumsum(mass))
