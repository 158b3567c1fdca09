"""Score a PyTorch task's models on held-out rows, so that they can be compared.

*Scores* are metrics together with their jackknife replicates, from which confidence intervals are computed.

A task without its own metrics() is scored as a classifier, from a *tally*: each row's numbers of correct predictions
and of labels. `task.blamed(…)` turns an error in its block into a TaskError.
"""

import math
import warnings
from collections.abc import Callable, Sequence, Sized
from typing import Any, cast

import torch
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.learners.results.scores import Scores
from fedbucket.networks.pytorch.data.classes import IGNORED
from fedbucket.networks.pytorch.data.collation import load_batches
from fedbucket.networks.pytorch.data.structures import count_rows, join_rows, to_device
from fedbucket.networks.pytorch.metrics.evaluation import (
    MetricCounts,
    metrics_of_tally,
    predict_groups,
    run_batches,
    tally_split,
)
from fedbucket.networks.pytorch.metrics.omissions import record_omission
from fedbucket.networks.pytorch.metrics.shape_groups import (
    Predicted,
    average_groups,
    measure_rows,
    number_rows,
    replace_scalars_with_nan,
)
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics
from fedbucket.tables.rows.encoding import Floats

_TARGET_BATCH_SIZE = 64
_JACKKNIFE_GROUPS = 20  # enough for an interval; each group costs one call of metrics() per model


def score(task: Task, module: Module, dataset: Dataset[Any], device: str = "cpu") -> Scores:
    """Return the scores of `module` on all of `dataset`; raises TaskError."""
    if not task.has_own_metrics:
        return _score_tally(task, dataset, tally_split(task, module, dataset, device))
    return _score_with_own_metrics(task, dataset, predict_groups(task, module, dataset, device))


def score_output(task: Task, dataset: Dataset[Any], output: Floats) -> Scores:
    """Score another kind of model's predictions for `dataset`, given as `output`, with the task's own metrics()."""
    groups = number_rows([torch.from_numpy(output)], [_join_targets(task, dataset)], [len(output)])
    return _score_with_own_metrics(task, dataset, groups)


def score_replaced_output(
    task: Task, module: Module, dataset: Dataset[Any], constant: Callable[[Any, Any], Any], device: str = "cpu"
) -> Scores:
    """Return the scores of constant(output, targets), which replaces the module's output."""
    if task.has_own_metrics:
        groups = []
        for group in predict_groups(task, module, dataset, device):
            groups.append(group._replace(output=replace_scalars_with_nan(constant(group.output, group.targets))))
        return _score_with_own_metrics(task, dataset, groups)
    batch, output = next(run_batches(task, module, dataset, device))
    scores, _ = task.align_classes(constant(to_device(output, "cpu"), batch.targets), batch.targets)
    by_position = scores.movedim(1, -1).flatten(end_dim=-2)
    return _score_tally(task, dataset, tally_split(task, module, dataset, device, constant=by_position[0]))


def _join_targets(task: Task, dataset: Dataset[Any]) -> Any:
    with task.blamed("data()"):
        targets = []
        for parts in load_batches(task, dataset, batch_size=_TARGET_BATCH_SIZE):
            targets += [part.targets for part in parts]
        return join_rows(targets, fill=IGNORED)  # shorter rows of labels are padded with the ignored label


def _score_with_own_metrics(task: Task, dataset: Dataset[Any], groups: Sequence[Predicted]) -> Scores:
    results = [task.metrics(group.output, group.targets) for group in groups]

    def measure(mask: torch.Tensor | None) -> Metrics:
        if mask is None:
            return average_groups(groups, results)
        kept_groups = []
        kept_results = []
        for group, metrics in zip(groups, results, strict=True):
            is_kept = mask[group.rows]
            if is_kept.any():
                kept_groups.append(group._replace(rows=group.rows[is_kept]))
                kept_results.append(metrics if is_kept.all() else measure_rows(task, group, is_kept))
        return average_groups(kept_groups, kept_results)

    rows = sum(count_rows(group.targets) for group in groups)
    if rows:
        scores = _jackknife(_find_examples(task, dataset, rows), measure)
    else:  # the targets cannot be divided into rows, so there is no jackknife
        scores = Scores(rows=len(cast(Sized, dataset)), metrics=_drop_non_finite(measure(None)), partial=())
    return scores.model_copy(update={"shape_groups": len(groups)})


def _score_tally(task: Task, dataset: Dataset[Any], tally: MetricCounts) -> Scores:
    def measure(mask: torch.Tensor | None) -> Metrics:
        rows = tally.rows if mask is None else tally.rows[mask]
        return metrics_of_tally(rows, tally.has_tokens)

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
    except TaskError as error:
        record_omission("the confidence intervals of your metrics", error)
        replicates = []
    return Scores(rows=example_count, metrics=metrics, partial=tuple(replicates))


def _drop_non_finite(metrics: Metrics) -> Metrics:
    return {name: value for name, value in metrics.items() if math.isfinite(value)}
