"""Noised counts made consistent: none is negative, levels add up to their group, and groups to the total.

All of it is post-processing. A value is the least-squares projection onto these constraints. Its interval is that of
the unbiased estimate, widened to contain the value, so that projecting cannot lower its coverage.
"""

import math
from collections.abc import Sequence
from statistics import NormalDist
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.results.intervals import Estimate, Z, around, between, estimate_ratio
from fedbucket.learners.statistics.summaries import is_clear
from fedbucket.tables.rows.encoding import Floats

_FALSE_PRESENCE = 0.025  # the chance that a table calls any empty level present
_MOST_SWEEPS = 2000


class Count(NamedTuple):
    """A number of rows, and its share of its group; None if noise hides the group's size."""

    rows: Estimate
    share: Estimate | None = None


def estimate_count(histogram: Floats, bins: Sequence[int], noise_sd: float, size: Estimate) -> Count:
    """Return the best linear unbiased estimate of the rows in some bins, given the size that all columns show.

    The bins' deviation from the histogram's mean is independent of every column's total, and so of `size`.
    """
    counted = float(histogram[list(bins)].sum())
    part = len(bins) / len(histogram) if noise_sd else 0.0
    terms = np.array([counted - part * float(histogram.sum()), size.value])
    variances = np.array([noise_sd**2 * len(bins) * (1 - part), size.error**2])
    weights = np.array([1.0, part])
    share = None
    if is_clear(size):
        share = estimate_ratio(weights, np.array([0.0, 1.0]), terms, variances)
    return Count(around(float(weights @ terms), math.sqrt(weights**2 @ variances)), share)


def find_threshold(cells: int) -> float:
    """Return the standard deviations from which a level counts as present among so many cells (Bonferroni)."""
    return NormalDist().inv_cdf(1 - _FALSE_PRESENCE / max(cells, 1))


def reconcile_sizes(sizes: Sequence[Estimate], residual: int | None, threshold: float) -> list[Estimate]:
    """Return the total, which comes first, and groups that add up to it. `residual` is as in `reconcile_counts`."""
    total = sizes[0].within(0)
    if sizes[1:]:
        groups = reconcile_counts([[Count(size)] for size in sizes[1:]], [total], residual, threshold)
    else:
        groups = []
    return [total, *(count.rows for (count,) in groups)]


def reconcile_counts(
    counts: Sequence[Sequence[Count]], sizes: Sequence[Estimate], residual: int | None, threshold: float
) -> list[list[Count]]:
    """Return one column's counts, consistent with each other and with the sizes. Exact ones stay as they are.

    Args:
        counts: by level, and then for all rows and for each group.
        sizes: from `reconcile_sizes`.
        residual: the level that usually has nobody. It gets no rows unless its count stands out of the noise.
        threshold: from `find_threshold`. The intervals of a level that reaches it in no cell start at 0.
    """
    if not sizes[0].error:
        return [list(level) for level in counts]
    values = np.array([[count.rows.value for count in level] for level in counts])
    clarity = values / np.array([[count.rows.error for count in level] for level in counts])
    is_present = clarity.max(axis=1) > threshold
    is_used = np.ones(len(counts), np.bool_)
    if residual is not None and len(counts) > 1:
        is_used[residual] = is_present[residual] or clarity[residual, 0] > Z
    values = _project_table(values, np.array([size.value for size in sizes]), is_used)
    return [
        [_move_count(count, value, size, present) for count, value, size in zip(level, row, sizes, strict=True)]
        for level, row, present in zip(counts, values.tolist(), is_present.tolist(), strict=True)
    ]


def project_counts(values: Floats, total: float) -> Floats:
    """Return the nearest values that are not negative and add up to `total`."""
    return np.asarray(np.maximum(values + _find_shifts(values[None], np.array([total])), 0))


def _project_table(values: Floats, sizes: Floats, is_used: NDArray[np.bool_]) -> Floats:
    """Project the column of all rows first, so that raising each group's cell to 0 does not inflate a rare level."""
    projected = np.zeros_like(values)
    projected[is_used, 0] = totals = project_counts(values[is_used, 0], sizes[0])
    cells = values[is_used, 1:]
    by_group = np.zeros(len(sizes) - 1)
    for _ in range(_MOST_SWEEPS if len(by_group) else 0):  # coordinate ascent on the dual problem
        shifted = cells + _find_shifts(cells + by_group, totals)[:, None]
        by_group = _find_shifts(shifted.T, sizes[1:])
        projected[is_used, 1:] = np.maximum(shifted + by_group, 0)
        if np.abs(projected[is_used, 1:].sum(axis=1) - totals).max() < 1e-7:
            break
    return np.where(projected < 1e-6, 0.0, projected)


def _find_shifts(rows: Floats, totals: Floats) -> Floats:
    """Return for each row the shift after which its positive values add up to its total."""
    largest_first = np.cumsum(-np.sort(-rows, axis=1), axis=1)
    return np.asarray(((totals[:, None] - largest_first) / np.arange(1, rows.shape[1] + 1)).min(axis=1))


def _move_count(count: Count, value: float, size: Estimate, is_present: bool) -> Count:
    rows = _move(count.rows.within(0), value, is_present)
    if count.share is None or not size.value:
        return Count(rows)
    return Count(rows, _move(count.share.within(0, 1), min(value / size.value, 1.0), is_present))


def _move(unbiased: Estimate, value: float, is_present: bool) -> Estimate:
    low, high = unbiased.ends
    return between(value, min(low, value) if is_present else 0.0, max(high, value))
