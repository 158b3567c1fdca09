"""The distribution of one numeric column, estimated from noised histograms. All of it is post-processing."""

import math
from dataclasses import dataclass

import numpy as np

from fedbucket.tables.rows.encoding import Floats

_ENTER, _LEAVE = 0.01, 0.3  # prior probability that the next bin of a grid starts, or ends, a run of occupied bins
_ZERO_PRIOR = 0.25  # that a column has exact zeros, which need no occupied neighbour
_LIKELY = 0.1  # probability from which the best bin beside the zeros is looked at
_SIGNIFICANT = 3.0  # standard deviations
_CLEAR = 40  # rows per standard deviation of noise from which empty bins can be told from a tail
_SPREAD = 0.4  # weight of `Distribution.spread` beside the rows, when cuts are placed
_FEW_SPANS = np.array([0.5, 2.0])
_ANY_MAGNITUDE = 10.0 ** np.arange(-2, 7)
MOST_NEW_CELLS = 2 * len(_ANY_MAGNITUDE)  # that one refinement adds outside its cuts
_LEAST_NOISE = 1e-6  # rows: stands in for no noise, so that one formula serves both cases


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
        spread = np.sqrt(self.mass * np.diff(self.edges))
        measure = _cumulative((1 - _SPREAD) * self.mass / self.mass.sum() + _SPREAD * spread / spread.sum())
        shares = np.linspace(0, 1, bins + 1)
        lows, highs = (np.interp(shares + side * 0.3 / bins, measure, self.edges) for side in (-1, 1))
        inner = [round_between(low, high) for low, high in zip(lows[1:-1], highs[1:-1], strict=True)]
        return np.unique([self.edges[0], *inner, self.edges[-1]])

    def refine(self, cuts: Floats, counts: Floats, noise_sd: float) -> "Distribution":
        """Return the estimate after one more histogram.

        Args:
            cuts: shape (k + 1,), from the first edge to the last.
            counts: shape (k + 2,), noised: the rows below the first cut, between the cuts, and from the last one on.
        """
        noise_sd = max(noise_sd, _LEAST_NOISE)
        expected = np.maximum(np.diff(self.rows_below(cuts)), _LEAST_NOISE**2)
        edges = np.union1d(self.edges, cuts)
        cell_bin = np.clip(np.searchsorted(cuts, edges[:-1], "right") - 1, 0, len(expected) - 1)
        factors = denoise_counts(counts[1:-1], expected, noise_sd) / expected
        mass = np.diff(self.rows_below(edges)) * factors[cell_bin]
        first, last = occupied_span(counts[1:-1], noise_sd)
        mass[(cell_bin < first - 1) | (cell_bin > last + 1)] = 0.0
        # Rows beyond the cuts lie within a few spans of them. Beside a column of zeros they may have any magnitude.
        if np.abs(edges).max() < _ANY_MAGNITUDE[0]:
            reach = _ANY_MAGNITUDE
        else:
            reach = (edges[-1] - edges[0]) * _FEW_SPANS
        if counts[0] > _SIGNIFICANT * noise_sd:
            edges = np.append(edges[0] - reach[::-1], edges)
            mass = np.append([counts[0] / len(reach)] * len(reach), mass)
        if counts[-1] > _SIGNIFICANT * noise_sd:
            edges = np.append(edges, edges[-1] + reach)
            mass = np.append(mass, [counts[-1] / len(reach)] * len(reach))
        return _trim(edges, mass, noise_sd)


def from_grid(grid: Floats, counts: Floats, noise_sd: float, rows: int) -> Distribution:
    """Return a first estimate from a noised histogram whose bins are mostly empty.

    Args:
        grid: shape (k + 1,).
        counts: shape (k,).
        rows: about how many rows there are.
    """
    noise_sd = max(noise_sd, _LEAST_NOISE)
    occupied = _occupancy(counts, noise_sd, rows, is_zero=grid[:-1] == 0)
    sure = (occupied > 0.5) | (occupied == occupied.max())
    others = np.where(grid[:-1] == 0, 0.0, occupied)
    if counts[sure].sum() < rows - _SIGNIFICANT * noise_sd:  # rows are unaccounted for: look at the likeliest place
        sure |= (others == others.max()) & (others > _LIKELY)
    near = np.convolve(sure & (grid[:-1] != 0), np.ones(3), "same") > 0
    mass = np.where(sure | near, np.sqrt(occupied) * np.maximum(counts, noise_sd / 2), 0.0)
    first, last = np.flatnonzero(sure | near)[[0, -1]]
    edges = grid[first : last + 2]
    hidden = noise_sd * np.diff(edges) / (edges[-1] - edges[0])  # noise may hide rows between the occupied bins
    return _trim(edges, mass[first : last + 1] + hidden, noise_sd)


def denoise_counts(counts: Floats, expected: Floats, noise_sd: float) -> Floats:
    """Return positive estimates of noised counts: the posterior mean under exponential priors with mean `expected`.

    A count that is significant by itself is not shrunk by more than one standard deviation.
    """
    noise_sd = max(noise_sd, _LEAST_NOISE)
    centre = counts / noise_sd - noise_sd / np.maximum(expected, _LEAST_NOISE**2)
    posterior = noise_sd * np.array([_positive_normal_mean(each) for each in centre.tolist()])
    return np.where(counts > _SIGNIFICANT * noise_sd, np.maximum(posterior, counts - noise_sd), posterior)


def occupied_span(counts: Floats, noise_sd: float) -> tuple[int, int]:
    """Return the first and last bin that hold rows, alone or together with the bins beyond them.

    Positive estimates of many empty bins would add up to a false tail. Where noise is so loud that a real tail could be
    lost this way, the span has all bins.
    """
    if counts.sum() < _CLEAR * noise_sd:
        return 0, len(counts) - 1
    limits = _SIGNIFICANT * noise_sd * np.sqrt(np.arange(1, len(counts) + 1))
    first, last = (int(np.argmax((each > limits[0]) | (np.cumsum(each) > limits))) for each in (counts, counts[::-1]))
    return first, len(counts) - 1 - last


def round_between(low: float, high: float) -> float:
    """Return a number with few digits from `low` to `high`. Discrete columns have their values at such numbers."""
    if low <= 0 <= high:
        return 0.0
    middle = (low + high) / 2
    top = math.ceil(math.log10(max(abs(low), abs(high))))
    for power in range(top, top - 15, -1):
        for digit in (5, 1):
            candidate = float(f"{round(middle / (digit * 10.0**power)) * digit}e{power}")
            if low <= candidate <= high:
                return candidate
    return float(middle)


def _occupancy(counts: Floats, noise_sd: float, rows: int, is_zero: np.ndarray) -> Floats:
    """Return the probability that each bin holds rows, under a hidden Markov model in which such bins form runs."""
    sizes = np.geomspace(noise_sd, max(rows, 2 * noise_sd), 24)
    sds = np.hypot(noise_sd, sizes * math.log(sizes[1] / sizes[0]))
    scores = np.clip(counts / noise_sd, -10, 10)[:, None]  # beyond, the answer is certain
    ratio = (noise_sd / sds * np.exp((scores**2 - ((scores * noise_sd - sizes) / sds) ** 2) / 2)).mean(axis=1)
    moves = np.array([[1 - _ENTER, _ENTER], [_LEAVE, 1 - _LEAVE]])
    evidence = np.column_stack([np.ones(len(ratio)), ratio])
    forward = np.empty_like(evidence)
    backward = np.ones_like(evidence)
    belief = moves[0]
    for index in range(len(ratio)):
        forward[index] = belief * evidence[index] / (belief @ evidence[index])
        belief = forward[index] @ moves
    for index in range(len(ratio) - 2, -1, -1):
        message = moves @ (evidence[index + 1] * backward[index + 1])
        backward[index] = message / message.sum()
    joint = forward * backward
    zero_odds = ratio * _ZERO_PRIOR / (1 - _ZERO_PRIOR)
    occupied: Floats = np.where(is_zero, zero_odds / (1 + zero_odds), joint[:, 1] / joint.sum(axis=1))
    return occupied


def _positive_normal_mean(centre: float) -> float:
    """Return the mean of N(centre, 1) truncated to the positive numbers."""
    if centre < -20:  # the asymptote, where the formula cancels
        return -1 / centre
    return centre + math.sqrt(2 / math.pi) * math.exp(-centre * centre / 2) / math.erfc(-centre / math.sqrt(2))


def _trim(edges: Floats, mass: Floats, noise_sd: float) -> Distribution:
    """Return the distribution without outer cells that hold next to nothing."""
    negligible = min(max(noise_sd / 2, 0.01), mass.sum() / 50)
    kept = np.flatnonzero((np.cumsum(mass) > negligible) & (np.cumsum(mass[::-1])[::-1] > negligible))
    first, last = kept[[0, -1]] if len(kept) else (0, len(mass) - 1)
    return Distribution(edges[first : last + 2], np.maximum(mass[first : last + 1], _LEAST_NOISE**2))


def _cumulative(mass: Floats) -> Floats:
    return np.append(0.0, np.cumsum(mass))
