"""Check that a PyTorch model's data are small (`tasks.input_scale`), or that its `Standardize` can be fitted."""

import warnings
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import GroupNorm, LayerNorm, Module
from torch.utils.data import Subset, TensorDataset

from fedbucket.client.privacy.bounded_step import INPUTS
from fedbucket.networks.pytorch.data.batches import NestedTensorDataset
from fedbucket.networks.pytorch.data.collation import load_row
from fedbucket.networks.pytorch.data.structures import call_model, list_tensors, to_device, ungroup_rows
from fedbucket.networks.pytorch.model_weights.model_building import build_global_model, build_trial_model
from fedbucket.networks.pytorch.model_weights.pretrained_layers import is_untrained
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row
from fedbucket.networks.pytorch.scaling.exact_scales import fit_exact_scales
from fedbucket.networks.pytorch.scaling.observation import Recorded, record_columns
from fedbucket.networks.pytorch.scaling.placement import add_scaling
from fedbucket.networks.pytorch.standardize import (
    FOLLOWS_TRAINED_LAYER,
    Standardize,
    find_standardize,
)
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.input_scale import (
    LARGE_INPUTS,
    has_large_inputs,
    spread_sample,
)
from fedbucket.protocol.added_scaling import is_for_targets
from fedbucket.protocol.errors import FeatureCountError, TaskError, UnsupportedModel
from fedbucket.protocol.scales import list_scaling_layers
from fedbucket.protocol.settings import FederationSettings

_Arrays = dict[Any, NDArray[np.float32]]

_REACHABLE_TARGET = 1000  # in 100 rounds of one exact step, a weight moves by at most a few times this
_LARGE_TARGETS = (
    f"the targets are mostly beyond ±{_REACHABLE_TARGET:,}, and this study cannot scale them, so one step per round "
    "may never reach them. Divide them by a public constant, as in price / 100_000, or use local_epochs=1"
)


def note_large_inputs(
    task: Task, dataset: Any, settings: FederationSettings, device: str, initial: bytes | None = None
) -> list[str]:
    """Return a note if a private study would train on large inputs as they come. The model is run on real rows.

    Args:
        initial: the model 0 of a run on this machine; None to build it from the task.

    Raises:
        TaskError: `initial` is given and untrained, so that no training has set its units.
    """
    if not settings.protects_examples or settings.table is not None or not has_large_rows(task, dataset):
        return []
    with keep_generators():
        if initial is None:
            module, _ = build_trial_model(task, settings, device)
        else:
            module, _ = build_global_model(task, initial, checks_base=False)
    must_stop = initial is not None and is_untrained(module, settings.strategy.pretrained)
    if not _gets_large_inputs(task, module, dataset, device):
        return []
    if must_stop:
        raise TaskError(LARGE_INPUTS)
    return [LARGE_INPUTS]


def has_large_rows(task: Task, dataset: Any) -> bool:
    """Return whether the inputs of most sampled rows are large. No row can make this fail."""
    indices = range(len(dataset))[spread_sample(len(dataset))]
    rows = []
    for index in indices:
        with suppress(Exception):  # training counts such a row as 0
            inputs, _, _ = load_row(task, dataset, index)
            rows.append(_to_arrays(dict(enumerate(list_tensors(ungroup_rows(inputs))))))
    return _are_mostly_large(rows, len(indices))


@restores_loss
def _gets_large_inputs(task: Task, module: Module, dataset: Any, device: str) -> bool:
    """Return whether large inputs reach a trained layer of a study's initial model, once its scaling is fitted."""
    sample = Subset(dataset, range(len(dataset))[spread_sample(len(dataset))])
    rows: list[_Arrays] = []

    def record(layer: Module, args: tuple[Any, ...], _: Any) -> None:
        for inputs in list_tensors(args[:1]):
            is_normalised = isinstance(layer, GroupNorm | LayerNorm) and inputs.ndim > 2  # such as an image
            if not is_normalised:
                rows[-1] |= _to_arrays({layer: inputs})

    with suppress(TaskError), keep_generators(), ExitStack() as hooks:
        fit_exact_scales(task, module, sample, device)
        module.to(device).eval()
        for layer in filter(_takes_unscaled_inputs, module.modules()):
            hooks.enter_context(layer.register_forward_hook(record))
        for index in range(len(sample)):
            rows.append({})
            with torch.no_grad(), task.blamed("training"):
                call_model(module, to_device(ungroup_rows(load_row(task, sample, index).inputs), device))
    return _are_mostly_large(rows, len(sample))


def _are_mostly_large(rows: Sequence[_Arrays], tried: int) -> bool:
    """Return whether one value is large in most rows. Only arrays of the same key and shape are compared."""
    by_key_and_shape = defaultdict(list)
    for row in rows:
        for key, array in row.items():
            by_key_and_shape[key, array.shape].append(array)
    return has_large_inputs(np.stack(arrays) for arrays in by_key_and_shape.values() if len(arrays) > tried / 2)


def _takes_unscaled_inputs(layer: Module) -> bool:
    """Return whether a layer is trained, and has no child, such as a scaling layer, that gets its input first."""
    is_trained = any(weight.requires_grad for weight in layer.parameters())
    return is_trained and not any(True for _ in layer.children())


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
    if large_rows <= len(indices) / 2 or any(map(is_for_targets, _list_scaling(task, settings))):
        return []
    return [_LARGE_TARGETS]


def fills_gaps(task: Task, settings: FederationSettings) -> bool:
    """Return whether the study reads a missing input as its centre."""
    return not all(map(is_for_targets, _list_scaling(task, settings)))


def _list_scaling(task: Task, settings: FederationSettings) -> list[str]:
    """Return the scaling layers of the model with which a study of this task starts."""
    with keep_generators():
        module = task.model(seed=0)
    add_scaling(task, module, settings, knows_loss=False)
    return list_scaling_layers(module.state_dict())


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
    with record_columns(INPUTS, layer, recorded):
        call_model(model, inputs)
    return recorded


def loads_without_own_code(task: Task, dataset: Any) -> bool:
    """Return whether rows can be read without the user's code, in which they could leave state behind."""
    while type(dataset) is Subset:
        dataset = dataset.dataset
    return type(dataset) in (TensorDataset, NestedTensorDataset) and not task.has_own_collate


def _to_arrays(tensors: Mapping[Any, Tensor]) -> _Arrays:
    """Return copies of the dense floating-point tensors."""
    dense = {key: value for key, value in tensors.items() if value.layout == torch.strided}
    return {key: value.float().numpy(force=True).copy() for key, value in dense.items() if value.is_floating_point()}
