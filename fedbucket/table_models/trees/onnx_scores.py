"""Boosted trees in an ONNX graph, as one `TreeEnsemble` node."""

from collections import defaultdict
from typing import Any

import numpy as np
from onnx import TensorProto, numpy_helper

from fedbucket.learners.prediction.onnx_graph import Graph
from fedbucket.protocol.settings import Category, Date, Numeric
from fedbucket.table_models.trees.binning import LARGEST
from fedbucket.table_models.trees.model import BoostedTrees
from fedbucket.table_models.trees.nodes import Link, Node, Tree, list_trees
from fedbucket.table_models.use.onnx_export import within_agreed_range

# The node modes of ONNX's TreeEnsemble.
_BRANCH_LT = 1
_BRANCH_MEMBER = 6
_ML_OPSET = 5  # the first version with TreeEnsemble
_TENSOR_ATTRIBUTE_TYPES = {
    "nodes_splits": np.float64,
    "leaf_weights": np.float64,
    "membership_values": np.float64,
    "nodes_modes": np.uint8,
}
_ONLY_LEAF = Link(0, is_leaf=True)
_DUMMY_SPLIT = Node(
    column=0, threshold=-LARGEST, right_levels=(), missing_goes_left=False, left=_ONLY_LEAF, right=_ONLY_LEAF
)


def tree_scores(graph: Graph, model: BoostedTrees, parsed: dict[str, str]) -> str:
    """Add the trees to the graph, and return the name of their scores: class logits, or a regression's values.

    Args:
        parsed: for each input column, the name of its parsed values in the graph.
    """
    outputs = len(model.forest.intercept)
    trees = list(list_trees(model))
    if not trees:  # ONNX needs a tree with a split, so add one that always gives 0
        trees = [Tree(number=0, nodes=[_DUMMY_SPLIT], values=np.zeros((1, outputs)))]
    attributes: defaultdict[str, list[Any]] = defaultdict(list)
    for tree in trees:
        for output in range(outputs):  # an ONNX leaf has only one output, so the tree is repeated for each
            _add_tree(attributes, tree, output)
    tensor_attributes = {
        name: numpy_helper.from_array(np.array(attributes[name], dtype))
        for name, dtype in _TENSOR_ATTRIBUTE_TYPES.items()
        if name in attributes  # there are no "membership_values" unless a tree splits on a category
    }

    inputs = [graph.as_column(_as_input(graph, column, parsed[name])) for name, column in model.table.features.items()]
    graph.ml_opset = _ML_OPSET
    rows = graph.op("Concat", *inputs, axis=1)
    all_attributes = dict(attributes) | tensor_attributes
    sums = graph.op("TreeEnsemble", rows, domain="ai.onnx.ml", n_targets=outputs, **all_attributes)
    scores = graph.op("Add", sums, model.forest.intercept)
    if not model.table.classes:  # a regression: convert to the units of the target
        return graph.op("Add", graph.op("Mul", scores, model.scale), model.centre)
    if outputs == 1:
        # Broadcasting turns each score s into the logits (0, s) of the two classes.
        return graph.op("Mul", scores, [0.0, 1.0])
    return scores


def _add_tree(attributes: defaultdict[str, list[Any]], tree: Tree, output: int) -> None:
    """Append a tree's nodes, and its leaf values for one output, to the attributes of `TreeEnsemble`."""
    first_node = len(attributes["nodes_modes"])
    first_leaf = len(attributes["leaf_weights"])
    attributes["tree_roots"].append(first_node)
    attributes["leaf_weights"] += tree.values[:, output].tolist()
    attributes["leaf_targetids"] += [output] * len(tree.values)
    for node in tree.nodes:
        is_category = node.threshold is None
        attributes["nodes_featureids"].append(node.column)
        attributes["nodes_modes"].append(_BRANCH_MEMBER if is_category else _BRANCH_LT)
        attributes["nodes_splits"].append(node.threshold or 0.0)  # unused for a category
        attributes["nodes_missing_value_tracks_true"].append(int(node.missing_goes_left and not is_category))
        if is_category:
            attributes["membership_values"] += [*node.right_levels, np.nan]  # NaN ends a node's set of levels
            children = (node.right, node.left)  # the test "is in right_levels" is true for the right child
        else:
            children = (node.left, node.right)
        for branch, child in zip(("true", "false"), children, strict=True):
            attributes[f"nodes_{branch}leafs"].append(int(child.is_leaf))
            offset = first_leaf if child.is_leaf else first_node
            attributes[f"nodes_{branch}nodeids"].append(offset + child.number)


def _as_input(graph: Graph, column: Numeric | Category | Date, values: str) -> str:
    """Convert the graph's tensor named `values` to float64, and return the name of the result.

    A category keeps its level indices. Numbers are first clipped and rounded to float32, as in training, so that they
    fall on the same side of each threshold.
    """
    if not isinstance(column, Category):
        values, missing = within_agreed_range(graph, column, values, fill=0.0)
        # Clip as `binning.as_float32` does, so that no value reaches ±LARGEST, the thresholds that stand for ±∞.
        clipped = graph.op("Clip", values, -LARGEST / 2, LARGEST / 2)
        values = graph.op("Where", missing, np.nan, clipped)
        values = graph.op("Cast", values, to=TensorProto.FLOAT)
    return graph.op("Cast", values, to=TensorProto.DOUBLE)
