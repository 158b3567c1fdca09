"""The parent's choice of one tree's next splits, from the total of the clients' histograms.

An *open* node is a leaf that may be split now. For each open node and bin, a histogram has several *channels*: the
summed residuals, the summed *curvatures* (second derivatives of the loss; only for classification) and the number of
rows. A candidate split puts a column's bins in some order, and sends those up to a *cut* to the left.

`outputs` is the number of scores that a tree predicts. Residuals and curvatures each have one channel per output.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.table_models.trees.forest import Indices
from fedbucket.table_models.trees.schedule import SPLITS_PER_LEVEL
from fedbucket.tables.rows.encoding import Floats

SMALLEST_LEAF = 10  # rows
_RIDGE = 5.0  # the penalty on a leaf's value, in units of curvature
_CATEGORY_RIDGE = 10.0  # shrinks the mean residuals by which a category's levels are sorted
# Each class's residuals sort a category's levels differently. Only this many orders are tried: those of the classes
# with the largest residuals.
_CLASS_ORDERS = 3
_MIN_GAIN = 1e-9
_ROWS = -1  # the channel that counts rows


class NodeSplit(NamedTuple):
    """The best split of an open node.

    Attributes:
        place: the index of the split's column in the `histograms` of `choose_splits`.
        goes_right: shape (bins,): whether each bin of that column goes to the right.
        values: shape (2, outputs): each side's Newton step.
        own_value: shape (outputs,): the node's Newton step.
        residuals: shape (2, outputs): each side's sum of residuals.
        weights: each side's curvature, averaged over the outputs.
    """

    node: int
    place: int
    gain: float
    goes_right: NDArray[np.bool_]
    values: Floats
    own_value: Floats
    residuals: Floats
    weights: Floats


def choose_splits(histograms: Sequence[Floats], are_categories: Sequence[bool], outputs: int) -> list[NodeSplit]:
    """Return the splits with the largest gains, at most one per node.

    Args:
        histograms: one for each column on which the tree may split, shape (channels, nodes, bins).
    """
    totals = histograms[0].sum(axis=2)  # shape (channels, nodes); every column has the same totals
    nodes = np.flatnonzero(totals[_ROWS] >= 2 * SMALLEST_LEAF)  # enough rows for two leaves
    best: dict[int, NodeSplit] = {}
    for place, (histogram, is_category) in enumerate(zip(histograms, are_categories, strict=True)):
        sums = histogram[:, nodes]
        for order, left in _list_candidates(sums, is_category, outputs):
            gains = _measure_gains(totals[:, nodes, None], left, outputs)
            best_cuts = gains.argmax(axis=1).tolist()
            # `totals` covers all nodes, and is indexed by `node`. The other arrays cover only `nodes`, by `index`.
            for index, (node, cut) in enumerate(zip(nodes.tolist(), best_cuts, strict=True)):
                gain = float(gains[index, cut])
                gain_to_beat = best[node].gain if node in best else _MIN_GAIN
                if gain > gain_to_beat:
                    left_sums = left[:, index, cut]
                    sides = np.column_stack([left_sums, totals[:, node] - left_sums])
                    goes_right = _assign_sides(order[index], cut, sums[_ROWS, index], sides[_ROWS], is_category)
                    best[node] = _make_split(node, place, gain, goes_right, sides, outputs)
    return sorted(best.values(), key=lambda split: (-split.gain, split.node))[:SPLITS_PER_LEVEL]


def _measure_gains(totals: Floats, left: Floats, outputs: int) -> Floats:
    """Return the gain of every cut, shape (nodes, cuts); 0 if a side has too few rows."""
    right = totals - left
    gains = _measure_merit(left, outputs) + _measure_merit(right, outputs) - _measure_merit(totals, outputs)
    smaller_side = np.minimum(left[_ROWS], right[_ROWS])
    return np.where(smaller_side >= SMALLEST_LEAF, gains, 0.0)


def _list_candidates(sums: Floats, is_category: bool, outputs: int) -> Iterator[tuple[Indices, Floats]]:
    """Yield orders of the bins, shape (nodes, bins), each with the sums to the left of every cut."""
    if not sums.size:  # no node has enough rows to be split
        return
    if is_category:
        yield from _list_category_candidates(sums, outputs)
    else:
        yield from _list_numeric_candidates(sums)


def _list_category_candidates(sums: Floats, outputs: int) -> Iterator[tuple[Indices, Floats]]:
    """Yield the candidates of a category, whose levels are sorted by one class's mean residual at a time."""
    residuals, curvatures = _split_channels(sums, outputs)
    means = residuals / (curvatures + _CATEGORY_RIDGE)  # shape (classes, nodes, levels)
    # In each node, rank the classes by the loss that one leaf per level would remove.
    class_merits = (residuals * means).sum(axis=2)
    ranked_classes = np.argsort(-class_merits, axis=0, kind="stable")[:_CLASS_ORDERS]
    for class_of_node in ranked_classes:  # each node's best class, then each node's second best, and so on
        level_means = means[class_of_node, np.arange(len(class_of_node))]
        order = np.argsort(level_means, axis=1, kind="stable")
        ordered_sums = np.take_along_axis(sums, order[None], axis=2)
        yield order, ordered_sums.cumsum(axis=2)


def _list_numeric_candidates(sums: Floats) -> Iterator[tuple[Indices, Floats]]:
    """Yield the candidates of a numeric column, without the bins that are empty in every node."""
    used_bins = np.flatnonzero(sums[_ROWS].any(axis=0))
    order = np.broadcast_to(used_bins, (sums.shape[1], len(used_bins)))
    yield order, sums[:, :, used_bins].cumsum(axis=2)
    has_missing_values = sums[_ROWS, :, -1].any()  # the last bin holds them
    if has_missing_values:
        # Also try the missing values' bin first instead of last, so that they can join either side.
        yield np.roll(order, 1, axis=1), sums[:, :, np.roll(used_bins, 1)].cumsum(axis=2)


def _assign_sides(order: Indices, cut: int, rows: Floats, side_rows: Floats, is_category: bool) -> NDArray[np.bool_]:
    """Return whether each bin goes right.

    If the node has no rows with a category's level, or with a missing value, that bin joins the side with more rows.

    Args:
        cut: the position in `order` of the last bin that goes left.
        rows: the node's number of rows in each bin.
        side_rows: the numbers of rows on the left and on the right.
    """
    goes_right = np.ones(len(rows), bool)
    left_rows, right_rows = side_rows
    larger_is_right = right_rows > left_rows
    left = order[: cut + 1]
    goes_right[left] = False
    if is_category:
        return np.where(rows > 0, goes_right, larger_is_right)
    # A numeric split is a threshold, so the empty bins below it must go left too, although `order` may omit them.
    missing_bin = len(rows) - 1  # the last bin holds the missing values
    last_left = left[left < missing_bin].max(initial=-1)  # −1 if only the missing values go left
    goes_right[: last_left + 1] = False
    if not rows[missing_bin]:
        goes_right[missing_bin] = larger_is_right
    return goes_right


def _make_split(
    node: int, place: int, gain: float, goes_right: NDArray[np.bool_], sides: Floats, outputs: int
) -> NodeSplit:
    residuals, curvatures = _split_channels(sides, outputs)  # both of shape (outputs, 2 sides)
    own_value = residuals.sum(axis=1) / (curvatures.sum(axis=1) + _RIDGE)
    values = (residuals / (curvatures + _RIDGE)).T
    return NodeSplit(node, place, gain, goes_right, values, own_value, residuals.T, weights=curvatures.mean(axis=0))


def _split_channels(sums: Floats, outputs: int) -> tuple[Floats, Floats]:
    """Return the residuals and curvatures in the channels of a sum.

    A regression has only the channels (residuals, rows). Each of its rows has the curvature 1, so the row count is
    read as the curvature.
    """
    return sums[:outputs], np.maximum(sums[outputs : 2 * outputs], 0)


def _measure_merit(sums: Floats, outputs: int) -> Floats:
    """Return twice the loss that a leaf's Newton step would remove."""
    residuals, curvatures = _split_channels(sums, outputs)  # both of shape (outputs, …)
    return np.asarray((residuals**2 / (curvatures + _RIDGE)).sum(axis=0))
