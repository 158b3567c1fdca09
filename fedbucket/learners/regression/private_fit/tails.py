"""How far each numeric term's values reach, from a noised histogram of its outliers.

A few rows far out in a skewed input can decide the pooled fit. Clipping their scores would bias all coefficients, and
they are too few to be counted under noise. The many rows that lie somewhat less far out predict them.
"""

import numpy as np
from numpy.typing import NDArray

from fedbucket.tables.rows.encoding import Floats

TAIL_EDGES = 3.0 * 2 ** np.array([*range(5), *range(5, 20, 2)])  # the bins' lower ends, in scales from the centre
_CLEAR, _CLEAR_IN_PAIRS, _CLEAR_ALONE = 2.5, 3.0, 4.5  # standard deviations of noise
_INDICES = (2.0, 5.0)  # the least and the largest of a Pareto tail


def count_outliers(terms: Floats, weights: Floats) -> Floats:
    """Return the histograms of standardised terms, shape (terms, n), in one vector. A row adds a norm of at most 1."""
    bins = np.searchsorted(TAIL_EDGES, np.abs(terms), "right")
    shares = weights / np.sqrt(np.maximum(np.count_nonzero(bins, axis=0), 1))
    return np.array([np.bincount(own, shares, len(TAIL_EDGES) + 1)[1:] for own in bins], np.float64).ravel()


def estimate_reach(counts: Floats, noise_sd: float, beyond: float) -> Floats:
    """Return for each term the value that about `beyond` rows exceed, in scales; 0 where no outliers are seen.

    The tail is extrapolated as Pareto's from each bin that is clear of the noise, and is taken to be heavy unless the
    next bin clearly shows otherwise. The reach is infinite if the open bin holds rows.
    """
    return np.array([_extrapolate(own, noise_sd, beyond) for own in counts.reshape(-1, len(TAIL_EDGES))])


def estimate_spread(counts: Floats, noise_sd: float, rows: float) -> Floats:
    """Return for each term the root mean square that its clearly seen outliers alone give it, in scales."""
    histograms = counts.reshape(-1, len(TAIL_EDGES))
    squares = [2 * np.square(TAIL_EDGES) @ (own * _find_clear(own, noise_sd)) for own in histograms]
    return np.sqrt(np.array(squares, np.float64) / rows)


def _find_clear(counts: Floats, noise_sd: float) -> NDArray[np.bool_]:
    """Return the bins that hold rows. A false one far out would spoil the term, so these need more evidence."""
    scores = counts / noise_sd
    continues_bulk = np.append(True, np.logical_and.accumulate(scores > _CLEAR - 1)[:-1])
    neighbours = np.maximum(np.append(scores[1:], 0), np.append(0, scores[:-1]))
    is_pair = np.minimum(scores, neighbours) > _CLEAR_IN_PAIRS
    return np.asarray((continues_bulk & (scores > _CLEAR)) | is_pair | (scores > _CLEAR_ALONE))


def _extrapolate(counts: Floats, noise_sd: float, beyond: float) -> float:
    clear = np.flatnonzero(_find_clear(counts, noise_sd))
    if len(counts) - 1 in clear:
        return np.inf
    following = np.maximum(counts[clear + 1], 0)
    least_fall = 1 + counts[clear] / (following + 1.5 * noise_sd)
    indices = np.clip(np.log(least_fall) / np.log(TAIL_EDGES[clear + 1] / TAIL_EDGES[clear]), *_INDICES)
    reaches = TAIL_EDGES[clear] * np.maximum((counts[clear] + following) / beyond, 1) ** (1 / indices)
    return float(reaches.max(initial=0.0))
