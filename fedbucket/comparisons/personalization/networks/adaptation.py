"""Personalise a PyTorch model: recalibrate its outputs, and then fine-tune it on one site's examples.

Clipping and noise leave a global model underconfident, and a site has its own level. Fine-tuning alone would spend its
steps on correcting both, and meanwhile forget the cases that the site's rows lack.
"""

import math
from collections.abc import Callable, Sized
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset, Subset

from fedbucket.comparisons.baselines.networks.folds import Fold
from fedbucket.comparisons.baselines.networks.rival_steps import USUAL_RATE, RivalSetup
from fedbucket.comparisons.baselines.networks.rivals import is_large_model
from fedbucket.comparisons.cross_validation import Indices, split_folds
from fedbucket.comparisons.personalization.networks.fine_tuning import fine_tune
from fedbucket.comparisons.personalization.networks.recalibration import recalibrate
from fedbucket.comparisons.personalization.personalized import UNCHANGED, Personalized
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.networks.pytorch.metrics.measures import compute_measures, total_batches
from fedbucket.networks.pytorch.model_weights.weights import arrays_of, load_into
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task, seed_torch
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table, TrainSettings
from fedbucket.protocol.weights import layout
from fedbucket.tables.rows.training_rows import read_training_rows

OUT_OF_TIME = Notice("not-converged", "Personalising ran out of time, so its model may be worse than it could be.")

_FOLDS = 3
_MAX_MEASURED_ROWS = 30_000  # the most rows on which a loss is measured
_MAX_MEASURED_ROWS_IF_LARGE = 3000
_MEMORISED_LOSS = 0.05
_ROWS_PER_PART = 64


class Adaptation(NamedTuple):
    """What personalising has done to a module."""

    is_recalibrated: bool
    steps: int
    ran_out_of_time: bool

    def describe(self) -> str:
        if self.is_recalibrated:
            return f"recalibrated, and {self.steps} steps of fine-tuning"
        return f"{self.steps} steps of fine-tuning" if self.steps else UNCHANGED


@restores_loss
def adapt_module(
    task: Task,
    module: Module,
    dataset: Dataset[Any],
    *,
    persons: Indices | None = None,
    batch_size: int | None = None,
    device: str = "cpu",
    is_overdue: Callable[[], bool] = lambda: False,
) -> Adaptation:
    """Adapt a trained module in place to a site's training rows, and leave it in evaluation mode.

    Args:
        persons: each row's person, shape (n,). A person's rows stay in one fold. None treats all rows as independent.
        batch_size: the study's batch size, if it has one. No more than 64 rows are used per step.
        is_overdue: called every few batches. Once it returns True, the best weights so far are kept.

    Raises:
        TaskError: the task failed, or there are too few rows.
    """
    rows = len(cast(Sized, dataset))
    # `dataset` may hold only the first rows of the table: as many as the client has declared.
    groups = np.arange(rows) if persons is None else persons[:rows]
    measured_rows = _MAX_MEASURED_ROWS_IF_LARGE if is_large_model(module) else _MAX_MEASURED_ROWS
    seed_torch(0)
    folds = []
    for fitted, validation in split_folds(groups, _FOLDS):
        folds.append(Fold(_shuffle(fitted), _shuffle(validation)[: measured_rows // _FOLDS]))

    sample = torch.randperm(rows)[:measured_rows]
    if _has_memorised(task, module.to(device), dataset, sample, device, is_overdue):
        return Adaptation(is_recalibrated=False, steps=0, ran_out_of_time=is_overdue())
    is_recalibrated = recalibrate(task, module, Subset(dataset, sample.tolist()), device, is_overdue)
    setup = RivalSetup(TrainSettings(learning_rate=USUAL_RATE, batch_size=batch_size), device)
    steps, ran_out_of_time = fine_tune(task, module, dataset, folds, setup, is_overdue)
    module.eval().zero_grad()
    return Adaptation(is_recalibrated, steps, ran_out_of_time)


def _has_memorised(
    task: Task, module: Module, dataset: Dataset[Any], sample: Tensor, device: str, is_overdue: Callable[[], bool]
) -> bool:
    """Return whether a classifier is right and sure on every row. Adapting it would only make it overconfident."""
    for rows in sample.tensor_split(max(1, len(sample) // _ROWS_PER_PART)):
        measures = compute_measures(total_batches(task, module, Subset(dataset, rows.tolist()), device))
        is_right = measures.get("accuracy", measures.get("auc")) == 1
        if not is_right or not 0 <= measures.get("loss", math.nan) < _MEMORISED_LOSS:
            return False
        if is_overdue():
            break
    return True


def _shuffle(rows: Indices) -> Tensor:
    return torch.from_numpy(rows)[torch.randperm(len(rows))]


def warn_of_no_personalization(error: TaskError) -> Notice:
    """Return the warning that a comparison lacks the personalised model."""
    return Notice("withheld", f"The personalised model is left out: {error}")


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
    """Load `global_model` into `module`, apply `adapt_module`, and return the weights."""
    load_into(module, global_model)
    adaptation = adapt_module(
        task, module, dataset, persons=persons, batch_size=batch_size, device=device, is_overdue=is_overdue
    )
    state = module.state_dict()
    # Loading has folded or dropped some of the scaling that the study added.
    exchanged = {name: state[name] for name in layout.layout_of(global_model).tensors if name in state}
    rows = len(cast(Sized, dataset))
    return Personalized(arrays_of(exchanged), adaptation.describe(), rows, adaptation.ran_out_of_time)


def find_persons(task: Task, source: str, table: Table | None) -> Indices | None:
    """Return a number for the person of each training row, if the built-in table task has a person column."""
    if table is None or table.person is None:
        return None
    if task.path not in BUILT_IN.values():
        return None
    _, persons = read_training_rows(source, table)
    return persons
