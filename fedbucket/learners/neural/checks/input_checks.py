"""Check that a PyTorch model's data are small (`tasks.input_scale`), or that its `Standardize` can be fitted."""

import warnings
from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Embedding, EmbeddingBag, Module
from torch.utils.data import Subset, TensorDataset

from fedbucket.client.privacy.bounded_step import INPUTS
from fedbucket.learners.neural.data.collation import load_row
from fedbucket.learners.neural.data.script_data import NestedTensorDataset
from fedbucket.learners.neural.data.structures import call_model, list_tensors, ungroup_rows
from fedbucket.learners.neural.generators import keep_generators
from fedbucket.learners.neural.per_example.general_path import GeneralPath, Row
from fedbucket.learners.neural.per_example.layer_inputs import Recorded, record_columns
from fedbucket.learners.neural.standardize import (
    FOLLOWS_TRAINED_LAYER,
    Standardize,
    find_standardize,
)
from fedbucket.learners.neural.task import Task
from fedbucket.learners.tasks.input_scale import (
    LARGE_INPUTS,
    LARGE_INPUTS_BESIDE_CODES,
    has_large_inputs,
    spread_sample,
)
from fedbucket.protocol.errors import FeatureCountError, UnsupportedModel
from fedbucket.protocol.settings import FederationSettings

_REACHABLE_TARGET = 1000  # in 100 rounds of one exact step, a weight moves by at most a few times this
_LARGE_TARGETS = (
    f"the targets are mostly beyond ±{_REACHABLE_TARGET:,}, which one step per round without noise may never reach. "
    "Divide them by a public constant, as in price / 100_000, or use local_epochs=1"
)


def note_large_inputs(task: Task, dataset: Any) -> list[str]:
    """Return a note if the inputs of most sampled rows are large. No row can make this fail."""
    indices = range(len(dataset))[spread_sample(len(dataset))]
    by_position_and_shape = defaultdict(list)
    has_integers = False
    for index in indices:
        with suppress(Exception):  # training counts such a row as 0
            inputs, _, _ = load_row(task, dataset, index)
            for position, tensor in enumerate(list_tensors(ungroup_rows(inputs))):
                if tensor.is_floating_point():
                    by_position_and_shape[position, tensor.shape].append(_to_array(tensor))
                else:
                    has_integers = True
    usual_inputs = [np.stack(rows) for rows in by_position_and_shape.values() if len(rows) > len(indices) / 2]
    if not has_large_inputs(usual_inputs):
        return []
    with keep_generators():
        module = task.model(seed=0)
    if find_standardize(module) is not None:
        return []
    has_embeddings = any(isinstance(layer, Embedding | EmbeddingBag) for layer in module.modules())
    return [LARGE_INPUTS_BESIDE_CODES if has_integers or has_embeddings else LARGE_INPUTS]


def note_large_targets(task: Task, dataset: Any, settings: FederationSettings) -> list[str]:
    """Return a note if a study of one exact step per round has large targets. It has no clip norm to show that."""
    if settings.train.exact_updates != "one-step":
        return []
    indices = range(len(dataset))[spread_sample(len(dataset))]
    large_rows = 0
    for index in indices:
        with task.blamed("data()"):
            _, targets, _ = load_row(task, dataset, index)
        amounts = [tensor for tensor in list_tensors(targets) if tensor.is_floating_point()]
        if any((tensor.abs() > _REACHABLE_TARGET).any() for tensor in amounts):
            large_rows += 1
    return [_LARGE_TARGETS] if large_rows > len(indices) / 2 else []


def standardizes(task: Task) -> bool:
    """Return whether the task's model has a `Standardize` layer."""
    with keep_generators():
        return find_standardize(task.model(seed=0)) is not None


def check_standardize(task: Task, general: GeneralPath, row: Row) -> None:
    """Raise UnsupportedModel unless a synthetic row reaches `Standardize` in its shape, before any trained layer."""
    layer = find_standardize(general.model)
    if layer is None:
        return
    with keep_generators(), torch.enable_grad(), warnings.catch_warnings(action="ignore"):
        recorded = general.run(partial(_trace, general.model, layer), row, key=b"standardize")
    if recorded is None and isinstance(general.error, FeatureCountError):
        raise UnsupportedModel(f"{task.path}: {general.error}; nothing was charged")
    if recorded is None or not layer.needs_fitting():
        return
    if not recorded:
        raise UnsupportedModel(f"{task.path}: the model never calls its Standardize layer: apply it to the inputs")
    if recorded[INPUTS].requires_grad:
        raise UnsupportedModel(f"{task.path}: {FOLLOWS_TRAINED_LAYER}; nothing was charged")


def _trace(model: Module, layer: Standardize, inputs: Any, _: Any) -> Recorded:
    recorded: Recorded = {}
    with record_columns(layer, recorded):
        call_model(model, inputs)
    return recorded


def loads_without_own_code(task: Task, dataset: Any) -> bool:
    """Return whether rows can be read without the user's code, in which they could leave state behind."""
    while type(dataset) is Subset:
        dataset = dataset.dataset
    return type(dataset) in (TensorDataset, NestedTensorDataset) and not task.has_own_collate


def _to_array(tensor: Tensor) -> NDArray[np.float32]:
    return tensor.detach().cpu().float().numpy()
