"""Boosted trees as a JSON model of XGBoost (https://xgboost.readthedocs.io/en/stable/tutorials/saving_model.html)."""

import json
from collections.abc import Mapping
from typing import Any

from fedbucket.protocol.settings import Category
from fedbucket.protocol.sums import State
from fedbucket.table_models.trees.model import BoostedTrees
from fedbucket.table_models.trees.nodes import Link, Tree, list_trees
from fedbucket.table_models.trees.state import TreesState
from fedbucket.tables.rows.encoding import Floats

_VERSION = (2, 0, 0)  # the release of XGBoost that defines this format
_NO_PARENT = 2**31 - 1
_NO_CHILD = -1
_CATEGORICAL_SPLIT = 1  # a `split_type`; 0 is a numeric split
_MIN_LEAF_WEIGHT = 1e-6  # SHAP divides by the nodes' weights, so none may be 0
_NAME_REPLACEMENTS = str.maketrans("[]<", "()_")  # XGBoost rejects [, ] and < in feature names


def to_xgboost(model: BoostedTrees, state: State, attributes: Mapping[str, str]) -> bytes:
    """Return the model as XGBoost's JSON. Its inputs are sorted by name, and categories are coded by level index.

    Args:
        state: the model's tensors, with the gains and weights that importances and SHAP values need.
        attributes: texts to store in the file's attributes, beside `levels` and `classes`.
    """
    table = model.table
    num_outputs = len(model.forest.intercept)
    inputs = table.features
    if table.classes:
        centre = 0.0
        scale = -1.0 if table.reverses_outputs else 1.0  # swapping two classes negates the log-odds
    else:  # convert the scores to the target's unit
        centre = model.centre
        scale = model.scale

    # Each exported tree scores one output, so the trees cycle through the outputs. The first cycle holds the intercept.
    intercepts = model.forest.intercept.tolist()
    trees = [_constant_tree(centre + scale * intercept) for intercept in intercepts]
    for tree in list_trees(model):
        for output in range(num_outputs):
            leaf_values = scale * tree.values[:, output]
            trees.append(_convert_tree(tree, leaf_values.tolist(), state))
    for number, converted in enumerate(trees):
        converted["id"] = number
        converted["tree_param"] = {
            "num_nodes": str(len(converted["parents"])),
            "num_feature": str(len(inputs)),
            "num_deleted": "0",
            "size_leaf_vector": "1",
        }

    levels = {name: column.levels for name, column in inputs.items() if isinstance(column, Category)}
    booster = {
        "gbtree_model_param": {"num_parallel_tree": "1", "num_trees": str(len(trees))},
        "iteration_indptr": list(range(0, len(trees) + 1, num_outputs)),
        "tree_info": [number % num_outputs for number in range(len(trees))],
        "trees": trees,
    }
    learner = {
        "attributes": {**attributes, "levels": json.dumps(levels), "classes": json.dumps(table.output_classes)},
        "feature_names": [name.translate(_NAME_REPLACEMENTS) for name in inputs],
        "feature_types": ["c" if name in levels else "float" for name in inputs],
        "gradient_booster": {"name": "gbtree", "model": booster},
        "learner_model_param": {
            "base_score": "0.5" if table.classes else "0",  # for classes, a probability whose logit is 0
            "boost_from_average": "0",
            "num_class": str(num_outputs if num_outputs > 1 else 0),  # 0 for a regression or two classes
            "num_feature": str(len(inputs)),
            "num_target": "1",
        },
        "objective": _describe_objective(len(table.classes)),
    }
    return json.dumps({"learner": learner, "version": _VERSION}).encode()


def _describe_objective(classes: int) -> dict[str, Any]:
    if classes > 2:
        return {"name": "multi:softprob", "softmax_multiclass_param": {"num_class": str(classes)}}
    name = "binary:logistic" if classes else "reg:squarederror"  # a numeric target has 0 classes
    return {"name": name, "reg_loss_param": {"scale_pos_weight": "1"}}


def _constant_tree(value: float) -> dict[str, Any]:
    """Return a tree with a single leaf, which adds `value` to every row's score."""
    fields = _make_blank_nodes(node_weights=[1.0])
    _set_leaf(fields, index=0, value=value)
    return fields


def _make_blank_nodes(node_weights: list[float]) -> dict[str, list[Any]]:
    """Return XGBoost's fields of a tree, with one unconnected node per weight."""
    size = len(node_weights)
    return {
        "left_children": [_NO_CHILD] * size,
        "right_children": [_NO_CHILD] * size,
        "parents": [_NO_PARENT] * size,
        "split_indices": [0] * size,
        "split_conditions": [0.0] * size,
        "split_type": [0] * size,
        "default_left": [0] * size,
        "base_weights": [0.0] * size,
        "loss_changes": [0.0] * size,
        "sum_hessian": node_weights,
        "categories": [],
        "categories_nodes": [],
        "categories_segments": [],
        "categories_sizes": [],
    }


def _set_leaf(fields: dict[str, list[Any]], index: int, value: float) -> None:
    fields["split_conditions"][index] = value  # XGBoost stores a leaf's value in this field
    fields["base_weights"][index] = value


def _convert_tree(tree: Tree, leaf_values: list[float], state: State) -> dict[str, Any]:
    """Return XGBoost's fields of a tree with at least one split.

    Node 0 is the root. The children of split s are the nodes 2s + 1 and 2s + 2: XGBoost expects them side by side.
    """
    links = [Link(0, is_leaf=False)]  # for each exported node, the split or leaf that it stands for
    for node in tree.nodes:
        links += [node.left, node.right]
    child_weights = _reconcile_weights(tree, state)
    root_weight = float(child_weights[0].sum())
    fields = _make_blank_nodes([root_weight, *child_weights.ravel().tolist()])

    for index, link in enumerate(links):
        if link.is_leaf:
            _set_leaf(fields, index, leaf_values[link.number])
            continue
        node = tree.nodes[link.number]
        left = 2 * link.number + 1
        right = left + 1
        fields["left_children"][index] = left
        fields["right_children"][index] = right
        fields["parents"][left] = index
        fields["parents"][right] = index
        fields["split_indices"][index] = node.column
        fields["split_conditions"][index] = node.threshold or 0.0  # a categorical split has no threshold
        fields["default_left"][index] = int(node.missing_goes_left)
        fields["loss_changes"][index] = float(TreesState(state).gains[tree.number, link.number])
        if node.threshold is None:  # a category
            fields["split_type"][index] = _CATEGORICAL_SPLIT
            fields["categories_nodes"].append(index)
            fields["categories_segments"].append(len(fields["categories"]))
            fields["categories_sizes"].append(len(node.right_levels))
            fields["categories"] += node.right_levels
    return fields


def _reconcile_weights(tree: Tree, state: State) -> Floats:
    """Return the weights (summed Hessians) of each split's two children, shape (splits, 2).

    SHAP needs a node's weight to equal the sum of its children's weights. The stored weights were measured in different
    rounds and do not add up, so each inner node's weight is recomputed from its leaves.
    """
    weights = TreesState(state).side_weights[tree.number, : len(tree.nodes)].copy()
    for split in reversed(range(len(tree.nodes))):  # children before their parents
        node = tree.nodes[split]
        for side, child in enumerate((node.left, node.right)):
            if child.is_leaf:
                weights[split, side] = max(weights[split, side], _MIN_LEAF_WEIGHT)
            else:
                weights[split, side] = weights[child.number].sum()
    return weights
