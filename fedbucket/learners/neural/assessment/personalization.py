"""Personalises a PyTorch model: rescales its last layer, and fine-tunes it for a cross-validated number of steps.

Clipping and noise leave a global model underconfident. Fine-tuning would spend its steps on that, and forget what the
client has no rows of, so the scale is fitted first. The optimizer is DoG, which has no learning rate to tune (Ivgi,
Hinder and Carmon, "DoG is SGD's Best Friend", 2023). The result is the mean of the folds' weights, which uses
every row and saves a final fit.
"""

from collections.abc import Callable, Iterator, Sequence, Sized
from itertools import count, islice
from math import inf, isfinite, sqrt
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset, Subset

from fedbucket.learners.built_in import BUILT_IN
from fedbucket.learners.neural.assessment.evaluation import mean_loss
from fedbucket.learners.neural.data.collation import compute_loss, load_batches
from fedbucket.learners.neural.loss_state import restores_loss
from fedbucket.learners.neural.privacy.derived_buffers import refresh_buffers
from fedbucket.learners.neural.task import Task, seed_torch
from fedbucket.learners.neural.torch_internals import is_batch_norm
from fedbucket.learners.neural.weights import arrays_of, load_into
from fedbucket.learners.personalization import UNCHANGED, Indices, Personalized, choose_candidate, split_folds
from fedbucket.protocol.settings import Table
from fedbucket.protocol.weights import layout
from fedbucket.tables.rows.training_rows import read_training_rows

_FOLDS = 3
_BATCH = 64
_FIRST_STEPS = 16  # each further candidate takes twice as many
_MOST_STEPS, _MOST_EPOCHS = 256, 20  # whichever is more
_MOST_EVALUATED = 2000  # rows
_LARGEST_SCALE = 64  # of the last layer
_FIRST_MOVE = 1e-2  # DoG's first step, as a share of the weights' norm
_AVERAGING = 8  # DoG's polynomial-decay average of the iterates


@restores_loss
def personalize_module(
    task: Task,
    module: Module,
    global_model: bytes,
    dataset: Dataset[Any],
    *,
    persons: Indices | None = None,
    batch_size: int | None = None,
    device: str = "cpu",
    is_overdue: Callable[[], bool] = lambda: False,
) -> Personalized:
    """Load `global_model` into `module`, adapt it in place to a client's training rows, and return its weights.

    Args:
        persons: shape (n,): rows with the same number are validated together. None treats all rows as independent.
        batch_size: the federation's, if it has one. No more than 64 rows are used per step.
        is_overdue: asked after each candidate. The next one would take as long as all before it.

    Raises:
        TaskError: the task failed, or there are too few rows.
    """
    rows = len(cast(Sized, dataset))
    folds = split_folds(np.arange(rows) if persons is None else persons[:rows], _FOLDS)
    load_into(module, global_model)
    seed_torch(0)
    tuner = _FineTuner(task, module.to(device), dataset, min(batch_size or _BATCH, _BATCH), device)

    scale = tuner.fit_scale(np.arange(rows))
    lowest = inf
    strength = UNCHANGED
    weights = tuner.start

    def validate(fitted: Sequence[Tensor]) -> float:
        return sum(len(held) * tuner.loss(each, held) for each, (_, held) in zip(fitted, folds, strict=True))

    def losses() -> Iterator[float]:
        nonlocal lowest, strength, weights
        traces = [tuner.trace(scale, fitted) for fitted, _ in folds]
        for steps, *fitted in zip(tuner.list_steps(), *traces, strict=True):
            if (loss := validate(fitted)) < lowest:  # only the best candidate stays in memory
                lowest = loss
                weights = torch.stack(fitted).mean(dim=0)
                strength = f"last layer × {scale}, and {steps} steps of fine-tuning"
            yield loss
            if is_overdue():
                return

    if choose_candidate(validate([tuner.start] * len(folds)), losses()) is None:
        strength = UNCHANGED
        weights = tuner.start
    load_into(module, global_model)  # restores the buffers
    tuner.assign(weights)
    refresh_buffers(module)
    state = module.eval().state_dict()
    return Personalized(
        arrays_of({name: state[name] for name in layout.layout_of(global_model).tensors}), strength, rows
    )


def find_persons(task: Task, source: str, table: Table | None) -> Indices | None:
    """Return a number for the person of each training row, if the built-in table task has a person column."""
    if table is None or table.person is None or task.path not in BUILT_IN.values():
        return None
    return read_training_rows(source, table)[1]


class _FineTuner:
    """Trains and evaluates flat vectors of trainable weights, so that all folds share one module."""

    def __init__(self, task: Task, module: Module, dataset: Dataset[Any], batch_size: int, device: str) -> None:
        self._task = task
        self._module = module
        self._dataset = dataset
        self._batch_size = batch_size
        self._device = device
        self._parameters = [each for each in module.parameters() if each.requires_grad]
        self._sizes = [each.numel() for each in self._parameters]
        self._random = torch.Generator().manual_seed(0)
        self.start = _flatten([each.detach() for each in self._parameters])

    def trace(self, scale: int, rows: Indices) -> Iterator[Tensor]:
        """Yield the weights after each of `list_steps` on `rows`, always in the same tensor."""
        start = self._rescale(scale)
        weights = start.clone()
        average = start.clone()
        step = 0
        distance = _FIRST_MOVE * (float(start.norm()) or 1.0)
        squares = 0.0
        for steps in self.list_steps():
            for gradient in self._gradients(weights, rows, steps - step):
                step = step + 1
                norm = float(gradient.norm())
                if isfinite(norm) and norm > 0:
                    distance = max(distance, float(torch.dist(weights, start)))
                    squares = squares + norm**2
                    weights.sub_(gradient, alpha=distance / sqrt(squares))
                average.lerp_(weights, (1 + _AVERAGING) / (step + _AVERAGING))
            yield average

    def loss(self, weights: Tensor, rows: Indices) -> float:
        """Return the mean loss of `weights` on `rows`, or on an evenly spaced sample if there are many."""
        self.assign(weights)
        refresh_buffers(self._module)
        sample = Subset(self._dataset, rows[:: -(-len(rows) // _MOST_EVALUATED)].tolist())
        return mean_loss(self._task, self._module, sample, self._device)

    @torch.no_grad()
    def assign(self, weights: Tensor) -> None:
        """Copy a flat vector into the module."""
        for parameter, part in zip(self._parameters, torch.split(weights, self._sizes), strict=True):
            parameter.copy_(part.view_as(parameter))

    def list_steps(self) -> list[int]:
        """Return the candidates' numbers of steps."""
        most = max(_MOST_STEPS, _MOST_EPOCHS * len(cast(Sized, self._dataset)) // self._batch_size)
        return [0, *(_FIRST_STEPS << power for power in range((most // _FIRST_STEPS).bit_length()))]

    def fit_scale(self, rows: Indices) -> int:
        """Return the power of two for the last trainable layer that has the lowest loss on `rows`."""
        scale = 1
        lowest = self.loss(self.start, rows)
        while scale < _LARGEST_SCALE and (loss := self.loss(self._rescale(2 * scale), rows)) < lowest:
            scale = 2 * scale
            lowest = loss
        return scale

    def _rescale(self, scale: int) -> Tensor:
        layers = (
            [id(each) for each in layer.parameters(recurse=False) if each.requires_grad]
            for layer in self._module.modules()
        )
        last = [layer for layer in layers if layer][-1]
        parts = zip(self._parameters, torch.split(self.start, self._sizes), strict=True)
        return torch.cat([part * scale if id(parameter) in last else part for parameter, part in parts])

    def _gradients(self, weights: Tensor, rows: Indices, steps: int) -> Iterator[Tensor]:
        """Yield the gradients of random batches at `weights`, which the caller updates in between."""
        self._module.train()
        for layer in filter(is_batch_norm, self._module.modules()):
            layer.eval()  # it keeps the global statistics
        orders = (torch.randperm(len(rows), generator=self._random).numpy() for _ in count())
        size = min(self._batch_size, len(rows))
        batches = (
            rows[order[end - size : end]].tolist() for order in orders for end in range(size, len(rows) + 1, size)
        )
        with self._task.blamed("fine-tuning"):
            for parts in load_batches(self._task, self._dataset, batch_sampler=islice(batches, steps)):
                self.assign(weights)
                self._module.zero_grad()
                compute_loss(self._task, self._module, parts, self._device).backward()  # type: ignore[no-untyped-call]
                yield _flatten(
                    [torch.zeros_like(each) if each.grad is None else each.grad.to_dense() for each in self._parameters]
                )


def _flatten(tensors: list[Tensor]) -> Tensor:
    flat = torch.cat([each.reshape(-1) for each in tensors])
    return flat.to(torch.promote_types(flat.dtype, torch.float32))
