"""Call a task's own metrics() on outputs that differ in shape, without padding them.

A metric would count padding: a logit of 0 is a lesion to `sigmoid() >= 0.5`. So it gets each group of equal shape by
itself, and the results are averaged. Only token sequences are padded, if their targets mark that for the metric.
"""

import math
import warnings
from collections import defaultdict
from collections.abc import Hashable, Sequence
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedbucket.networks.pytorch.data.classes import IGNORED
from fedbucket.networks.pytorch.data.structures import (
    count_rows,
    join_rows,
    list_row_shapes,
    list_tensors,
    map_tensors,
    select_rows,
)
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics

_TRIAL_BATCHES = 16
_TOLERANCE = 1e-4  # relative


class Predicted(NamedTuple):
    """The outputs and targets of some examples.

    Attributes:
        rows: the positions of their rows among those of the whole data set. collate() may make several of an example.
    """

    output: Any
    targets: Any
    examples: int
    rows: Tensor


def join_predicted(batches: Sequence[Predicted]) -> Predicted:
    """Concatenate batches. Where rows differ in length, outputs are padded with 0, and integer targets with -100."""
    sizes = [batch.examples for batch in batches]
    return Predicted(
        output=join_rows([batch.output for batch in batches], rows=sizes),
        targets=join_rows([batch.targets for batch in batches], IGNORED),
        examples=sum(sizes),
        rows=torch.cat([batch.rows for batch in batches]),
    )


def group_by_shape(task: Task, batches: Sequence[Predicted], *, reads_tokens: bool) -> list[Predicted]:
    """Join the batches into the groups on which to call metrics(). `reads_tokens`: the model has integer inputs."""
    by_shape: defaultdict[Hashable, list[Predicted]] = defaultdict(list)
    for batch in batches:
        by_shape[list_row_shapes((batch.output, batch.targets))].append(batch)
    if len(by_shape) > 1 and _may_pad(task, batches, reads_tokens):
        return [join_predicted(batches)]
    return [join_predicted(group) for group in by_shape.values()]


def _may_pad(task: Task, batches: Sequence[Predicted], reads_tokens: bool) -> bool:
    """Return whether the batches hold token sequences, and the metric skips their padding."""
    sequences = [tensor for batch in batches for tensor in list_tensors(batch.targets) if tensor.ndim > 1]
    if not all(tensor.ndim == 2 and tensor.dtype in (torch.int32, torch.int64) for tensor in sequences):
        return False
    if any((labels == IGNORED).any() for labels in sequences):  # the user's own padding
        return True
    if not reads_tokens or len({len(list_row_shapes(batch.output)) for batch in batches}) > 1:
        return False
    widest = max(batches, key=_count_row_values)
    narrower = [batch for batch in batches if _count_row_values(batch) < _count_row_values(widest)]
    with warnings.catch_warnings(action="ignore"):  # a metric may warn of so few rows
        return bool(narrower) and _skips_padding(task, narrower[:_TRIAL_BATCHES], widest)


def _count_row_values(batch: Predicted) -> int:
    return sum(shape.numel() for shape in list_row_shapes((batch.output, batch.targets)))


def _skips_padding(task: Task, batches: Sequence[Predicted], wider: Predicted) -> bool:
    """Return whether the metrics of `batches` stay the same if these are padded to the length of `wider`."""
    results = []
    rows = torch.arange(sum(len(batch.rows) for batch in batches))
    for joined in (join_predicted(batches), join_predicted([*batches, wider])):
        try:
            results.append(measure_rows(task, joined, rows))
        except TaskError:  # it may be undefined on so few rows, or reject the label -100
            return _accepts_padding(task, [*batches, wider])
    narrow, wide = (torch.tensor(list(metrics.values()), dtype=torch.float64) for metrics in results)
    return narrow.shape == wide.shape and torch.allclose(narrow, wide, rtol=_TOLERANCE, equal_nan=True)


def _accepts_padding(task: Task, batches: Sequence[Predicted]) -> bool:
    joined = join_predicted(batches)
    try:
        task.metrics(joined.output, joined.targets)
    except TaskError:
        return False
    return True


def measure_groups(task: Task, groups: Sequence[Predicted]) -> Metrics:
    """Return the task's own metrics of all groups; raises TaskError."""
    return average_groups(groups, [task.metrics(group.output, group.targets) for group in groups])


def measure_rows(task: Task, group: Predicted, rows: Tensor) -> Metrics:
    """Return the task's own metrics of some of a group's rows, which are given by a mask or by indices."""
    with task.blamed("selecting rows"):  # not every output has one entry per row
        return task.metrics(*select_rows((replace_scalars_with_nan(group.output), group.targets), rows))


def average_groups(groups: Sequence[Predicted], results: Sequence[Metrics]) -> Metrics:
    """Return the mean of the groups' metrics, weighted by their rows.

    A metric skips the groups on which it is undefined, as Dice is without a lesion, unless the model has failed there.
    """
    if len(groups) == 1:
        return results[0]
    means = {}
    for name in dict.fromkeys(name for metrics in results for name in metrics):
        values = []
        weights = []
        for group, metrics in zip(groups, results, strict=True):
            value = metrics.get(name, math.nan)
            if not math.isnan(value) or _has_nan(group.output):
                values.append(value)
                weights.append(len(group.rows))
        is_defined = bool(values) and all(map(math.isfinite, values))
        means[name] = fmean(values, weights) if is_defined else math.nan
    return means


def _has_nan(output: Any) -> bool:
    return any(tensor.isnan().any() for tensor in list_tensors(output))


def replace_scalars_with_nan(output: Any) -> Any:
    """Replace scalars, such as a model's own loss, with NaN.

    A scalar summarises the model's output on all rows, so it would be wrong for a subset or for a constant answer.
    """

    def replace_scalar(tensor: Tensor) -> Tensor:
        if tensor.ndim == 0:
            return torch.tensor(math.nan)
        return tensor

    return map_tensors(replace_scalar, output)


def number_rows(outputs: Sequence[Any], targets: Sequence[Any], sizes: Sequence[int]) -> list[Predicted]:
    """Return consecutive batches, each of `sizes` examples, with the positions of their rows."""
    counts = [count_rows(batch) or size for batch, size in zip(targets, sizes, strict=True)]
    rows = torch.split(torch.arange(sum(counts)), counts)
    return [Predicted(*fields) for fields in zip(outputs, targets, sizes, rows, strict=True)]
