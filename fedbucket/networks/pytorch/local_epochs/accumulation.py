"""Compute one training step's gradient, optionally accumulated over micro-batches or in bfloat16.

A loss is a mean of *terms*: one per row, or one per label that is not ignored, such as each token of a text.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
import torch
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.classes import IGNORED, predicts_next_token
from fedbucket.networks.pytorch.data.collation import Batch, compute_loss, load_batches
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.settings import TrainSettings


def limit_micro_batch(settings: TrainSettings, own_limit: int | None) -> TrainSettings:
    """Return the settings with a client's own `micro_batch`, if that is smaller and the study accumulates gradients."""
    if settings.micro_batch is None or own_limit is None:
        return settings
    return settings.model_copy(update={"micro_batch": min(settings.micro_batch, own_limit)})


def use_precision(settings: TrainSettings, device: str) -> AbstractContextManager[Any]:
    """Return the autocast context for a forward pass. Weights, gradients and the optimizer keep their own dtype."""
    if settings.precision == "full":
        return nullcontext()
    return torch.autocast(torch.device(device).type, torch.bfloat16)


def accumulate_gradient(
    task: Task, module: Module, dataset: Dataset[Any], rows: Sequence[int], settings: TrainSettings, device: str
) -> torch.Tensor:
    """Add the gradient of the mean loss of `rows` to the module's cleared gradients, and return that loss.

    At most `settings.micro_batch` examples are loaded and computed at a time.
    """
    loss_sum = torch.zeros((), device=device)
    total_terms = 0
    for parts in _load_micro_batches(task, dataset, rows, settings.micro_batch or len(rows)):
        terms = sum(_count_terms(task, module, part) for part in parts)
        if terms == 0:
            continue  # all labels of this micro-batch are ignored, so its mean loss is 0/0
        with use_precision(settings, device):
            loss = compute_loss(task, module, parts, device)
        torch.autograd.backward(loss * (terms / len(rows)))
        loss_sum += loss.detach().float().reshape(()) * terms  # float16 would overflow
        total_terms += terms

    # Each micro-batch's summed loss was divided by len(rows), because the total number of terms was not known yet.
    # Rescale to the mean over all terms. If there are no terms, no parameter has a gradient, and nothing is divided.
    for parameter in module.parameters():
        if parameter.grad is not None:
            parameter.grad *= len(rows) / total_terms
    return loss_sum / max(total_terms, 1)


def densify_gradients(module: Module, settings: TrainSettings) -> None:
    """Make sparse gradients dense, unless the optimizer is plain SGD, which supports sparse gradients."""
    if settings.optimizer == "sgd" and not (settings.momentum or settings.weight_decay or settings.gradient_clip):
        return
    for parameter in module.parameters():
        if parameter.grad is not None and parameter.grad.is_sparse:
            parameter.grad = parameter.grad.to_dense()


def _load_micro_batches(task: Task, dataset: Dataset[Any], rows: Sequence[int], max_rows: int) -> Iterator[list[Batch]]:
    """Load the rows in micro-batches of at most `max_rows`. Each has several parts if its examples differ in shape.

    The micro-batches have almost equal sizes, because batch normalisation would fail on a remainder of one row.
    """
    micro_batch_count = math.ceil(len(rows) / max_rows)
    micro_batches = [indices.tolist() for indices in np.array_split(rows, micro_batch_count)]
    # A DataLoader draws a seed even if it does not shuffle. A separate generator leaves the global one unchanged.
    yield from load_batches(task, dataset, batch_sampler=micro_batches, generator=torch.Generator())


def _count_terms(task: Task, module: Module, batch: Batch) -> int:
    """Count the terms that a batch's loss averages: the non-ignored labels for the default loss, or else the rows."""
    labels = batch.targets
    if not isinstance(labels, torch.Tensor) or labels.ndim == 0:
        return batch.rows
    if task.has_own_loss or labels.is_floating_point():
        return len(labels)
    if labels.ndim == 2 and predicts_next_token(module, batch.inputs):
        labels = labels[:, 1:]  # the first token is never predicted
    return int((labels != IGNORED).sum())
