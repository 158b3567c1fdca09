"""Search for a column's order of magnitude before its range is refined (`table.range_method = 2`).

The first grid has over sixty bins, nearly all of them empty. If a column is mostly 0 or missing, noise in an empty bin
can outweigh its other values. Such a column is counted again by powers of ten, and the counts of all rounds are pooled,
until its values stand out. If they never do, its range is *hidden*: the estimate is only the tiny bin of the zeros.

All of this processes released counts, and costs no further privacy budget.
"""

from typing import NamedTuple

import numpy as np

from fedbucket.learners.prediction.hidden_ranges import ZERO_WIDTH
from fedbucket.table_models.sums.distribution import Distribution, estimate_occupancy, from_grid
from fedbucket.tables.rows.encoding import Floats

_USUAL_POWERS = (-2, 6)  # most measurements lie between these powers of ten
_ODDS_PER_DECADE = 0.2  # each further power of ten multiplies the prior odds by this factor
_MIN_ODDS = 1e-3
_NEGATIVE_ODDS = 0.3
_FOUND = 0.8  # the probability from which a bin counts as occupied
_POSSIBLE = 0.1  # a bin with a lower probability ends a run of occupied bins
_SPARSE_SHARE = 0.35  # a column is sparse if a smaller share of the declared rows has a value other than 0


class GridCounts(NamedTuple):
    """A noised histogram: `cuts` has shape (k + 1,), and `counts` shape (k,)."""

    cuts: Floats
    counts: Floats
    noise_sd: float

    def coarsen(self, cuts: Floats) -> "GridCounts":
        """Return the counts between some of the cuts. The noise is that of a typical sum."""
        bins = np.searchsorted(cuts, self.cuts[:-1], "right") - 1
        bins = np.clip(bins, 0, len(cuts) - 2)
        counts = np.bincount(bins, self.counts).astype(np.float64)
        merged_bins = np.median(np.bincount(bins))
        return GridCounts(cuts, counts, self.noise_sd * float(np.sqrt(merged_bins)))

    def pool(self, other: "GridCounts") -> "GridCounts":
        """Return the inverse-variance mean of two histograms with the same cuts."""
        weight = other.noise_sd**2 / (self.noise_sd**2 + other.noise_sd**2)
        counts = weight * self.counts + (1 - weight) * other.counts
        return GridCounts(self.cuts, counts, self.noise_sd * weight**0.5)


def count_nonzero_rows(estimate: Distribution) -> float:
    """Return the estimated number of rows with a value other than 0."""
    below, up_to = estimate.rows_below(np.array([0.0, ZERO_WIDTH]))
    return float(estimate.mass.sum() - (up_to - below))


def is_sparse(estimate: Distribution, rows: int) -> bool:
    """Return whether a column is mostly 0 or missing."""
    return count_nonzero_rows(estimate) < _SPARSE_SHARE * rows


def locate_values(grid: GridCounts, rows: int, must_guess: bool) -> Distribution:
    """Return a first estimate, which is hidden if no values other than 0 stand out of the noise.

    Args:
        rows: the declared number of rows.
        must_guess: take the most probable bin, unless the column has zeros.
    """
    cuts, counts, noise_sd = grid
    is_zero = cuts[:-1] == 0
    occupancy = estimate_occupancy(counts, noise_sd, rows, is_zero, _list_prior_odds(cuts))
    has_zeros = bool(occupancy[is_zero].max() > _FOUND)
    occupancy[is_zero] = 0.0
    is_found = occupancy > _FOUND
    if must_guess and not has_zeros:
        is_found[occupancy.argmax()] = True
    if not is_found.any():
        return Distribution(np.array([0.0, ZERO_WIDTH]), np.maximum(counts[is_zero], noise_sd))

    is_kept = _extend_runs(is_found, occupancy > _POSSIBLE)
    if counts[is_kept].sum() >= _SPARSE_SHARE * rows:
        is_near = np.convolve(is_kept, np.ones(3), mode="same") > 0
        return from_grid(cuts, np.where(is_near | is_zero, counts, 0.0), noise_sd, rows)

    # `from_grid` adds a margin of empty bins, which later rounds could not remove again with so few rows.
    is_kept &= is_found | (occupancy > 0.5)
    is_kept[is_zero] = has_zeros
    first, last = np.flatnonzero(is_kept)[[0, -1]]
    mass = np.where(is_kept, np.maximum(counts, noise_sd), noise_sd / len(counts))
    return Distribution(cuts[first : last + 2], mass[first : last + 1])


def _list_prior_odds(cuts: Floats) -> Floats:
    """Return each bin's prior odds of being occupied, relative to a bin of a usual magnitude."""
    middles = (cuts[:-1] + cuts[1:]) / 2
    powers = np.log10(np.abs(middles))
    decades_beyond = np.abs(powers - np.clip(powers, *_USUAL_POWERS))
    odds = np.maximum(_ODDS_PER_DECADE**decades_beyond, _MIN_ODDS)
    return np.asarray(np.where(middles < 0, _NEGATIVE_ODDS * odds, odds), np.float64)


def _extend_runs(is_found: np.ndarray, is_possible: np.ndarray) -> np.ndarray:
    """Return a mask of the found bins, and of the runs of possible bins that contain one."""
    in_run = is_found | is_possible
    run_numbers = np.cumsum(~in_run)
    return np.asarray(in_run & np.isin(run_numbers, run_numbers[is_found]))
