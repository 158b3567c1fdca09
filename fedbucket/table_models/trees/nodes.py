"""Convert boosted trees to linked nodes with thresholds, for the exports to ONNX and XGBoost.

A `Forest` instead stores each tree as a list of splits on bins. Split s divides a numbered leaf: the left child keeps
that number, and the right child gets the number s + 1.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category
from fedbucket.table_models.trees.binning import LARGEST, bin_rows
from fedbucket.table_models.trees.forest import UNUSED
from fedbucket.table_models.trees.model import BoostedTrees
from fedbucket.tables.rows.encoding import Floats


class Link(NamedTuple):
    """A child of a node: a split or a leaf, by its number in the tree."""

    number: int
    is_leaf: bool


class Node(NamedTuple):
    """One split. A numeric value goes left if it is below the threshold.

    Attributes:
        column: the index of the input.
        threshold: None for a category.
        right_levels: the indices of a category's levels that go right. The last index stands for unlisted levels.
        missing_goes_left: whether a missing number or an unlisted level goes left.
    """

    column: int
    threshold: float | None
    right_levels: tuple[int, ...]
    missing_goes_left: bool
    left: Link
    right: Link


class Tree(NamedTuple):
    """A tree with at least one split. The first node is its root.

    Attributes:
        number: the tree's index in the forest.
        values: the leaves' values, shape (leaves, outputs).
    """

    number: int
    nodes: list[Node]
    values: Floats


def list_trees(model: BoostedTrees) -> Iterator[Tree]:
    """Yield the model's trees. A row's leaf values and the forest's intercept add up to its score."""
    forest = model.forest
    inputs = model.table.features.values()
    numeric_indices = [index for index, column in enumerate(inputs) if not isinstance(column, Category)]
    cuts = dict(zip(numeric_indices, model.cuts, strict=True))  # the boundaries between each numeric input's bins
    missing_bins = _find_missing_bins(model)
    for tree, columns in enumerate(forest.columns):
        split_count = np.count_nonzero(columns != UNUSED)  # `columns` has each split's input, then UNUSED as padding
        divided_leaves = forest.leaves[tree, :split_count].tolist()
        nodes = []
        for split, column in enumerate(columns[:split_count].tolist()):
            goes_right = forest.goes_right(tree, split, forest.bins[column])  # one Boolean per bin of the input
            threshold: float | None = None
            right_levels: tuple[int, ...] = ()
            if column in cuts:
                threshold = _find_threshold(cuts[column], goes_right[:-1])  # the last bin holds missing values
            else:
                right_levels = tuple(np.flatnonzero(goes_right).tolist())
            missing_goes_left = not goes_right[missing_bins[column]]
            left = _find_child(divided_leaves, split, leaf=divided_leaves[split])
            right = _find_child(divided_leaves, split, leaf=split + 1)  # split s creates leaf s + 1
            nodes.append(Node(column, threshold, right_levels, missing_goes_left, left, right))
        if nodes:
            yield Tree(tree, nodes, model.leaf_values[tree, : len(nodes) + 1])


def _find_missing_bins(model: BoostedTrees) -> list[int]:
    """Return the bin of a missing value in each input."""
    empty_row: dict[str, NDArray[Any]] = {}
    for name, column in model.table.features.items():
        if isinstance(column, Category):
            unlisted_level = len(column.levels)  # the index after the last listed level
            empty_row[name] = np.array([unlisted_level])
        else:
            empty_row[name] = np.array([np.nan])
    return [int(bins[0]) for bins in bin_rows(model.table, model.cuts, empty_row)]


def _find_threshold(cuts: Floats, goes_right: np.ndarray) -> float:
    """Return the boundary between the last bin that goes left and the first bin that goes right."""
    edges = [-LARGEST, *cuts.tolist(), LARGEST]
    left_bin_count = np.count_nonzero(~goes_right)
    return float(edges[left_bin_count])


def _find_child(divided_leaves: list[int], split: int, leaf: int) -> Link:
    """Return the child of `split` that has the leaf number `leaf`: the next split of that leaf, or the leaf itself.

    Args:
        divided_leaves: for each split of the tree, the number of the leaf that it divides.
    """
    for later_split in range(split + 1, len(divided_leaves)):
        if divided_leaves[later_split] == leaf:
            return Link(later_split, is_leaf=False)
    return Link(leaf, is_leaf=True)
