"""Measure per-example gradient norms before clipping. They have no noise, so only a local run may report them."""

from collections.abc import Sized
from typing import Any, cast

import torch
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.aliases import renamed_arguments
from fedbucket.learners.neural.data.row_loading import lazy_rows
from fedbucket.learners.neural.generators import keep_generators
from fedbucket.learners.neural.per_example.general_path import GeneralPath, measure_norm
from fedbucket.learners.neural.per_example.model_state import LoadBase
from fedbucket.learners.neural.per_example.supported_layers import start_training
from fedbucket.learners.neural.task import Task


@renamed_arguments(most="max_examples")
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

    The norm is NaN if the model or the loss raises an error for that example.
    """
    start_training(module.to(device), private=True)  # only sets the training mode
    generator = torch.Generator().manual_seed(0)
    order = torch.randperm(len(cast(Sized, dataset)), generator=generator)
    rows = lazy_rows(task, dataset, device, micro_batch)
    general_path = GeneralPath(module, task.loss, load_base)  # runs the model on one example at a time

    norms = []
    with task.blamed("training"), keep_generators():  # restores the global random state afterwards
        for index in order[:max_examples].tolist():
            seed = str(index).encode()  # for random layers, such as dropout
            gradient = general_path.run(general_path.differentiate, rows.load(index), key=seed)
            norms.append(measure_norm(gradient))
    return norms
