"""Evaluate a PyTorch task's model on a data set, such as its validation split.

A task's own metrics() needs all outputs at once. The default metrics need only a *tally* of a few counts per row, so
only one batch of outputs is in memory at a time.

`task.blamed` turns an error in the task's code into a TaskError with the task's line number.
"""

from collections.abc import Iterator, Mapping, Sized
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.learners.results.scores import PERPLEXITY
from fedbucket.networks.pytorch.data.classes import (
    predicts_next_token,
    predicts_tokens,
    sum_cross_entropies,
    tally_rows,
)
from fedbucket.networks.pytorch.data.collation import Batch, collate_examples
from fedbucket.networks.pytorch.data.structures import (
    call_model,
    copy_row_marks,
    count_rows,
    list_tensors,
    map_tensors,
    mark_row_lists,
    to_device,
)
from fedbucket.networks.pytorch.metrics.scored_batches import load_scored_batches, rejoin_parts
from fedbucket.networks.pytorch.metrics.shape_groups import (
    Predicted,
    group_by_shape,
    join_predicted,
    measure_groups,
    number_rows,
)
from fedbucket.networks.pytorch.model_weights.master_weights import is_16_bit
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics

_MIN_BATCH = 16  # however large the inputs are; only large outputs can force a smaller batch
_MAX_BATCH = 1024
# The batch size is chosen so that a batch has about this many input or output elements.
_INPUT_ELEMENTS = 2**16  # small, because a hidden layer may have a hundred times as many elements as the input
_OUTPUT_ELEMENTS = 2**22  # needed because a language model has far more outputs than inputs


class MetricCounts(NamedTuple):
    """The per-row counts from which the default metrics are computed.

    Attributes:
        rows: shape (n, 2): each row's numbers of correct predictions, and of labels that are not ignored. A third
            column has the summed cross entropy if the model computes its own loss, or predicts tokens.
        is_finite: whether any output is a finite number.
        has_tokens: whether the model predicts tokens.
    """

    rows: Tensor
    is_finite: bool
    has_tokens: bool = False


def evaluate(task: Task, module: Module, dataset: Dataset[Any], device: str) -> Metrics:
    """Return the task's metrics of `module` on all of `dataset`; raises TaskError."""
    metrics, _ = evaluate_checked(task, module, dataset, device)
    return metrics


def evaluate_checked(task: Task, module: Module, dataset: Dataset[Any], device: str) -> tuple[Metrics, bool]:
    """Return the task's metrics, and whether any output is a finite number."""
    if not task.has_own_metrics:
        tally = tally_split(task, module, dataset, device)
        return metrics_of_tally(tally.rows, tally.has_tokens), tally.is_finite
    groups = predict_groups(task, module, dataset, device)
    has_finite_output = any(tensor.isfinite().any() for group in groups for tensor in list_tensors(group.output))
    return measure_groups(task, groups), has_finite_output


def predict_groups(task: Task, module: Module, dataset: Dataset[Any], device: str) -> list[Predicted]:
    """Return the outputs and targets of all of `dataset`, on the CPU, as metrics() gets them; raises TaskError."""
    batches, reads_tokens = _predict_batches(task, module, dataset, device)
    with task.blamed("evaluation"):
        return group_by_shape(task, batches, reads_tokens=reads_tokens)


def predictions(task: Task, module: Module, dataset: Dataset[Any], device: str) -> tuple[Any, Any]:
    """Return the outputs of `module` for all of `dataset`, and the targets, on the CPU; raises TaskError.

    Where rows differ in length, outputs are padded with 0, and integer targets with -100. A metric could count that
    padding, so it gets `predict_groups` instead. Lists with one entry per example are concatenated.
    """
    batches, _ = _predict_batches(task, module, dataset, device)
    with task.blamed("evaluation"):
        joined = join_predicted(batches)
    return joined.output, joined.targets


def has_integer_inputs(inputs: Any) -> bool:
    """Return whether a batch's inputs may hold tokens."""
    return any(tensor.dtype in (torch.int32, torch.int64) for tensor in list_tensors(inputs))


def _predict_batches(task: Task, module: Module, dataset: Dataset[Any], device: str) -> tuple[list[Predicted], bool]:
    """Return each batch's outputs and targets, ready for `join_rows`, and whether the inputs may hold tokens."""
    outputs = []
    targets = []
    sizes = []
    for batch, output in run_batches(task, module, dataset, device):
        outputs.append(map_tensors(Tensor.cpu, _without_cache(output)))
        targets.append(batch.targets)
        sizes.append(batch.rows)
    del output  # it may hold a large attention cache
    reads_tokens = has_integer_inputs(batch.inputs)
    batch_count = len(sizes)  # without the extra batch that may be added below

    are_tensors = isinstance(outputs[0], Tensor) and isinstance(targets[0], Tensor)
    if len(set(sizes)) == 1 and not are_tensors:
        # If all batches have n rows, a list of length n may hold one entry per row, or n different outputs. An extra
        # batch of a different size tells the two apart. That batch is left out of the result.
        probe, probe_output = _run_other_size(task, module, dataset, device, sizes[0])
        outputs.append(probe_output)
        targets.append(to_device(probe.targets, "cpu"))
        sizes.append(probe.rows)

    with task.blamed("evaluation"):
        # Find the lists that have one entry per row, by comparing their lengths with the batches' sizes. Mark them,
        # so that `join_rows` concatenates them.
        marked_output = mark_row_lists(sizes, *outputs)
        marked_targets = mark_row_lists(sizes, *targets)
        can_join_targets = count_rows(marked_targets) > 0  # 0 if they contain neither a tensor nor a marked list
        if not can_join_targets and batch_count > 1:
            raise TaskError(
                f"{task.path}: collate() gives a {type(targets[0]).__name__} as the targets, which cannot be joined "
                "across batches: expected tensors, such as a graph's y, or a list with one entry per example"
            )
        outputs = [copy_row_marks(part, marked_output) for part in outputs[:batch_count]]
        targets = [copy_row_marks(part, marked_targets) for part in targets[:batch_count]]
    return number_rows(outputs, targets, sizes[:batch_count]), reads_tokens


def _run_other_size(task: Task, module: Module, dataset: Dataset[Any], device: str, size: int) -> tuple[Batch, Any]:
    """Return a small batch whose size is not `size`, and the model's output for it."""
    other_size = 2 if size == 1 else 1
    with task.blamed("evaluation"), torch.no_grad():
        batch, *_ = collate_examples(task, [dataset[0]] * other_size)
        output = call_model(module, to_device(batch.inputs, device))
    return batch, _without_cache(output)


def tally_split(
    task: Task, module: Module, dataset: Dataset[Any], device: str, constant: Tensor | None = None
) -> MetricCounts:
    """Return the counts behind the default metrics; raises TaskError.

    Args:
        constant: scores of shape (classes,) that replace every output, to evaluate the constant-prediction baseline.
    """
    rows = []
    has_finite_output = False
    has_tokens = False
    for batch, output in run_batches(task, module, dataset, device):
        scores, labels = task.align_classes(
            output, to_device(batch.targets, device), predicts_next_token(module, batch.inputs)
        )
        if constant is not None:
            trailing_axes = (1,) * (scores.ndim - 2)  # the axes after (rows, classes)
            scores = constant.to(scores).reshape(1, -1, *trailing_axes).expand_as(scores)
        columns = [tally_rows(scores, labels)]
        has_tokens = predicts_tokens(module, scores) and not labels.is_floating_point()
        if has_tokens or (isinstance(output, Mapping) and output.get("loss") is not None):
            # The model's own loss is one number for the whole batch, but the tally needs one per row.
            columns.append(sum_cross_entropies(scores, labels)[:, None])
        rows.append(torch.cat(columns, dim=1))
        has_finite_output = has_finite_output or bool(scores.isfinite().any())
    return MetricCounts(torch.cat(rows), has_finite_output, has_tokens)


def metrics_of_tally(rows: Tensor, has_tokens: bool = False) -> Metrics:
    """Return the default metrics of some rows of a `MetricCounts`; NaN if all their labels are ignored."""
    totals = rows.sum(dim=0)
    correct, counted = totals[:2]
    metrics = {"accuracy": (correct / counted).item()}
    if len(totals) > 2:  # the optional third column is the loss
        metrics["loss"] = (totals[2] / counted).item()
    if has_tokens:
        metrics[PERPLEXITY] = (totals[2] / counted).exp().item()
    return metrics


@restores_loss
def mean_loss(task: Task, module: Module, dataset: Dataset[Any], device: str) -> float:
    """Return the task's mean loss on `dataset`, with each batch weighted by its number of rows; raises TaskError."""
    total = sum(
        task.loss(output, to_device(batch.targets, device)).item() * batch.rows
        for batch, output in run_batches(task, module, dataset, device)
    )
    return total / len(cast(Sized, dataset))


def run_batches(task: Task, module: Module, dataset: Dataset[Any], device: str) -> Iterator[tuple[Batch, Any]]:
    """Yield each batch with the model's output, in evaluation mode; raises TaskError."""
    require_non_empty_split(task, dataset)
    module.to(device).eval()
    has_16_bit_weights = any(map(is_16_bit, module.parameters()))

    def run(batch: Batch) -> Any:
        with torch.no_grad():
            output = call_model(module, to_device(batch.inputs, device))
        if not list_tensors(output):
            raise TaskError(
                f"{task.path}: model() gives a {type(output).__name__}, expected a tensor, or a dict or tuple of "
                "tensors, as metrics(output, target) takes it"
            )
        # In 16 bits, a loss such as that of a rare event is far too low. But the loss of a 16-bit model may hold 16-bit
        # tensors, and is known to accept float32 only if it gets such targets.
        has_float32_targets = any(target.dtype == torch.float32 for target in list_tensors(batch.targets))
        if any(map(is_16_bit, list_tensors(output))) and (has_float32_targets or not has_16_bit_weights):
            return map_tensors(lambda tensor: tensor.float() if is_16_bit(tensor) else tensor, output)
        return output

    with task.blamed("evaluation"):
        (first_row,) = collate_examples(task, [dataset[0]])
        size = _choose_batch_size(first_row.inputs, run(first_row))
        loader = iter(load_scored_batches(task, dataset, size))
    while True:
        # The yield stays outside `task.blamed`, so that the caller's own errors are not reported as the task's.
        with task.blamed("evaluation"):
            parts = next(loader, None)  # a batch has several parts if its examples differ in shape
            if parts is None:
                return
            results = [(part, run(part)) for part in parts]
            if task.has_own_loss:
                results = rejoin_parts(results)
        yield from results


def _choose_batch_size(row_inputs: Any, row_output: Any) -> int:
    input_size = sum(tensor.numel() for tensor in list_tensors(row_inputs))
    output_size = sum(tensor.numel() for tensor in list_tensors(row_output))
    input_limit = max(_MIN_BATCH, _INPUT_ELEMENTS // max(input_size, 1))
    output_limit = max(1, _OUTPUT_ELEMENTS // max(output_size, 1))
    return min(_MAX_BATCH, input_limit, output_limit)


def require_non_empty_split(task: Task, dataset: Dataset[Any]) -> None:
    """Raise TaskError if there is nothing to evaluate on."""
    if not len(cast(Sized, dataset)):
        raise TaskError(
            f"{task.path}: data() gave no examples to evaluate on; expected some, or None for no such split"
        )


def _without_cache(output: Any) -> Any:
    """If the output is a dict, drop its entries that hold no tensor, such as a language model's attention cache."""
    if not isinstance(output, dict):
        return output
    entries_with_tensors = {key: value for key, value in output.items() if list_tensors(value)}
    output_class = type(output)
    return output_class(**entries_with_tensors)
