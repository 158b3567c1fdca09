"""Convert locally fitted trees to and from the tensors of a model file. `Forest` describes the arrays.

Unlike in a global model, the tensors' shapes do not depend on a study's number of rounds.
"""

import numpy as np

from fedbucket.learners.prediction.table_model import check_tensors
from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.settings import Category
from fedbucket.table_models.trees.forest import UNUSED, Forest, Indices, count_words
from fedbucket.table_models.trees.model import BoostedTrees, count_bins
from fedbucket.table_models.trees.schedule import SPLITS
from fedbucket.tables.rows.encoding import Floats

_FOREST_FIELDS = ("columns", "leaves", "sides", "increments", "intercept")


def dump_trees(model: BoostedTrees) -> dict[str, Floats]:
    """Return the tensors that `read_trees` reads."""
    tensors = {name: getattr(model.forest, name).astype(np.float64) for name in _FOREST_FIELDS}
    return tensors | {"cuts": model.cuts, "target": np.array([model.centre, model.scale])}


def read_trees(file: TableModelFile, source: str) -> BoostedTrees:
    """Return the trees in a file's tensors; raises InvalidTensorFile if they are damaged."""
    table = file.table
    state = file.state
    for name in ("columns", "cuts"):
        is_matrix = name in state and state[name].ndim == 2
        if not is_matrix:
            raise InvalidTensorFile(f"{source} is damaged: expected trees, with the matrices 'columns' and 'cuts'")

    bins = count_bins(table, state["cuts"])
    expected_trees = max(len(state["columns"]), 1)  # at least one, so that a file without trees fails the shape check
    split_shape = (expected_trees, SPLITS)
    outputs = len(table.classes) if len(table.classes) > 2 else 1  # a binary or numeric target has one score
    numeric_inputs = sum(not isinstance(column, Category) for column in table.features.values())
    shapes: dict[str, tuple[int, ...]] = {
        "columns": split_shape,  # the input that each split tests, or `UNUSED` if the split was not made
        "leaves": split_shape,  # the leaf that each split divides
        "sides": (*split_shape, count_words(bins)),  # one bit per bin, set if the bin goes right; packed into words
        "increments": (*split_shape, 2, outputs),  # what the left and the right side add to the scores
        "intercept": (outputs,),
        "cuts": (numeric_inputs, state["cuts"].shape[1]),  # the edges between each numeric input's bins
        "target": (2,),  # its centre and scale
    }
    check_tensors(file, shapes, source)

    limits: dict[str, tuple[int, int | Indices]] = {
        "columns": (UNUSED, len(bins) - 1),
        "leaves": (0, np.arange(SPLITS)),  # before split s, a tree has the leaves 0 to s
        "sides": (0, 2**53),  # bit masks, up to the limit of exact integers in float64
    }
    for name, (low, high) in limits.items():
        is_out_of_range = (state[name] < low) | (state[name] > high)
        if is_out_of_range.any():
            raise InvalidTensorFile(f"{source} is damaged: the trees' {name!r} are out of range")

    columns = state["columns"].astype(np.intp)
    leaves = state["leaves"].astype(np.intp)
    steps = np.zeros(split_shape, np.intp)  # the step that made each split is not stored: only fitting needs it
    sides = state["sides"].astype(np.uint64)
    forest = Forest(bins, columns, leaves, steps, sides, state["increments"], state["intercept"])
    centre, scale = state["target"].tolist()
    return BoostedTrees(table, forest, state["cuts"], centre, scale)
