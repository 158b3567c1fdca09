"""Score a script's model, or a constant, by fedbucket's measures and by the user's own metrics."""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.learners.results.comparison import choose_mask_metric
from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.networks.pytorch.metrics.constant import fit_constant, name_constant
from fedbucket.networks.pytorch.metrics.evaluation import predict_groups
from fedbucket.networks.pytorch.metrics.masks import predicts_masks
from fedbucket.networks.pytorch.metrics.measures import (
    Constant,
    compute_measures,
    score_measures,
    total_batches,
)
from fedbucket.networks.pytorch.metrics.omissions import record_omission
from fedbucket.networks.pytorch.metrics.scoring import score, score_replaced_output
from fedbucket.networks.pytorch.metrics.shape_groups import Predicted, measure_groups
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics


def score_module(task: Task, module: Module, rows: Dataset[Any], device: str = "cpu") -> Scores:
    """Return a module's scores. The task must come from `with_loss_per_example`."""
    scores = score_measures(task, module, rows, device=device)
    own_metrics: Metrics = {}
    if task.has_own_metrics:
        groups = predict_groups(task, module, rows, device)
        own_metrics = measure_groups(task, groups)
        scores = _add_own_metrics(scores, own_metrics).model_copy(update={"shape_groups": len(groups)})
    if predicts_masks(task, module, rows, device):
        return scores.model_copy(update={"leading_metric": choose_mask_metric(own_metrics)})
    return scores


def score_task(task: Task, module: Module, rows: Dataset[Any], device: str = "cpu") -> Scores:
    """Return a module's scores by a task's metrics alone, unless they cannot judge its masks."""
    return _judge_masks(score(task, module, rows, device), task, module, rows, device)


def _judge_masks(
    scores: Scores, task: Task, module: Module, rows: Dataset[Any], device: str, constant: Constant | None = None
) -> Scores:
    """Name the leading metric if a task predicts masks."""
    if not predicts_masks(task, module, rows, device):
        return scores
    metrics = add_mask_loss(scores.metrics, task, module, rows, device, constant)
    return scores.model_copy(update={"metrics": metrics, "leading_metric": choose_mask_metric(scores.metrics)})


def add_mask_loss(
    metrics: Metrics, task: Task, module: Module, rows: Dataset[Any], device: str, constant: Constant | None = None
) -> Metrics:
    """Return a task's metrics of masks, with its loss if that must lead and is missing."""
    has_unknown_loss = task.trains_itself and task.has_own_metrics and not task.has_own_loss
    if "loss" in metrics or choose_mask_metric(metrics) != "loss" or has_unknown_loss:
        return metrics
    try:
        measures = compute_measures(total_batches(task, module, rows, device, constant))
    except TaskError as error:  # the loss may accept only the crops that it trains on
        record_omission("the loss, by which masks are compared", error)
        return metrics
    return metrics | {"loss": measures["loss"]} if "loss" in measures else metrics


def score_best_constant(task: Task, module: Module, rows: Dataset[Any], device: str = "cpu") -> ConstantScores | None:
    """Return the scores of the best constant on these rows, if there is one. The module gives its form."""
    constant = fit_constant(task, module, rows, device, keeps_shares=True)
    if constant is None:
        return None
    scores = score_measures(task, module, rows, constant, device)
    if {"accuracy", "loss"} <= scores.metrics.keys():  # another constant may have a lower loss
        metrics = {name: value for name, value in scores.metrics.items() if name != "loss"}
        scores = scores.model_copy(update={"metrics": metrics | _measure_lowest_loss(task, module, rows, device)})
    if task.has_own_metrics:
        groups = predict_groups(task, module, rows, device)
        scores = _add_own_metrics(scores, _measure_constant(task, groups, constant))
    return ConstantScores(**dict(scores), answer="constant")


def _measure_lowest_loss(task: Task, module: Module, rows: Dataset[Any], device: str) -> Metrics:
    """Return the "loss" of the constant that minimises it; nothing if there is none."""
    best = fit_constant(task, module, rows, device)
    if best is None:
        return {}
    measures = compute_measures(total_batches(task, module, rows, device, constant=best))
    return {"loss": measures["loss"]} if "loss" in measures else {}


def _measure_constant(task: Task, groups: Sequence[Predicted], constant: Constant) -> Metrics:
    """Return the user's own metrics of a constant. They are NaN if metrics() rejects it."""
    constant_groups = [group._replace(output=constant(group.output, group.targets)) for group in groups]
    try:
        return measure_groups(task, constant_groups)
    except TaskError as error:
        record_omission("your metrics of the constant prediction", error, code="data-remark")
    with suppress(TaskError):  # the model is only asked for the metrics' names, and may be untrained
        return dict.fromkeys(measure_groups(task, groups), math.nan)
    return {}


@restores_loss
def score_constant(
    task: Task, module: Module, trained: Dataset[Any], dataset: Dataset[Any], device: str = "cpu"
) -> ConstantScores:
    """Return a task's own metrics on `dataset`, for the constant that is fitted to the rows `trained`.

    Raises:
        TaskError: the task failed, it has no best constant, or its metrics() rejects that.
    """
    with task.blamed("a constant answer"):
        constant = fit_constant(task, module, trained, device, keeps_shares=True)
        if constant is None:
            raise TaskError(f"{task.path}: no constant prediction minimises the loss")
        scores = score_replaced_output(task, module, dataset, constant, device)
        scores = _judge_masks(scores, task, module, dataset, device, constant)
        if not task.has_own_metrics:
            return ConstantScores(**dict(scores), answer="majority class")
        output, targets, *_ = predict_groups(task, module, trained, device)[0]
        return ConstantScores(**dict(scores), answer=name_constant(constant(output, targets), targets))


def _add_own_metrics(scores: Scores, metrics: Metrics) -> Scores:
    """Add the user's own metrics to the measures. One with a measure's name removes that measure and its interval."""
    finite = {name: value for name, value in (scores.metrics | metrics).items() if math.isfinite(value)}
    for name in sorted(metrics.keys() - finite.keys()):
        record_omission(f"{name} of every prediction", "Where it is not finite, it is left out.", code="data-remark")
    replicates = []
    for replicate in scores.partial:
        replicates.append({name: value for name, value in replicate.items() if name not in metrics})
    return Scores(rows=scores.rows, metrics=finite, partial=tuple(replicates))
