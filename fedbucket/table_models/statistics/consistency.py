"""Make the noised counts of a baseline table ("Table 1") consistent.

Afterwards no count is negative, a category's levels add up to their group's size, and the groups add up to the total.

This costs no further privacy budget. Each value is the least-squares projection onto these constraints. It keeps the
unbiased estimate's interval, widened to contain the projected value, so that projecting cannot lower the coverage.
"""

import math
from collections.abc import Sequence
from statistics import NormalDist
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.results.intervals import Estimate, Z, estimate_from_bounds, estimate_from_sd, estimate_ratio
from fedbucket.table_models.statistics.summaries import exceeds_noise
from fedbucket.tables.rows.encoding import Floats

_FALSE_PRESENCE_RATE = 0.025  # the chance that noise makes any empty level of a table look occupied
_MAX_ITERATIONS = 2000
_TOTALS_TOLERANCE = 1e-7  # in rows
_ROUNDING_ERROR = 1e-6  # in rows


class Count(NamedTuple):
    """A number of rows, and their share of the group. `share` is None if noise hides the group's size."""

    rows: Estimate
    share: Estimate | None = None


def estimate_count(histogram: Floats, bins: Sequence[int], noise_sd: float, size: Estimate) -> Count:
    """Return the best linear unbiased estimate of the rows in some bins. `size` estimates the rows in all bins.

    Every column's histogram counts the same rows. `size` pools their totals, and so is less noisy than this histogram's
    own total. The difference between the two is spread evenly over the bins.

    All bins have independent Gaussian noise of equal variance. Their deviations from the histogram's mean are therefore
    independent of every column's total, and so of `size`.
    """
    raw_count = float(histogram[list(bins)].sum())
    bin_share = len(bins) / len(histogram) if noise_sd else 0.0  # an exact count needs no adjustment
    deviation = raw_count - bin_share * float(histogram.sum())
    # Subtracting the bins' share of the histogram's total removes that share of their noise variance.
    deviation_variance = noise_sd**2 * len(bins) * (1 - bin_share)

    # `estimate_ratio` divides two weighted sums of independent terms, so write the count and the size in that form.
    terms = np.array([deviation, size.value])
    variances = np.array([deviation_variance, size.error**2])
    count_weights = np.array([1.0, bin_share])  # count = 1 × deviation + bin_share × size
    size_weights = np.array([0.0, 1.0])  # size = 0 × deviation + 1 × size

    share = None
    if exceeds_noise(size):
        share = estimate_ratio(count_weights, size_weights, terms, variances)  # count / size
    rows = float(count_weights @ terms)
    rows_sd = math.sqrt(count_weights**2 @ variances)
    return Count(estimate_from_sd(rows, rows_sd), share)


def find_threshold(cells: int) -> float:
    """Return the z-score from which a level counts as present, with Bonferroni's correction for `cells` tests."""
    return NormalDist().inv_cdf(1 - _FALSE_PRESENCE_RATE / max(cells, 1))


def reconcile_sizes(sizes: Sequence[Estimate], residual: int | None, threshold: float) -> list[Estimate]:
    """Adjust the groups' sizes so that they add up to the total.

    Both `sizes` and the result start with the total. `reconcile_counts` describes the other arguments.
    """
    total, *group_sizes = sizes
    total = total.within(minimum=0)
    if not group_sizes:
        return [total]
    # Treat the groups as the levels of one column, in a table without groups.
    groups_as_levels = [[Count(size)] for size in group_sizes]
    groups = reconcile_counts(groups_as_levels, [total], residual, threshold)
    return [total, *(count.rows for (count,) in groups)]


def reconcile_counts(
    counts: Sequence[Sequence[Count]], sizes: Sequence[Estimate], residual: int | None, threshold: float
) -> list[list[Count]]:
    """Return one column's counts, consistent with each other and with the sizes. Counts without noise are unchanged.

    Args:
        counts: for each level, its count in all rows and then in each group.
        sizes: the result of `reconcile_sizes`.
        residual: the index of a level that is usually empty, such as the one for unlisted values. It gets no rows
            unless its count is significant.
        threshold: the z-score from `find_threshold`. If none of a level's counts reaches it, the level may be empty,
            and its intervals start at 0.
    """
    has_noise = bool(sizes[0].error)  # `error` is the standard deviation of the noise
    if not has_noise:
        return [list(level) for level in counts]
    values = np.array([[count.rows.value for count in level] for level in counts])  # shape (levels, 1 + groups)
    errors = np.array([[count.rows.error for count in level] for level in counts])
    z_scores = values / errors
    is_present = z_scores.max(axis=1) > threshold
    may_have_rows = np.ones(len(counts), np.bool_)
    # Leave the residual level empty unless it is present, or its count in all rows is significant. A column's only
    # level is exempt, because it must take all rows.
    if residual is not None and len(counts) > 1:
        is_total_significant = z_scores[residual, 0] > Z  # the 95 % critical value, without Bonferroni's correction
        may_have_rows[residual] = is_present[residual] or is_total_significant
    projected = _project_table(values, np.array([size.value for size in sizes]), may_have_rows)

    reconciled = []
    for level, level_values, present in zip(counts, projected.tolist(), is_present.tolist(), strict=True):
        cells = zip(level, level_values, sizes, strict=True)
        reconciled.append([_replace_count(count, value, size, present) for count, value, size in cells])
    return reconciled


def project_counts(values: Floats, total: float) -> Floats:
    """Return the nearest values that are not negative and add up to `total`."""
    shift = _find_shifts(matrix=values[None], totals=np.array([total]))  # a matrix with a single row
    return np.asarray(np.maximum(values + shift, 0))


def _project_table(values: Floats, sizes: Floats, may_have_rows: NDArray[np.bool_]) -> Floats:
    """Project counts of shape (levels, 1 + groups) onto the constraints.

    The levels' totals in column 0 are projected first. Otherwise, raising each group's negative count to 0 would
    inflate the total of a rare level.
    """
    projected = np.zeros_like(values)
    level_totals = project_counts(values[may_have_rows, 0], sizes[0])
    projected[may_have_rows, 0] = level_totals
    if len(sizes) > 1:
        projected[may_have_rows, 1:] = _project_cells(values[may_have_rows, 1:], level_totals, group_totals=sizes[1:])
    return np.where(projected < _ROUNDING_ERROR, 0.0, projected)


def _project_cells(cells: Floats, level_totals: Floats, group_totals: Floats) -> Floats:
    """Return the nearest non-negative cells with these totals, by coordinate ascent on the dual problem.

    The solution has the form max(cell + its level's shift + its group's shift, 0). The two sets of shifts are fitted in
    turn, each to match its own totals.
    """
    group_shifts = np.zeros(len(group_totals))
    for _ in range(_MAX_ITERATIONS):
        level_shifts = _find_shifts(cells + group_shifts, level_totals)
        shifted = cells + level_shifts[:, None]  # shape (levels, groups)
        group_shifts = _find_shifts(shifted.T, group_totals)
        projected: Floats = np.maximum(shifted + group_shifts, 0)
        # The groups' totals were fitted last, so only the levels' totals can still be off.
        if np.abs(projected.sum(axis=1) - level_totals).max() < _TOTALS_TOLERANCE:
            break
    return projected


def _find_shifts(matrix: Floats, totals: Floats) -> Floats:
    """Return for each row of the matrix the shift after which its positive values add up to its total.

    For example, [5, 3, −2] with the total 6 gets the shift −1, because 4 + 2 = 6.
    """
    descending = -np.sort(-matrix, axis=1)
    # The values that stay positive are the k largest, but k is unknown. So for every k, compute the shift at which the
    # k largest values add up to the total. In the example, these candidates are 1, −1 and 0.
    k = np.arange(1, matrix.shape[1] + 1)
    sums_of_largest = np.cumsum(descending, axis=1)
    candidates = (totals[:, None] - sums_of_largest) / k
    # A wrong k omits a positive value or includes a negative one, and needs a larger shift to make up for that.
    return np.asarray(candidates.min(axis=1))


def _replace_count(count: Count, value: float, size: Estimate, is_present: bool) -> Count:
    rows = _replace_value(count.rows.within(minimum=0), value, is_present)
    if count.share is None or not size.value:
        return Count(rows)
    share = _replace_value(count.share.within(0, 1), min(value / size.value, 1.0), is_present)
    return Count(rows, share)


def _replace_value(unbiased: Estimate, value: float, is_present: bool) -> Estimate:
    """Return the projected `value`, with the unbiased interval widened to contain it."""
    low, high = unbiased.ends
    low = min(low, value) if is_present else 0.0
    return estimate_from_bounds(value, low, max(high, value))
