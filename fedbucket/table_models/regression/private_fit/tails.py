"""Estimate how far the values of a private regression's numeric terms reach, from noised histograms of outliers.

The sites count the outliers in the totals round, and the coordinator (`ClippedNewton`) makes the estimates.

A few rows far out in a skewed input can dominate the pooled fit. Clipping their scores would bias all coefficients, but
they are too few to be counted under noise. They are therefore extrapolated from the many rows that lie somewhat less
far out. Distances are measured from the input's centre, in multiples of its scale (`design.scales`).
"""

import numpy as np
from numpy.typing import NDArray

from fedbucket.tables.rows.encoding import Floats

# The bins' lower ends, in scales from the centre. They double from 3 to 96, and then quadruple up to about 1.6 million.
TAIL_EDGES = 3.0 * 2 ** np.array([0, 1, 2, 3, 4, 5, 7, 9, 11, 13, 15, 17, 19])
_PARETO_INDEX_LIMITS = (2.0, 5.0)  # a smaller index means a heavier tail
_HIDDEN_ROWS_SDS = 1.5  # how many of a bin's rows the noise may hide, in standard deviations

# A bin is *clear*, or significantly occupied, if its count exceeds this many standard deviations of noise.
_CLEAR_SDS = 2.5  # if no earlier bin is empty
_CLEAR_IN_PAIR_SDS = 3.0  # if a neighbouring bin passes this threshold too
_CLEAR_ALONE_SDS = 4.5  # for an isolated bin


def count_outliers(terms: Floats, weights: Floats) -> Floats:
    """Return each term's histogram of outliers, concatenated. A row adds a norm of at most 1.

    Args:
        terms: the standardised numeric terms, shape (terms, n).
        weights: each row's weight, shape (n,).
    """
    bins = np.searchsorted(TAIL_EDGES, np.abs(terms), "right")
    outliers_per_row = np.count_nonzero(bins, axis=0)  # bin 0 holds the ordinary values, and is not sent
    # A row that is an outlier in k terms adds 1/√k to each of k bins, which keeps its L2 norm at 1.
    shares = weights / np.sqrt(np.maximum(outliers_per_row, 1))
    histograms = []
    for term_bins in bins:
        with_ordinary_bin = np.bincount(term_bins, weights=shares, minlength=len(TAIL_EDGES) + 1)
        histograms.append(with_ordinary_bin[1:])
    return np.array(histograms, np.float64).ravel()


def estimate_reach(counts: Floats, noise_sd: float, rows_beyond: float) -> Floats:
    """Return for each term the value that about `rows_beyond` rows exceed, in scales; 0 where no outliers are seen.

    A Pareto tail is extrapolated from each bin with a significant count. It is assumed to be heavy unless the next bin
    clearly shows otherwise. The reach is infinite if the last, open-ended bin holds rows.
    """
    histograms = counts.reshape(-1, len(TAIL_EDGES))
    return np.array([_extrapolate(histogram, noise_sd, rows_beyond) for histogram in histograms])


def estimate_spread(counts: Floats, noise_sd: float, rows: float) -> Floats:
    """Return each term's root mean square, in scales, with every value outside the clear bins taken as 0."""
    squares = []
    for histogram in counts.reshape(-1, len(TAIL_EDGES)):
        clear_counts = np.where(_find_clear(histogram, noise_sd), histogram, 0.0)
        # A bin's values are taken to be √2 times its lower edge, so each has a square of 2 × edge².
        squares.append(2 * np.square(TAIL_EDGES) @ clear_counts)
    return np.sqrt(np.array(squares, np.float64) / rows)


def _find_clear(counts: Floats, noise_sd: float) -> NDArray[np.bool_]:
    """Mark the clear bins. An isolated bin needs more evidence, as a false positive would inflate the term's reach."""
    z_scores = counts / noise_sd

    # A bin counts as empty only if it misses `_CLEAR_SDS` by at least one standard deviation.
    may_be_occupied = z_scores > _CLEAR_SDS - 1
    no_earlier_bin_is_empty = np.array([may_be_occupied[:index].all() for index in range(len(counts))])
    is_clear_in_sequence = no_earlier_bin_is_empty & (z_scores > _CLEAR_SDS)

    next_z_scores = np.append(z_scores[1:], 0)
    previous_z_scores = np.append(0, z_scores[:-1])
    larger_neighbours = np.maximum(next_z_scores, previous_z_scores)
    is_clear_in_pair = (z_scores > _CLEAR_IN_PAIR_SDS) & (larger_neighbours > _CLEAR_IN_PAIR_SDS)

    is_clear_alone = z_scores > _CLEAR_ALONE_SDS
    return np.asarray(is_clear_in_sequence | is_clear_in_pair | is_clear_alone)


def _extrapolate(counts: Floats, noise_sd: float, rows_beyond: float) -> float:
    """Return `estimate_reach` for one term's histogram."""
    clear_bins = np.flatnonzero(_find_clear(counts, noise_sd))
    open_ended_bin = len(counts) - 1
    if open_ended_bin in clear_bins:
        return np.inf
    next_counts = np.maximum(counts[clear_bins + 1], 0)
    # The Pareto index follows from the ratio (rows beyond this edge) / (rows beyond the next edge). Counting only this
    # bin and the next one, that ratio is (count + next count) / next count = 1 + count / next count.
    # Noise may hide rows in the next bin, so add a margin to its count. This errs towards a heavier tail.
    next_counts_with_margin = next_counts + _HIDDEN_ROWS_SDS * noise_sd
    tail_ratios = 1 + counts[clear_bins] / next_counts_with_margin
    edge_ratios = TAIL_EDGES[clear_bins + 1] / TAIL_EDGES[clear_bins]
    # Solve tail ratio = (edge ratio)^index for the index.
    pareto_indices = np.clip(np.log(tail_ratios) / np.log(edge_ratios), *_PARETO_INDEX_LIMITS)

    tail_rows = counts[clear_bins] + next_counts
    # In a Pareto tail, tail_rows × (edge / x)^index rows exceed x. Solve for the x that `rows_beyond` rows exceed.
    # The tail starts at the edge, so x stays there if the tail has fewer than `rows_beyond` rows.
    reaches = TAIL_EDGES[clear_bins] * np.maximum(tail_rows / rows_beyond, 1) ** (1 / pareto_indices)
    return float(reaches.max(initial=0.0))
