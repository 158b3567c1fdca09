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

from fedbucket.table_models.trees.forest import LEAVES, Indices
from fedbucket.tables.rows.encoding import Floats

L2_PENALTY = 3.0  # the ridge penalty on a leaf's value, in units of curvature

_SPLITS_BY_PASS = (1, 2, 4, 6, 6, 6, 6)  # the maximum number of leaves that each pass splits
_COLUMN_SHARE = 0.5  # each pass of splits chooses among this random share of the inputs
_MIN_COLUMNS = 3
_MAX_COLUMNS = 32
# Shrinks the effects by which a category's levels are sorted, so that rare levels do not end up at either extreme.
_LEVEL_PENALTY = 10.0
_CACHED_BINS = 16_000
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
        goes_right: the side of each bin of the node's chosen column, shape (nodes, bins of the widest drawn column).
    """

    gains: Floats
    columns: Indices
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
            goes_right = best.goes_right[leaf, : binned.widths[column]]
            splits.append(LeafSplit(leaf, column, goes_right.copy()))
        row_goes_right = _route(binned, best, nodes)
        leaves = np.where(row_goes_right, leaf_if_right.take(nodes), leaves)
        leaf_counts += is_split.sum(axis=1)
    assert leaf_counts.max() <= LEAVES, "a tree has no more leaves than a `Forest` can store"
    return leaves, splits


def _route(binned: BinnedRows, best: _Candidates, nodes: Indices) -> NDArray[np.bool_]:
    """Return whether each row would go right at the best split of its node, shape (fits, n)."""
    row_count = binned.bins.shape[1]
    # Look up binned.bins[column, row], and then best.goes_right[node, bin]. Flat indices make that faster.
    column_offsets = best.columns * row_count  # where each node's chosen column starts in the flattened `binned.bins`
    bins = binned.bins.take(column_offsets.take(nodes) + np.arange(row_count))
    _, bins_per_node = best.goes_right.shape
    return np.asarray(best.goes_right.take(bins_per_node * nodes + bins))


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
    # A cut at position p sends the column's bins up to p to the left, and `left[:, :, p]` has their summed channels.
    left = np.empty((*totals.shape[:2], widths.sum()))
    level_orders = {}
    for index, (start, histogram) in enumerate(zip(starts.tolist(), histograms, strict=True)):
        ordered = histogram
        if binned.is_category[columns[index]]:
            level_orders[index] = _order_levels(histogram, totals)
            ordered = histogram[:, nodes[:, None], level_orders[index]]
        elif is_missing_lowest:
            ordered = np.concatenate([histogram[:, :, -1:], histogram[:, :, :-1]], axis=2)
        ordered.cumsum(axis=2, out=left[:, :, start : start + histogram.shape[2]])

    best_cuts, merits = _find_best_cuts(left, totals, least_curvature)
    chosen = np.searchsorted(starts, best_cuts, "right") - 1  # the column in whose bins each cut lies

    # Find each bin's position in the chosen column's order, and whether the node has no row with that level or with a
    # missing value. Such an unseen bin goes to the side with the larger summed curvature.
    ranks = (np.arange(widths.max()) + is_missing_lowest) % widths[chosen, None]
    is_unseen = np.zeros(ranks.shape, bool)
    last_curvatures = np.array([histogram[_CURVATURE, :, -1] for histogram in histograms])
    is_unseen[nodes, widths[chosen] - 1] = last_curvatures[chosen, nodes] == 0
    for index, order in level_orders.items():
        uses_column = chosen == index
        ranks[uses_column, : widths[index]] = order[uses_column].argsort(axis=1)
        is_unseen[uses_column, : widths[index]] = histograms[index][_CURVATURE, uses_column] == 0
    left_curvatures = left[_CURVATURE, nodes, best_cuts]
    is_right_heavier = totals[_CURVATURE, :, 0] - left_curvatures > left_curvatures
    goes_right = np.where(is_unseen, is_right_heavier[:, None], ranks > (best_cuts - starts[chosen])[:, None])
    return _Candidates(merits - _measure_merit(totals)[:, 0], columns[chosen], goes_right)


def _order_levels(histogram: Floats, totals: Floats) -> Indices:
    """Sort a category's levels by how they differ from each node as a whole; shape (nodes, bins)."""
    # The node's Newton step would remove curvature × step from a level's residuals. The level's effect is a shrunken
    # Newton step on the remainder.
    curvatures = histogram[_CURVATURE]
    expected_residuals = curvatures * totals[_FIRST_RESIDUAL] / (totals[_CURVATURE] + L2_PENALTY)
    level_effects = (histogram[_FIRST_RESIDUAL] - expected_residuals) / (curvatures + _LEVEL_PENALTY)
    return np.asarray(level_effects.argsort(axis=1))


def _find_best_cuts(left: Floats, totals: Floats, least_curvature: float) -> tuple[Indices, Floats]:
    """Return each node's best cut, and the merit of its two sides. Few nodes at a time stay in the CPU's cache."""
    _, node_count, bin_count = left.shape
    cuts = np.empty(node_count, np.intp)
    best_merits = np.empty(node_count)
    step = max(1, _CACHED_BINS // bin_count)
    for start in range(0, node_count, step):
        part = slice(start, start + step)
        right = totals[:, part] - left[:, part]
        merits = _measure_merit(left[:, part])
        merits += _measure_merit(right)
        merits *= np.minimum(left[_CURVATURE, part], right[_CURVATURE]) >= least_curvature
        cuts[part] = merits.argmax(axis=1)
        best_merits[part] = merits[np.arange(len(merits)), cuts[part]]
    return cuts, best_merits


def _measure_merit(sums: Floats) -> Floats:
    """Return G² / (H + λ) for each node and bin, summed over the outputs. G sums residuals, and H curvatures."""
    residuals = sums[_FIRST_RESIDUAL:]  # shape (residual channels, nodes, bins)
    return np.asarray(np.einsum("cnb,cnb->nb", residuals, residuals) / (sums[_CURVATURE] + L2_PENALTY))
