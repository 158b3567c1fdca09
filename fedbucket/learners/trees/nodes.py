"""Boosted trees as linked nodes with thresholds, the form that other tools take."""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from fedbucket.learners.trees.binning import LARGEST, bin_rows
from fedbucket.learners.trees.forest import UNUSED
from fedbucket.learners.trees.model import BoostedTrees
from fedbucket.protocol.settings import Category
from fedbucket.tables.rows.encoding import Floats


class Link(NamedTuple):
    """A child of a node: a split or a leaf, by its number in the tree."""

    number: int
    is_leaf: bool


class Node(NamedTuple):
    """One split. A number goes left if it is below the threshold.

    Attributes:
        column: its place among the inputs.
        threshold: None for a category.
        right_levels: of a category, the indices of the levels that go right. The last index stands for all others.
        missing_goes_left: for a missing number, or any other level.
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
        number: in the forest.
        values: of its leaves, shape (leaves, outputs).
    """

    number: int
    nodes: list[Node]
    values: Floats


def list_trees(model: BoostedTrees) -> Iterator[Tree]:
    """Yield the model's trees. Their leaves and the forest's intercept add up to `BoostedTrees.scores`."""
    forest = model.forest
    inputs = model.table.features
    are_categories = [isinstance(column, Category) for column in inputs.values()]
    cuts = dict(zip(np.flatnonzero(np.logical_not(are_categories)).tolist(), model.cuts, strict=True))
    absent = {
        name: np.array([len(column.levels) if isinstance(column, Category) else np.nan])
        for name, column in inputs.items()
    }
    missing_bins = [int(bins[0]) for bins in bin_rows(model.table, model.cuts, absent)]
    for tree, columns in enumerate(forest.columns):
        leaves = forest.leaves[tree, : np.count_nonzero(columns != UNUSED)].tolist()
        nodes = []
        for split, column in enumerate(columns[: len(leaves)].tolist()):
            goes_right = forest.goes_right(tree, split, forest.bins[column])
            threshold: float | None = None
            levels: tuple[int, ...] = ()
            if column in cuts:
                threshold = _find_threshold(cuts[column], goes_right[:-1])
            else:
                levels = tuple(np.flatnonzero(goes_right).tolist())
            children = (_follow(leaves, split, leaf) for leaf in (leaves[split], split + 1))
            nodes.append(Node(column, threshold, levels, not goes_right[missing_bins[column]], *children))
        if nodes:
            yield Tree(tree, nodes, model.leaf_values[tree, : len(nodes) + 1])


def _find_threshold(cuts: Floats, goes_right: np.ndarray) -> float:
    edges = [-LARGEST, *cuts.tolist(), LARGEST]
    return float(edges[np.count_nonzero(~goes_right)])


def _follow(leaves: list[int], split: int, leaf: int) -> Link:
    """Return the next split of a leaf, or the leaf itself."""
    if leaf in leaves[split + 1 :]:
        return Link(leaves.index(leaf, split + 1), is_leaf=False)
    return Link(leaf, is_leaf=True)
