"""Personalises a PyTorch model: rescales its last layer, and fine-tunes it for a cross-validated number of steps.

Clipping and noise leave a global model underconfident. Fine-tuning alone would spend its steps on raising the
confidence, and meanwhile forget the cases that the client's rows lack. So the last layer's scale is fitted first. The
optimizer is DoG, which has no learning rate to tune (Ivgi, Hinder and Carmon, "DoG is SGD's Best Friend", 2023). The
result is the mean of the folds' weights, which uses every row and saves a final fit.

A *candidate* is one number of steps that the cross-validation tries: 0, 16, 32, 64 and so on.
"""

from collections.abc import Callable, Iterator, Sequence, Sized
from itertools import islice
from math import ceil, inf, isfinite, sqrt
from typing import Any, NamedTuple, cast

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
_BATCH_SIZE = 64
_FIRST_STEPS = 16  # each further candidate takes twice as many
_MAX_EPOCHS = 20  # limits a candidate's steps
_SMALL_DATA_STEP_LIMIT = 256  # a small data set may take this many steps, even if they exceed `_MAX_EPOCHS`
_MAX_EVALUATED_ROWS = 2000  # the most rows on which one loss is measured
_LARGEST_SCALE = 64  # the largest factor on the last layer's weights
_INITIAL_DISTANCE = 1e-2  # DoG's first step, as a share of the weights' norm
_AVERAGING_GAMMA = 8  # γ in DoG's polynomial-decay average of the iterates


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
        persons: each row's person, shape (n,). A person's rows stay in one fold. None treats all rows as independent.
        batch_size: the federation's batch size, if it has one. No more than 64 rows are used per step.
        is_overdue: called after each candidate, and ends the search if it returns True. It should do so at half of the
            time limit, because the next candidate takes as long as all earlier candidates together.

    Raises:
        TaskError: the task failed, or there are too few rows.
    """
    rows = len(cast(Sized, dataset))
    # `dataset` may hold only the first rows of the table: as many as the client has declared.
    groups = np.arange(rows) if persons is None else persons[:rows]
    folds = split_folds(groups, _FOLDS)
    load_into(module, global_model)
    seed_torch(0)
    rows_per_step = min(batch_size or _BATCH_SIZE, _BATCH_SIZE)
    tuner = _FineTuner(task, module.to(device), dataset, rows_per_step, device)

    scale = tuner.fit_scale(np.arange(rows))
    best = _search_candidates(tuner, scale, folds, is_overdue)
    if best is None:
        weights = tuner.global_weights
        description = UNCHANGED
    else:
        weights = best.weights
        description = f"last layer × {scale}, and {best.steps} steps of fine-tuning"

    load_into(module, global_model)  # restores the buffers
    tuner.assign(weights)
    refresh_buffers(module)  # recomputes buffers that derive from the weights, as in spectral normalisation
    state = module.eval().state_dict()
    exchanged = {name: state[name] for name in layout.layout_of(global_model).tensors}
    return Personalized(arrays_of(exchanged), description, rows)


def find_persons(task: Task, source: str, table: Table | None) -> Indices | None:
    """Return a number for the person of each training row, if the built-in table task has a person column."""
    if table is None or table.person is None:
        return None
    if task.path not in BUILT_IN.values():
        return None
    _, persons = read_training_rows(source, table)
    return persons


class _Candidate(NamedTuple):
    """A number of steps, with its validation loss and the mean of the folds' weights."""

    steps: int
    loss: float
    weights: Tensor


def _search_candidates(
    tuner: "_FineTuner", scale: int, folds: Sequence[tuple[Indices, Indices]], is_overdue: Callable[[], bool]
) -> _Candidate | None:
    """Return the candidate with the lowest validation loss; None if no candidate beats the global model."""
    best = _Candidate(steps=0, loss=inf, weights=tuner.global_weights)

    def sum_validation_loss(fold_weights: Sequence[Tensor]) -> float:
        fold_losses = []
        for weights, (_, held_out) in zip(fold_weights, folds, strict=True):
            fold_losses.append(len(held_out) * tuner.loss(weights, held_out))
        return sum(fold_losses)

    def try_candidates() -> Iterator[float]:
        """Yield each candidate's validation loss. To save memory, only the `best` candidate's weights are kept."""
        nonlocal best
        # The folds are fine-tuned side by side: each run yields its weights once per candidate.
        fold_runs = [tuner.fine_tune(scale, training_rows) for training_rows, _ in folds]
        for steps, *fold_weights in zip(tuner.list_steps(), *fold_runs, strict=True):
            loss = sum_validation_loss(fold_weights)
            if loss < best.loss:
                best = _Candidate(steps, loss, torch.stack(fold_weights).mean(dim=0))
            yield loss
            if is_overdue():
                return

    global_loss = sum_validation_loss([tuner.global_weights] * len(folds))
    # `choose_candidate` stops reading losses once they no longer improve, so later candidates are never trained.
    # As the losses are read, `try_candidates` updates `best`.
    beats_global_model = choose_candidate(global_loss, try_candidates()) is not None
    return best if beats_global_model else None


class _FineTuner:
    """Trains and evaluates flat vectors of trainable weights, so that all folds share one module."""

    def __init__(self, task: Task, module: Module, dataset: Dataset[Any], batch_size: int, device: str) -> None:
        self._task = task
        self._module = module
        self._dataset = dataset
        self._batch_size = batch_size
        self._device = device
        self._parameters = [weight for weight in module.parameters() if weight.requires_grad]
        self._sizes = [weight.numel() for weight in self._parameters]
        self._random = torch.Generator().manual_seed(0)
        self.global_weights = _flatten([weight.detach() for weight in self._parameters])

    def fine_tune(self, scale: int, rows: Indices) -> Iterator[Tensor]:
        """Fine-tune on `rows` with DoG, and yield the averaged weights at each step count of `list_steps`.

        The same tensor is yielded each time, and is updated in place.
        """
        start = self._rescale(scale)
        weights = start.clone()
        average = start.clone()
        step = 0
        weight_scale = float(start.norm()) or 1.0  # weights that are all 0 must still be able to move
        max_distance = _INITIAL_DISTANCE * weight_scale
        squared_gradient_sum = 0.0
        for candidate_steps in self.list_steps():
            remaining_steps = candidate_steps - step
            for gradient in self._gradients(weights, rows, remaining_steps):
                step += 1
                norm = float(gradient.norm())
                if isfinite(norm) and norm > 0:
                    max_distance = max(max_distance, float(torch.dist(weights, start)))
                    squared_gradient_sum += norm**2
                    # DoG's step size: the largest distance so far, over the root of the summed squared gradients.
                    weights.sub_(gradient, alpha=max_distance / sqrt(squared_gradient_sum))
                average.lerp_(weights, (1 + _AVERAGING_GAMMA) / (step + _AVERAGING_GAMMA))  # recent steps weigh more
            yield average

    def loss(self, weights: Tensor, rows: Indices) -> float:
        """Return the mean loss of `weights` on `rows`, or on an evenly spaced sample if there are many."""
        self.assign(weights)
        refresh_buffers(self._module)
        stride = ceil(len(rows) / _MAX_EVALUATED_ROWS)
        sample = Subset(self._dataset, rows[::stride].tolist())
        return mean_loss(self._task, self._module, sample, self._device)

    @torch.no_grad()
    def assign(self, weights: Tensor) -> None:
        """Copy a flat vector into the module."""
        for parameter, part in zip(self._parameters, torch.split(weights, self._sizes), strict=True):
            parameter.copy_(part.view_as(parameter))

    def list_steps(self) -> list[int]:
        """Return the candidates' numbers of steps."""
        step_limit = max(_SMALL_DATA_STEP_LIMIT, _MAX_EPOCHS * len(cast(Sized, self._dataset)) // self._batch_size)
        candidates = [0]
        steps = _FIRST_STEPS
        while steps <= step_limit:
            candidates.append(steps)
            steps *= 2
        return candidates

    def fit_scale(self, rows: Indices) -> int:
        """Return the factor on the last trainable layer's weights. It is doubled while the loss on `rows` falls."""
        scale = 1
        best_loss = self.loss(self.global_weights, rows)
        while scale < _LARGEST_SCALE:
            loss = self.loss(self._rescale(2 * scale), rows)
            if not loss < best_loss:  # also true for NaN
                break
            scale *= 2
            best_loss = loss
        return scale

    def _rescale(self, scale: int) -> Tensor:
        """Return the global weights, with the last trainable layer's weights multiplied by `scale`."""
        last_layer_ids = set()
        for layer in self._module.modules():
            ids = {id(weight) for weight in layer.parameters(recurse=False) if weight.requires_grad}
            if ids:
                last_layer_ids = ids

        parts = []
        for parameter, part in zip(self._parameters, torch.split(self.global_weights, self._sizes), strict=True):
            if id(parameter) in last_layer_ids:
                parts.append(part * scale)
            else:
                parts.append(part)
        return torch.cat(parts)

    def _draw_batches(self, rows: Indices) -> Iterator[list[int]]:
        """Yield full batches endlessly, and reshuffle the rows for each epoch."""
        size = min(self._batch_size, len(rows))
        while True:
            order = torch.randperm(len(rows), generator=self._random).numpy()
            shuffled_rows = rows[order]
            for batch in range(len(rows) // size):
                start = batch * size
                yield shuffled_rows[start : start + size].tolist()

    def _gradients(self, weights: Tensor, rows: Indices, steps: int) -> Iterator[Tensor]:
        """Yield the gradients of random batches at `weights`, which the caller updates in between."""
        self._module.train()
        for layer in filter(is_batch_norm, self._module.modules()):
            layer.eval()  # keep the global model's running statistics
        batches = self._draw_batches(rows)
        with self._task.blamed("fine-tuning"):
            for parts in load_batches(self._task, self._dataset, batch_sampler=islice(batches, steps)):
                self.assign(weights)
                self._module.zero_grad()
                compute_loss(self._task, self._module, parts, self._device).backward()  # type: ignore[no-untyped-call]
                yield _flatten([_dense_gradient(weight) for weight in self._parameters])


def _dense_gradient(weight: Tensor) -> Tensor:
    if weight.grad is None:
        return torch.zeros_like(weight)
    return weight.grad.to_dense()


def _flatten(tensors: list[Tensor]) -> Tensor:
    flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
    return flat.to(torch.promote_types(flat.dtype, torch.float32))
