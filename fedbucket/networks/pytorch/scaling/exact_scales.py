"""Measure the values at a model's scaling layers without noise: for baselines, and in a study without privacy."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.privacy.input_statistics import Values, classify_sizes, count_bins
from fedbucket.networks.pytorch.data.collation import load_batches
from fedbucket.networks.pytorch.data.structures import call_model, to_device
from fedbucket.networks.pytorch.per_example.layer_inputs import list_columns
from fedbucket.networks.pytorch.scaling.layers import remove_layer
from fedbucket.networks.pytorch.scaling.observation import ColumnRecorder, Recorded
from fedbucket.networks.pytorch.scaling.placement import balance_targets
from fedbucket.networks.pytorch.standardize import ColumnScales
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.added_scaling import FirstLook, ScaleQuery, is_needed, list_optional_layers
from fedbucket.protocol.scales import STATUS, Status

_BATCH_SIZE = 32
_ROUNDING = 1e-12  # relative to its mean, a constant column's computed deviation is smaller


def fit_exact_scales(task: Task, module: Module, dataset: Dataset[Any], device: str) -> None:
    """Give the unfitted columns of the module's scaling layers their means and standard deviations.

    As in a study, an added layer that the examples do not need is removed.
    """
    balance_targets(task, module, device)
    optional = list_optional_layers(module.state_dict())
    for name, layer in list(module.named_modules()):
        if not isinstance(layer, ColumnScales) or not layer.needs_fitting():
            continue
        if name in optional:
            shares = average_statistics(task, module, dataset, FirstLook(layers=(name,), version=2), device)
            if not is_needed(name, layer.features, shares, noise_sd=0.0):
                remove_layer(module, name)
                continue
        _fit_layer(task, module, name, dataset, device)


def _fit_layer(task: Task, module: Module, name: str, dataset: Dataset[Any], device: str) -> None:
    recorder = ColumnRecorder(module, [name])
    layer = recorder.layers[name]

    def average_power(origin: Values, power: int) -> Values:
        totals = np.zeros(layer.features)
        counts = np.zeros(layer.features)
        for (values,), _ in _read_values(task, module, recorder, dataset, device):
            is_finite = np.isfinite(values)
            totals += np.sum((values - origin) ** power, axis=0, where=is_finite)
            counts += is_finite.sum(axis=0)
        totals /= counts.clip(min=1)
        return totals

    means = average_power(np.zeros(layer.features), 1)
    deviations = np.sqrt(average_power(means, 2))
    deviations[deviations <= _ROUNDING * np.abs(means)] = 1.0

    status = layer.get_buffer(STATUS)
    is_unfitted = status == Status.UNFITTED
    layer.centre[is_unfitted] = layer.centre.new_tensor(means)[is_unfitted]
    layer.scale[is_unfitted] = layer.scale.new_tensor(deviations)[is_unfitted]
    status[is_unfitted] = Status.FITTED


def average_statistics(task: Task, module: Module, dataset: Dataset[Any], query: ScaleQuery, device: str) -> Values:
    """Return the examples' mean of `count_bins` or, in a first look, of `classify_sizes`."""
    total = np.zeros(query.size)
    examples = 0
    for parts, rows in _read_values(task, module, ColumnRecorder(module, query.layers), dataset, device):
        if isinstance(query, FirstLook):
            total += classify_sizes(query, [_split_by_example(part, rows) for part in parts]).sum(axis=0)
        else:
            total += rows * count_bins(query, *parts)
        examples += rows
    return total / max(1, examples)


def _split_by_example(values: Values, examples: int) -> Values:
    """Divide a batch's positions equally among its examples. If they do not divide, the first ones repeat."""
    positions = -(-len(values) // examples)
    return np.resize(values, (examples, positions, values.shape[1]))


def _read_values(
    task: Task, module: Module, recorder: ColumnRecorder, dataset: Dataset[Any], device: str
) -> Iterator[tuple[list[Values], int]]:
    """Yield each batch's values at each layer, shape (positions, features), and its number of examples."""
    module.to(device).eval()
    with task.blamed("training"):
        for parts in load_batches(task, dataset, batch_size=_BATCH_SIZE):
            for part in parts:
                recorded: Recorded = {}
                with torch.no_grad(), recorder.watch(recorded):
                    output = call_model(module, to_device(part.inputs, device))
                    recorder.record_targets(output, to_device(part.targets, device))
                if recorded:
                    one_slot = {name: values[None] for name, values in recorded.items()}
                    yield [values[0] for values in list_columns(recorder, one_slot, slots=1)], part.rows
