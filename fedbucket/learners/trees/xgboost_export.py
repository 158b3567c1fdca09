"""Boosted trees as a JSON model of XGBoost (https://xgboost.readthedocs.io/en/stable/tutorials/saving_model.html)."""

import json
from collections.abc import Mapping
from typing import Any

import numpy as np

from fedbucket.learners.trees.model import BoostedTrees
from fedbucket.learners.trees.nodes import Link, Tree, list_trees
from fedbucket.protocol.settings import Category
from fedbucket.protocol.sums import State

_VERSION = (2, 0, 0)  # whose format this is
_NO_PARENT = 2**31 - 1
_FORBIDDEN = str.maketrans("[]<", "()_")  # in XGBoost's feature names


def to_xgboost(model: BoostedTrees, state: State, attributes: Mapping[str, str]) -> bytes:
    """Return the model's file. Inputs are in the order of their names, and a category is the index of its level.

    Args:
        state: the model's tensors, with the gains and weights that importances and SHAP values need.
        attributes: texts to store with it, beside `levels` and `classes`.
    """
    table = model.table
    outputs = len(model.forest.intercept)
    inputs = model.table.features
    centre, scale = (0.0, 1.0) if table.classes else (model.centre, model.scale)
    if table.reverses_outputs:
        scale = -1.0  # the log-odds of the other class
    trees = [_constant_tree(centre + scale * value) for value in model.forest.intercept.tolist()]
    for tree in list_trees(model):
        trees += [_convert(tree, (scale * tree.values[:, output]).tolist(), state) for output in range(outputs)]
    for number, converted in enumerate(trees):
        size = {"num_nodes": str(len(converted["parents"])), "num_feature": str(len(inputs))}
        converted |= {"id": number, "tree_param": size | {"num_deleted": "0", "size_leaf_vector": "1"}}
    levels = {name: column.levels for name, column in inputs.items() if isinstance(column, Category)}
    booster = {
        "gbtree_model_param": {"num_parallel_tree": "1", "num_trees": str(len(trees))},
        "iteration_indptr": list(range(0, len(trees) + 1, outputs)),
        "tree_info": [number % outputs for number in range(len(trees))],
        "trees": trees,
    }
    learner = {
        "attributes": {**attributes, "levels": json.dumps(levels), "classes": json.dumps(table.output_classes)},
        "feature_names": [name.translate(_FORBIDDEN) for name in inputs],
        "feature_types": ["c" if name in levels else "float" for name in inputs],
        "gradient_booster": {"name": "gbtree", "model": booster},
        "learner_model_param": {
            "base_score": "0.5" if table.classes else "0",  # for classes, a probability whose logit is 0
            "boost_from_average": "0",
            "num_class": str(outputs if outputs > 1 else 0),
            "num_feature": str(len(inputs)),
            "num_target": "1",
        },
        "objective": _describe_objective(len(table.classes)),
    }
    return json.dumps({"learner": learner, "version": _VERSION}).encode()


def _describe_objective(classes: int) -> dict[str, Any]:
    if classes > 2:
        return {"name": "multi:softprob", "softmax_multiclass_param": {"num_class": str(classes)}}
    return {"name": "binary:logistic" if classes else "reg:squarederror", "reg_loss_param": {"scale_pos_weight": "1"}}


def _constant_tree(value: float) -> dict[str, Any]:
    return _convert(Tree(0, [], np.zeros((1, 1))), [value], {})


def _convert(tree: Tree, values: list[float], state: State) -> dict[str, Any]:
    """Return one tree. The children of split s are the nodes 2s + 1 and 2s + 2: XGBoost expects them side by side."""
    links = [Link(0, not tree.nodes), *(child for node in tree.nodes for child in (node.left, node.right))]
    places = {link.number: place for place, link in enumerate(links) if not link.is_leaf}
    if tree.nodes:
        weights = state["model.weights"][tree.number, : len(tree.nodes)].copy()
    else:
        weights = np.ones((0, 2))
    for split in reversed(range(len(tree.nodes))):  # measured in different steps, but SHAP needs them to add up
        for side, child in enumerate((tree.nodes[split].left, tree.nodes[split].right)):
            weights[split, side] = max(weights[split, side], 1e-6) if child.is_leaf else weights[child.number].sum()
    nodes = [None if link.is_leaf else tree.nodes[link.number] for link in links]
    linked = list(zip(links, nodes, strict=True))
    categorical = [(place, node.right_levels) for place, node in enumerate(nodes) if node and node.threshold is None]
    sizes = [len(levels) for _, levels in categorical]
    return {
        "left_children": [2 * link.number + 1 if node else -1 for link, node in linked],
        "right_children": [2 * link.number + 2 if node else -1 for link, node in linked],
        "parents": [_NO_PARENT, *(places[child // 2] for child in range(len(links) - 1))],
        "split_indices": [node.column if node else 0 for node in nodes],
        "split_conditions": [(node.threshold or 0.0) if node else values[link.number] for link, node in linked],
        "split_type": [int(node is not None and node.threshold is None) for node in nodes],
        "default_left": [int(node is not None and node.missing_goes_left) for node in nodes],
        "base_weights": [0.0 if node else values[link.number] for link, node in linked],
        "loss_changes": [
            float(state["model.gains"][tree.number, link.number]) if node else 0.0 for link, node in linked
        ],
        "sum_hessian": [float(weights[:1].sum()) or 1.0, *weights.ravel().tolist()],
        "categories": [level for _, levels in categorical for level in levels],
        "categories_nodes": [place for place, _ in categorical],
        "categories_segments": np.cumsum([0, *sizes])[:-1].tolist(),
        "categories_sizes": sizes,
    }
