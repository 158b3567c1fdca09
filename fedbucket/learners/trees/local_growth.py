"""Grows one tree for each of several fits on the same rows, level by level, from histograms in memory.

The fits, such as the folds of a cross-validation, share every NumPy call. That is what makes small tables fast.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.random import Generator  # noqa: TID251 - the type of an argument
from numpy.typing import NDArray

from fedbucket.learners.trees.forest import LEAVES, Indices
from fedbucket.tables.rows.encoding import Floats

L2_PENALTY = 3.0  # of a leaf's value, in units of curvature

_SPLITS_BY_LEVEL = (1, 2, 4, 6, 6, 6, 6)
_COLUMN_SHARE, _FEWEST_COLUMNS, _MOST_COLUMNS = 0.5, 3, 32  # that a level may split on
_LEVEL_PENALTY = 10.0  # keeps the rare levels of a category in the middle of their order


@dataclass(frozen=True)
class BinnedRows:
    """The inputs of some rows.

    Attributes:
        bins: shape (inputs, n). An input's last bin holds missing values and unlisted levels.
        widths, is_category: shape (inputs,). A width counts the bins.
    """

    bins: Indices
    widths: Indices
    is_category: NDArray[np.bool_]


class Sample(NamedTuple):
    """The pairs of a fit and a row that choose the splits.

    Attributes:
        fits, rows: shape (m,).
        channels: shape (1 + residuals, m): the curvature, and then the residuals.
        least_curvature: of each side of a split.
    """

    fits: Indices
    rows: Indices
    channels: Floats
    least_curvature: float


class Division(NamedTuple):
    """A split of a leaf, as in `Forest`. `goes_right` has one entry for each of the column's bins."""

    leaf: int
    column: int
    goes_right: NDArray[np.bool_]


class _Candidates(NamedTuple):
    """The best split of each node. Its column's bins begin at `starts` in its row of `goes_right`."""

    gains: Floats
    columns: Indices
    starts: Indices
    goes_right: NDArray[np.bool_]


def grow_trees(binned: BinnedRows, sample: Sample, fits: int, random: Generator) -> tuple[Indices, list[Division]]:
    """Return every row's leaf in each fit's tree, shape (fits, n), and the splits of the first fit's tree."""
    inputs, rows = binned.bins.shape
    leaves = np.zeros((fits, rows), np.intp)
    counts = np.ones(fits, np.intp)
    divisions = []
    asked = int(np.clip(round(_COLUMN_SHARE * inputs), _FEWEST_COLUMNS, _MOST_COLUMNS))
    sampled = sample.fits * rows + sample.rows
    sampled_bins = binned.bins.take(sample.rows, axis=1)
    for most in _SPLITS_BY_LEVEL:
        width = int(counts.max())
        columns = random.permutation(inputs)[:asked]
        nodes = leaves + width * np.arange(fits)[:, None]
        own_nodes = nodes.take(sampled)
        parts = [_sum_bins(sample, own_nodes, fits * width, sampled_bins[c], binned.widths[c]) for c in columns]
        best = _find_splits(binned, columns, parts, sample.least_curvature, bool(random.integers(2)))
        gains = best.gains.reshape(fits, width)
        is_split = (gains > 0) & ((-gains).argsort(axis=1).argsort(axis=1) < most)
        new_leaves = np.where(is_split, counts[:, None] + is_split.cumsum(axis=1) - 1, np.arange(width))
        for leaf in np.flatnonzero(is_split[0]).tolist():
            column = int(best.columns[leaf])
            start = best.starts[leaf]
            divisions.append(
                Division(leaf, column, best.goes_right[leaf, start : start + binned.widths[column]].copy())
            )
        leaves = np.where(_route(binned, best, nodes), new_leaves.take(nodes), leaves)
        counts += is_split.sum(axis=1)
    assert counts.max() <= LEAVES, "a forest has room for them"
    return leaves, divisions


def _route(binned: BinnedRows, best: _Candidates, nodes: Indices) -> NDArray[np.bool_]:
    """Return whether each row would go right at the best split of its node, shape (fits, n)."""
    rows = binned.bins.shape[1]
    bins = binned.bins.take((best.columns * rows).take(nodes) + np.arange(rows))
    first_bins = best.starts + best.goes_right.shape[1] * np.arange(len(best.starts))
    return np.asarray(best.goes_right.take(first_bins.take(nodes) + bins))


def _sum_bins(sample: Sample, nodes: Indices, count: int, bins: Indices, width: int) -> Floats:
    """Return one column's histograms, shape (channels, nodes, bins)."""
    places = nodes * width + bins
    return np.array([np.bincount(places, each, count * width) for each in sample.channels]).reshape(-1, count, width)


def _find_splits(
    binned: BinnedRows, columns: Indices, parts: list[Floats], least_curvature: float, is_missing_lowest: bool
) -> _Candidates:
    """Return the splits with the largest second-order gain (Chen and Guestrin, "XGBoost", 2016, equation 7)."""
    totals = parts[0].sum(axis=2, keepdims=True)
    nodes = np.arange(totals.shape[1])
    widths = binned.widths[columns]
    starts = np.cumsum(widths) - widths
    left = np.empty((*totals.shape[:2], widths.sum()))
    ranks = np.empty((len(nodes), widths.sum()), np.intp)
    is_unseen = np.zeros(ranks.shape, bool)
    for column, start, part in zip(columns.tolist(), starts.tolist(), parts, strict=True):
        own = slice(start, start + part.shape[2])
        if binned.is_category[column]:
            centred = part[1] - part[0] * totals[1] / (totals[0] + L2_PENALTY)
            order = (centred / (part[0] + _LEVEL_PENALTY)).argsort(axis=1)
            is_unseen[:, own], ordered = part[0] == 0, part[:, nodes[:, None], order]
        else:
            order = (np.arange(part.shape[2]) - is_missing_lowest) % part.shape[2]
            is_unseen[:, own.stop - 1], ordered = part[0, :, -1] == 0, part.take(order, axis=2)
        ordered.cumsum(axis=2, out=left[:, :, own])
        ranks[:, own] = start + order.argsort(axis=-1)
    right = totals - left
    merits = (_measure_merit(left) + _measure_merit(right)) * (np.minimum(left[0], right[0]) >= least_curvature)
    best = merits.argmax(axis=1)
    is_right_heavier = right[0, nodes, best] > left[0, nodes, best]
    goes_right = np.where(is_unseen, is_right_heavier[:, None], ranks > best[:, None])
    place = np.searchsorted(starts, best, "right") - 1
    return _Candidates(merits[nodes, best] - _measure_merit(totals)[:, 0], columns[place], starts[place], goes_right)


def _measure_merit(sums: Floats) -> Floats:
    return np.asarray(np.einsum("cnb,cnb->nb", sums[1:], sums[1:]) / (sums[0] + L2_PENALTY))
