"""Measure per-example gradient norms before clipping. They have no noise, so only a local run may report them."""

from collections.abc import Sized
from contextlib import suppress
from typing import Any, cast

import torch
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import tensors_of_task
from fedbucket.networks.pytorch.data.structures import select_rows, to_device
from fedbucket.networks.pytorch.per_example.clipped_sum import ClippedGradients
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, measure_norm
from fedbucket.networks.pytorch.per_example.model_state import LoadBase
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel, PathChooser
from fedbucket.networks.pytorch.per_example.row_loading import lazy_rows
from fedbucket.networks.pytorch.per_example.supported_layers import start_training
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.task import Task, seed_torch
from fedbucket.protocol.errors import TaskError

_BATCH_SIZE = 48
_MAX_BATCHED_VALUES = 2**14  # weights, or inputs of one example; above this, a batch needs much memory and saves little


def measure_gradient_norms(
    task: Task,
    module: Module,
    dataset: Dataset[Any],
    max_examples: int,
    device: str,
    micro_batch: int | None = None,
    load_base: LoadBase | None = None,
) -> list[float]:
    """Return each example's L2 gradient norm over all trained weights, for up to `max_examples` random examples.

    The norm is NaN if the model or the loss raises an error for that example, or if it does not fit into memory.
    """
    start_training(module.to(device), private=True)  # only sets the training mode
    generator = torch.Generator().manual_seed(0)
    order = torch.randperm(len(cast(Sized, dataset)), generator=generator)
    rows = lazy_rows(task, dataset, device, micro_batch)
    general_path = GeneralPath(module, task.loss, load_base)  # runs the model on one example at a time

    norms = []
    with task.blamed("training"), keep_generators():  # restores the global random state afterwards
        tensors = tensors_of_task(task, dataset)
        chooser = PathChooser(general_path, OwnModel(load_base=load_base))
        if tensors and _is_small(module, tensors[0]) and chooser.is_vectorised(rows.load(0)):
            with suppress(IndexError, RuntimeError, TaskError):  # the loop below finds the example that fails
                sample = to_device(select_rows(tensors, order[:max_examples]), device)
                return _measure_in_batches(general_path, sample, micro_batch or _BATCH_SIZE, load_base)
        for index in order[:max_examples].tolist():
            seed = str(index).encode()  # for random layers, such as dropout
            row = chooser.drop_if_too_large(rows.load(index))
            gradient = general_path.run(general_path.differentiate, row, key=seed)
            norms.append(measure_norm(gradient))
    return norms


def _is_small(module: Module, inputs: torch.Tensor) -> bool:
    weights = sum(weight.numel() for weight in module.parameters())
    return len(inputs) > 0 and max(weights, inputs[0].numel()) <= _MAX_BATCHED_VALUES


def _measure_in_batches(general: GeneralPath, sample: Any, batch_size: int, load_base: LoadBase | None) -> list[float]:
    vectorised = ClippedGradients(general.model, general.loss, clip_norm=1.0, load_base=load_base)
    seed_torch(0)  # for random layers
    inputs, targets = sample
    norms = []
    for batch in zip(inputs.split(batch_size), targets.split(batch_size), strict=True):
        norms += vectorised.measure_norms(*batch).tolist()
    return norms
