"""Trying models on rows that they have not seen; and the constant answer, which any model has to beat."""

import math
import warnings
from collections.abc import Callable, Sized
from contextlib import suppress
from typing import Any, cast

import torch
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.learners.neural.assessment.evaluation import (
    Tally,
    metrics_of_tally,
    predictions,
    run_batches,
    tally_split,
)
from fedbucket.learners.neural.data.classes import IGNORED
from fedbucket.learners.neural.data.collation import load_batches
from fedbucket.learners.neural.data.structures import count_rows, join_rows, map_tensors, select_rows
from fedbucket.learners.neural.loss_state import restores_loss
from fedbucket.learners.neural.task import Task
from fedbucket.learners.results.scores import Answer, ConstantScores, Scores
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics
from fedbucket.tables.rows.encoding import Floats

_LOADED = 64  # training rows at a time, of which the targets are kept
_GROUPS = 20  # of rows, each left out once: enough for an interval, and as many calls of metrics() for each model


def score(task: Task, module: Module, dataset: Dataset[Any], device: str = "cpu") -> Scores:
    """Return what `module` reaches on all of `dataset`; raises TaskError."""
    if not task.has_own_metrics:
        return _score_tally(task, dataset, tally_split(task, module, dataset, device))
    return _scores(task, dataset, *predictions(task, module, dataset, device))


def score_output(task: Task, dataset: Dataset[Any], output: Floats) -> Scores:
    """Return the task's own metrics of an output for all of `dataset` that none of its modules has computed."""
    return _scores(task, dataset, torch.from_numpy(output), _join_targets(task, dataset))


@restores_loss
def score_constant(task: Task, module: Module, trained: Dataset[Any], dataset: Dataset[Any]) -> ConstantScores:
    """Return what the best constant answer reaches on `dataset`.

    Args:
        module: any of the task's models: outputs have the shape of its own.
        trained: the rows whose targets the answer is taken from, as a model would be.

    Raises:
        TaskError: the task failed, or its metrics take no constant answer.
    """
    if not task.has_own_metrics:
        batch, output = next(run_batches(task, module, dataset, "cpu"))
        shares = _log_shares(_join_targets(task, trained), task.align_classes(output, batch.targets)[0].shape[1])
        tally = tally_split(task, module, dataset, "cpu", constant=shares)
        return ConstantScores(**dict(_score_tally(task, dataset, tally)), answer="majority class")
    output, target = predictions(task, module, dataset, "cpu")
    if not isinstance(output, torch.Tensor) or not isinstance(target, torch.Tensor):
        # Nothing says which output predicts which target, so every row gets the model's mean output.
        mean = map_tensors(_repeat_mean, _without_batch_means(output))
        return ConstantScores(**dict(_scores(task, dataset, mean, target)), answer="mean")
    known = _join_targets(task, trained)
    with task.blamed("a constant answer"):
        found = _scores(task, dataset, _constant(task, output, target, known).expand_as(output).contiguous(), target)
    answer: Answer = "majority class" if _are_classes(known) else "mean"
    return ConstantScores(**dict(found), answer=answer)


def _join_targets(task: Task, dataset: Dataset[Any]) -> Any:
    with task.blamed("data()"):
        targets = [part.targets for parts in load_batches(task, dataset, batch_size=_LOADED) for part in parts]
        return join_rows(targets, IGNORED)


def _repeat_mean(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.double().mean(dim=0).to(tensor.dtype).expand_as(tensor).contiguous()


def _without_batch_means(output: Any) -> Any:
    """Return an output with NaN for a model's own loss, which is not that of other rows or of other answers."""
    return map_tensors(lambda each: each if each.ndim else torch.tensor(math.nan), output)


def _constant(task: Task, output: torch.Tensor, target: torch.Tensor, known: torch.Tensor) -> torch.Tensor:
    """Return the answer of whoever has seen no inputs and only the targets `known`; it broadcasts to `output`.

    Outputs (n, classes, …) for targets (n, …) get the logarithms of the classes' shares. Any other output gets the
    mean: as it is, or as its logarithm or its logit, whichever has the least of the task's own loss.
    """
    if not target.is_floating_point() and output.ndim == target.ndim + 1 and output.shape[1] > 1:
        return _log_shares(known, output.shape[1]).to(output.dtype).reshape(1, -1, *[1] * (output.ndim - 2))
    mean = known.to(output.dtype).mean(dim=0, keepdim=True)
    if not task.has_own_loss:
        are_logits = _are_classes(known) and ((output < 0) | (output > 1)).any()
        return mean.logit(eps=1e-9) if are_logits else mean

    def loss(answer: torch.Tensor) -> float:
        with suppress(TaskError):  # such as a probability below 0
            value = task.loss(answer.expand_as(output).contiguous(), target).item()
            return value if math.isfinite(value) else math.inf
        return math.inf

    return min(mean, mean.log(), mean.logit(), key=loss)


def _log_shares(known: torch.Tensor, classes: int) -> torch.Tensor:
    labels = known[known >= 0].long()
    return (torch.bincount(labels, minlength=classes)[:classes] / len(labels)).clamp(min=1e-9).log()


def _are_classes(targets: torch.Tensor) -> bool:
    return not targets.is_floating_point() or bool(((targets == 0) | (targets == 1)).all())


def _scores(task: Task, dataset: Dataset[Any], output: Any, target: Any) -> Scores:
    def measure(kept: torch.Tensor | None) -> Metrics:
        if kept is None:
            return task.metrics(output, target)
        with task.blamed("selecting rows"):  # not every output has one entry per row
            return task.metrics(*select_rows((_without_batch_means(output), target), kept))

    if not count_rows(target):
        return Scores(rows=len(cast(Sized, dataset)), metrics=_finite(measure(None)), partial=())
    return _jackknife(_find_examples(task, dataset, count_rows(target)), measure)


def _score_tally(task: Task, dataset: Dataset[Any], tally: Tally) -> Scores:
    examples = _find_examples(task, dataset, len(tally.rows))
    return _jackknife(examples, lambda kept: metrics_of_tally(tally.rows if kept is None else tally.rows[kept]))


def _find_examples(task: Task, dataset: Dataset[Any], rows: int) -> torch.Tensor:
    """Return the number of the example that each row comes from, where collate() keeps an example's rows together."""
    if task.has_own_collate and rows != len(cast(Sized, dataset)):
        with task.blamed("data()"):
            sizes = [count_rows(batch.targets) for (batch,) in load_batches(task, dataset, batch_size=1)]
        if sum(sizes) == rows:
            return torch.repeat_interleave(torch.tensor(sizes))
    return torch.arange(rows)


def _jackknife(examples: torch.Tensor, measure: Callable[[torch.Tensor | None], Metrics]) -> Scores:
    """Return the metrics of all rows, and of all but each group; `measure` takes a mask, or None for all.

    Args:
        examples: the example of each row. Its rows are not independent, and are left out together.
    """
    # The groups are drawn, for rows may be sorted; always the same, for models are compared by them.
    rows = int(examples.max()) + 1
    groups = (torch.randperm(rows, generator=torch.Generator().manual_seed(0)) % _GROUPS)[examples]
    left_out = range(min(rows, _GROUPS) if rows > 1 else 0)
    metrics = _finite(measure(None))
    try:
        with warnings.catch_warnings(action="ignore"):  # a part may lack a class, of which an AUC complains
            parts = [_finite(measure(groups != out)) for out in left_out]
    except TaskError:
        parts = []  # the whole has a value, and no interval
    return Scores(rows=rows, metrics=metrics, partial=tuple(parts))


def _finite(metrics: Metrics) -> Metrics:
    return {name: value for name, value in metrics.items() if math.isfinite(value)}
