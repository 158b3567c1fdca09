"""Grows one tree for each of several fits on the same rows, in passes of splits, from histograms in memory.

`local_boosting` calls this. A *fit* is one model, such as the model of one cross-validation fold. All fits share every
NumPy call, which makes small tables fast. For that, the leaves of all fits are numbered consecutively, and are then
called *nodes*. A row's *curvature* is the second derivative of its loss.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from numpy.random import Generator  # noqa: TID251 - the type of an argument
from numpy.typing import NDArray

from fedbucket.learners.trees.forest import LEAVES, Indices
from fedbucket.tables.rows.encoding import Floats

L2_PENALTY = 3.0  # the ridge penalty on a leaf's value, in units of curvature

_SPLITS_BY_PASS = (1, 2, 4, 6, 6, 6, 6)  # the maximum number of leaves that each pass splits
_COLUMN_SHARE = 0.5  # each pass of splits chooses among this random share of the inputs
_MIN_COLUMNS = 3
_MAX_COLUMNS = 32
# Shrinks the effects by which a category's levels are sorted, so that rare levels do not end up at either extreme.
_LEVEL_PENALTY = 10.0
_CURVATURE = 0  # indices into `Sample.channels`
_FIRST_RESIDUAL = 1


@dataclass(frozen=True)
class BinnedRows:
    """The inputs of some rows.

    Attributes:
        bins: shape (inputs, n). An input's last bin holds missing values and unlisted levels.
        widths: each input's number of bins, shape (inputs,).
        is_category: whether each input is categorical, shape (inputs,).
    """

    bins: Indices
    widths: Indices
    is_category: NDArray[np.bool_]


class Sample(NamedTuple):
    """The sampled rows from which the splits are chosen. A row appears once for each fit that trains on it.

    Attributes:
        fits, rows: the fit's index and the row's index of each of the m entries.
        channels: shape (1 + residuals, m): the curvature, and then the residuals.
        least_curvature: the smallest summed curvature on each side of a split.
    """

    fits: Indices
    rows: Indices
    channels: Floats
    least_curvature: float


class LeafSplit(NamedTuple):
    """A split of a leaf, as in `Forest`. `goes_right` has one entry for each of the column's bins."""

    leaf: int
    column: int
    goes_right: NDArray[np.bool_]


class _Candidates(NamedTuple):
    """The best split of each node.

    Attributes:
        starts: for each node, the index in its row of `goes_right` at which the chosen column's bins begin.
        goes_right: shape (nodes, bins of all drawn columns).
    """

    gains: Floats
    columns: Indices
    starts: Indices
    goes_right: NDArray[np.bool_]


def grow_trees(binned: BinnedRows, sample: Sample, fits: int, random: Generator) -> tuple[Indices, list[LeafSplit]]:
    """Return every row's leaf in each fit's tree, shape (fits, n), and the splits of the first fit's tree.

    The first fit trains on all rows, and becomes the model. The others only serve cross-validation.
    """
    input_count, row_count = binned.bins.shape
    leaves = np.zeros((fits, row_count), np.intp)
    leaf_counts = np.ones(fits, np.intp)
    splits = []
    column_count = int(np.clip(round(_COLUMN_SHARE * input_count), _MIN_COLUMNS, _MAX_COLUMNS))
    sample_indices = sample.fits * row_count + sample.rows  # flat indices into an array of shape (fits, n)
    sampled_bins = binned.bins.take(sample.rows, axis=1)
    for max_splits in _SPLITS_BY_PASS:
        nodes_per_fit = int(leaf_counts.max())  # a fit with fewer leaves has empty nodes, which are never split
        columns = random.permutation(input_count)[:column_count]
        first_node_by_fit = nodes_per_fit * np.arange(fits)
        nodes = leaves + first_node_by_fit[:, None]
        sampled_nodes = nodes.take(sample_indices)
        histograms = [
            _sum_bins(sample, sampled_nodes, fits * nodes_per_fit, sampled_bins[column], binned.widths[column])
            for column in columns
        ]
        # Missing numbers sort below or above all others, at random, so that different splits try both sides.
        is_missing_lowest = bool(random.integers(2))
        best = _find_splits(binned, columns, histograms, sample.least_curvature, is_missing_lowest)

        # Each fit splits its leaves with the largest gains. Right children get the next free leaf numbers.
        gains = best.gains.reshape(fits, nodes_per_fit)
        gain_ranks = (-gains).argsort(axis=1).argsort(axis=1)  # 0 for a fit's largest gain
        is_split = (gains > 0) & (gain_ranks < max_splits)
        split_indices = is_split.cumsum(axis=1) - 1  # numbers each fit's splits in this pass: 0, 1, 2, …
        right_children = leaf_counts[:, None] + split_indices
        leaf_if_right = np.where(is_split, right_children, np.arange(nodes_per_fit))  # an unsplit leaf keeps its rows

        # Record the splits of the first fit, whose node numbers equal its leaf numbers.
        for leaf in np.flatnonzero(is_split[0]).tolist():
            column = int(best.columns[leaf])
            start = best.starts[leaf]
            goes_right = best.goes_right[leaf, start : start + binned.widths[column]]
            splits.append(LeafSplit(leaf, column, goes_right.copy()))
        row_goes_right = _route(binned, best, nodes)
        leaves = np.where(row_goes_right, leaf_if_right.take(nodes), leaves)
        leaf_counts += is_split.sum(axis=1)
    assert leaf_counts.max() <= LEAVES, "a tree has no more leaves than a `Forest` can store"
    return leaves, splits


def _route(binned: BinnedRows, best: _Candidates, nodes: Indices) -> NDArray[np.bool_]:
    """Return whether each row would go right at the best split of its node, shape (fits, n)."""
    row_count = binned.bins.shape[1]
    # Look up binned.bins[column, row], and then best.goes_right[node, start + bin]. Flat indices make that faster.
    column_offsets = best.columns * row_count  # where each node's chosen column starts in the flattened `binned.bins`
    bins = binned.bins.take(column_offsets.take(nodes) + np.arange(row_count))
    node_count, bins_per_node = best.goes_right.shape
    node_offsets = bins_per_node * np.arange(node_count)  # where each node starts in the flattened `best.goes_right`
    first_bins = best.starts + node_offsets
    return np.asarray(best.goes_right.take(first_bins.take(nodes) + bins))


def _sum_bins(sample: Sample, nodes: Indices, node_count: int, bins: Indices, bin_count: int) -> Floats:
    """Return one column's histograms, shape (channels, nodes, bins)."""
    cells = nodes * bin_count + bins
    sums: list[npt.ArrayLike] = [np.bincount(cells, channel, node_count * bin_count) for channel in sample.channels]
    return np.asarray(sums).reshape(-1, node_count, bin_count)


def _find_splits(
    binned: BinnedRows, columns: Indices, histograms: list[Floats], least_curvature: float, is_missing_lowest: bool
) -> _Candidates:
    """Return the splits with the largest second-order gain (Chen and Guestrin, "XGBoost", 2016, equation 7)."""
    totals = histograms[0].sum(axis=2, keepdims=True)  # shape (channels, nodes, 1); any column gives the same totals
    nodes = np.arange(totals.shape[1])
    widths = binned.widths[columns]
    starts = np.cumsum(widths) - widths

    # Order each column's bins. The columns are concatenated along the last axis, where each begins at its `start`.
    # `ranks` has each bin's position on that axis after ordering. A cut at position p sends the column's bins up to p
    # to the left, and `left[:, :, p]` has their summed channels.
    left = np.empty((*totals.shape[:2], widths.sum()))
    ranks = np.empty((len(nodes), widths.sum()), np.intp)
    is_unseen = np.zeros(ranks.shape, bool)
    for column, start, histogram in zip(columns.tolist(), starts.tolist(), histograms, strict=True):
        bin_count = histogram.shape[2]
        column_bins = slice(start, start + bin_count)
        curvatures = histogram[_CURVATURE]
        if binned.is_category[column]:
            # Sort the levels by how they differ from the node as a whole. The node's Newton step would remove
            # curvature × step from a level's residuals. The level's effect is a shrunken Newton step on the remainder.
            expected_residuals = curvatures * totals[_FIRST_RESIDUAL] / (totals[_CURVATURE] + L2_PENALTY)
            level_effects = (histogram[_FIRST_RESIDUAL] - expected_residuals) / (curvatures + _LEVEL_PENALTY)
            order = level_effects.argsort(axis=1)  # shape (nodes, bins): each node has its own order
            ordered = histogram[:, nodes[:, None], order]
            is_unseen[:, column_bins] = curvatures == 0
        else:
            order = np.arange(bin_count)
            if is_missing_lowest:
                order = np.roll(order, 1)  # moves the last bin, of missing values, to the front
            ordered = histogram.take(order, axis=2)
            missing_bin = column_bins.stop - 1
            is_unseen[:, missing_bin] = curvatures[:, -1] == 0
        ordered.cumsum(axis=2, out=left[:, :, column_bins])
        ranks[:, column_bins] = start + order.argsort(axis=-1)

    right = totals - left
    is_allowed = np.minimum(left[_CURVATURE], right[_CURVATURE]) >= least_curvature
    merits = np.where(is_allowed, _measure_merit(left) + _measure_merit(right), 0.0)  # shape (nodes, all bins)
    best_cuts = merits.argmax(axis=1)
    gains = merits[nodes, best_cuts] - _measure_merit(totals)[:, 0]

    # If the node has no rows with a category's level, or with a missing value, that bin goes to the side with the
    # larger summed curvature.
    is_right_heavier = right[_CURVATURE, nodes, best_cuts] > left[_CURVATURE, nodes, best_cuts]
    goes_right = np.where(is_unseen, is_right_heavier[:, None], ranks > best_cuts[:, None])
    column_index = np.searchsorted(starts, best_cuts, "right") - 1  # the column in whose bins each cut lies
    return _Candidates(gains, columns[column_index], starts[column_index], goes_right)


def _measure_merit(sums: Floats) -> Floats:
    """Return G² / (H + λ) for each node and bin, summed over the outputs. G sums residuals, and H curvatures."""
    residuals = sums[_FIRST_RESIDUAL:]  # shape (residual channels, nodes, bins)
    return np.asarray(np.einsum("cnb,cnb->nb", residuals, residuals) / (sums[_CURVATURE] + L2_PENALTY))
