"""Score a PyTorch task's models on held-out rows, so that they can be compared.

*Scores* are metrics together with their jackknife replicates, from which confidence intervals are computed. The
*constant answer* is the baseline that any model must beat: the same prediction for every row.

A task without its own metrics() is scored as a classifier, from a *tally*: each row's numbers of correct predictions
and of labels. `task.blamed(…)` turns an error in its block into a TaskError.
"""

import math
import warnings
from collections.abc import Callable, Sized
from contextlib import suppress
from typing import Any, cast

import torch
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.learners.neural.assessment.evaluation import (
    MetricCounts,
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

_TARGET_BATCH_SIZE = 64
_JACKKNIFE_GROUPS = 20  # enough for an interval; each group costs one call of metrics() per model
_MIN_PROBABILITY = 1e-9  # keeps the logarithm and the logit finite for a class that never occurs


def score(task: Task, module: Module, dataset: Dataset[Any], device: str = "cpu") -> Scores:
    """Return the scores of `module` on all of `dataset`; raises TaskError."""
    if not task.has_own_metrics:
        return _score_tally(task, dataset, tally_split(task, module, dataset, device))
    return _score_with_own_metrics(task, dataset, *predictions(task, module, dataset, device))


def score_output(task: Task, dataset: Dataset[Any], output: Floats) -> Scores:
    """Score another kind of model's predictions for `dataset`, given as `output`, with the task's own metrics()."""
    return _score_with_own_metrics(task, dataset, torch.from_numpy(output), _join_targets(task, dataset))


@restores_loss
def score_constant(task: Task, module: Module, trained: Dataset[Any], dataset: Dataset[Any]) -> ConstantScores:
    """Return the scores of the best constant answer on `dataset`.

    Args:
        module: any of the task's models. Only the shape of its output matters.
        trained: the training rows, whose targets determine the answer.

    Raises:
        TaskError: the task failed, or its metrics() rejects a constant answer.
    """
    if not task.has_own_metrics:
        batch, output = next(run_batches(task, module, dataset, "cpu"))
        training_targets = _join_targets(task, trained)
        class_scores, _ = task.align_classes(output, batch.targets)
        log_shares = _log_shares(training_targets, classes=class_scores.shape[1])
        tally = tally_split(task, module, dataset, "cpu", constant=log_shares)
        scores = _score_tally(task, dataset, tally)
        return ConstantScores(**dict(scores), answer="majority class")
    output, target = predictions(task, module, dataset, "cpu")
    if not isinstance(output, torch.Tensor) or not isinstance(target, torch.Tensor):
        # With several outputs or targets, it is unknown which output predicts which target. The constant is then the
        # model's mean output.
        mean = map_tensors(_repeat_mean, _replace_scalars_with_nan(output))
        scores = _score_with_own_metrics(task, dataset, mean, target)
        return ConstantScores(**dict(scores), answer="mean")
    training_targets = _join_targets(task, trained)
    with task.blamed("a constant answer"):
        constant = _best_constant(task, output, target, training_targets)
        scores = _score_with_own_metrics(task, dataset, constant.expand_as(output).contiguous(), target)
    has_classes = _predicts_classes(output, target) or _are_binary(training_targets)
    answer: Answer = "majority class" if has_classes else "mean"
    return ConstantScores(**dict(scores), answer=answer)


def _join_targets(task: Task, dataset: Dataset[Any]) -> Any:
    with task.blamed("data()"):
        targets = []
        for parts in load_batches(task, dataset, batch_size=_TARGET_BATCH_SIZE):
            targets += [part.targets for part in parts]
        return join_rows(targets, fill=IGNORED)  # shorter rows of labels are padded with the ignored label


def _repeat_mean(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.double().mean(dim=0).to(tensor.dtype).expand_as(tensor).contiguous()


def _replace_scalars_with_nan(output: Any) -> Any:
    """Replace scalars, such as a model's own loss, with NaN.

    A scalar summarises the model's output on all rows, so it would be wrong for a subset or for a constant answer.
    """

    def replace_scalar(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.ndim == 0:
            return torch.tensor(math.nan)
        return tensor

    return map_tensors(replace_scalar, output)


def _best_constant(
    task: Task, output: torch.Tensor, target: torch.Tensor, training_targets: torch.Tensor
) -> torch.Tensor:
    """Return the best constant prediction, computed from the training targets. It broadcasts to `output`.

    Outputs (n, classes, …) for targets (n, …) get the logarithms of the classes' shares. Any other output gets the
    targets' mean, on the scale that the model predicts on. That scale is unknown. If the task has its own loss, the
    result is the mean, its logarithm or its logit, whichever has the lowest loss on `target`.
    """
    if _predicts_classes(output, target):
        log_shares = _log_shares(training_targets, classes=output.shape[1]).to(output.dtype)
        trailing_axes = (1,) * (output.ndim - 2)  # the axes after (rows, classes)
        return log_shares.reshape(1, -1, *trailing_axes)
    mean = training_targets.to(output.dtype).mean(dim=0, keepdim=True)
    if not task.has_own_loss:
        if not _are_binary(training_targets):
            return mean
        # Guess the scale from the model's outputs: values outside [0, 1] cannot be probabilities.
        is_logit = (output < 0) | (output > 1)
        return mean.logit(eps=_MIN_PROBABILITY) if is_logit.any() else mean

    def loss(answer: torch.Tensor) -> float:
        with suppress(TaskError):  # a loss may reject the wrong scale, such as a negative logit given as a probability
            value = task.loss(answer.expand_as(output).contiguous(), target).item()
            return value if math.isfinite(value) else math.inf
        return math.inf

    return min(mean, mean.log(), mean.logit(), key=loss)


def _log_shares(training_targets: torch.Tensor, classes: int) -> torch.Tensor:
    labels = training_targets[training_targets >= 0].long()  # the ignored label is negative
    counts = torch.bincount(labels, minlength=classes)[:classes]
    return (counts / len(labels)).clamp(min=_MIN_PROBABILITY).log()


def _predicts_classes(output: torch.Tensor, target: torch.Tensor) -> bool:
    if target.is_floating_point():
        return False
    has_class_axis = output.ndim == target.ndim + 1
    return has_class_axis and output.shape[1] > 1


def _are_binary(targets: torch.Tensor) -> bool:
    if targets.is_floating_point():
        return bool(((targets == 0) | (targets == 1)).all())
    return bool((targets <= 1).all())  # the ignored label is negative


def _score_with_own_metrics(task: Task, dataset: Dataset[Any], output: Any, target: Any) -> Scores:

    def measure(mask: torch.Tensor | None) -> Metrics:
        if mask is None:
            return task.metrics(output, target)
        with task.blamed("selecting rows"):  # not every output has one entry per row
            return task.metrics(*select_rows((_replace_scalars_with_nan(output), target), mask))

    if not count_rows(target):  # the targets cannot be divided into rows, so there is no jackknife
        return Scores(rows=len(cast(Sized, dataset)), metrics=_drop_non_finite(measure(None)), partial=())
    return _jackknife(_find_examples(task, dataset, count_rows(target)), measure)


def _score_tally(task: Task, dataset: Dataset[Any], tally: MetricCounts) -> Scores:
    def measure(mask: torch.Tensor | None) -> Metrics:
        rows = tally.rows if mask is None else tally.rows[mask]
        return metrics_of_tally(rows)

    return _jackknife(_find_examples(task, dataset, len(tally.rows)), measure)


def _find_examples(task: Task, dataset: Dataset[Any], rows: int) -> torch.Tensor:
    """Return, for each output row, the index of the example that it comes from.

    A task's collate() may make several rows of one example. These rows are assumed to be consecutive. If the
    examples, collated one at a time, do not give `rows` rows in total, each row counts as an example of its own.
    """
    if task.has_own_collate and rows != len(cast(Sized, dataset)):
        with task.blamed("data()"):
            sizes = [count_rows(batch.targets) for (batch,) in load_batches(task, dataset, batch_size=1)]
        if sum(sizes) == rows:
            return torch.repeat_interleave(torch.tensor(sizes))  # the sizes [2, 1, 3] give [0, 0, 1, 2, 2, 2]
    return torch.arange(rows)


def assign_jackknife_groups(examples: int) -> torch.Tensor:
    """Return the number of each example's group."""
    # The groups are random, because rows may be sorted. The seed is fixed, because models are compared group by group.
    order = torch.randperm(examples, generator=torch.Generator().manual_seed(0))
    return order % _JACKKNIFE_GROUPS


def _jackknife(examples: torch.Tensor, measure: Callable[[torch.Tensor | None], Metrics]) -> Scores:
    """Return the metrics of all rows, and the metrics with each jackknife group left out in turn.

    Args:
        examples: the index of each row's example. The rows of one example are dependent, and are left out together.
        measure: computes the metrics of the rows in a mask, or of all rows if it is given None.
    """
    example_count = int(examples.max()) + 1
    row_groups = assign_jackknife_groups(example_count)[examples]
    group_count = min(example_count, _JACKKNIFE_GROUPS)
    if example_count == 1:  # leaving out the only example would leave nothing to measure
        group_count = 0

    metrics = _drop_non_finite(measure(None))
    try:
        with warnings.catch_warnings(action="ignore"):  # a task's AUC may warn if the remaining rows lack a class
            replicates = []
            for group in range(group_count):
                is_kept = row_groups != group
                replicates.append(_drop_non_finite(measure(is_kept)))
    except TaskError:
        replicates = []  # the metrics then have no interval
    return Scores(rows=example_count, metrics=metrics, partial=tuple(replicates))


def _drop_non_finite(metrics: Metrics) -> Metrics:
    return {name: value for name, value in metrics.items() if math.isfinite(value)}
