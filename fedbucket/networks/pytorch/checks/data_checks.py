"""Explain why a task cannot be trained, in terms of its data(), its model() and its data file.

torch's errors mention only matrices, and the task's author needs to know which tensor is meant.

Private training suppresses an error that a row causes, and uses a gradient of 0 instead, because a visible failure
could reveal that row. Some checks therefore provoke such errors beforehand.
"""

from collections.abc import Mapping, Sized
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset, Subset

from fedbucket.networks.pytorch.data.collation import load_batches, tensors_of_task
from fedbucket.networks.pytorch.data.structures import call_model, to_device
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

_TRIAL_ROWS = 8
_TRIAL_ROWS_AFTER_FAILURE = 1024
# Inputs up to this width are checked column by column. Wider inputs are usually token sequences, whose positions share
# one embedding, and whose models are slow.
_MAX_TABLE_COLUMNS = 50
_HEAD_BYTES = 2**20  # this much of a data file is read to see whether a row follows the header
_TABLE_SUFFIXES = {".csv", ".tsv", ".txt"}


def describe_missing_rows(folder: Path, source: str) -> str | None:
    """Describe a data file that is missing or empty. Return None if it seems fine, or if `source` is not a file."""
    path = folder / source
    try:
        is_there = path.exists()
    except OSError:  # `source` is too long to be a path
        return None
    if not is_there:
        is_url = "://" in source
        looks_like_path = "/" in source or path.suffix != ""
        if looks_like_path and not is_url:
            return f"there is nothing at {path.resolve()}"
        return None
    path = path.resolve()
    if not path.is_file():
        return None
    with path.open("rb") as file:
        lines = [line for line in file.read(_HEAD_BYTES).splitlines() if line.strip()]
    if not lines:
        return f"no rows in {path}: it is empty"
    if len(lines) == 1 and path.suffix in _TABLE_SUFFIXES:
        return f"no rows in {path}: it has only a header"
    return None


def describe_common_mismatch(task: Task, module: Module, dataset: Dataset[Any], device: str) -> str | None:
    """Return `describe_mismatch`, unless one odd example can have caused it. For privacy, that example counts as 0."""
    size = len(cast(Sized, dataset))
    if tensors_of_task(task, dataset) is None and size > 1:
        with suppress(TaskError):
            if describe_mismatch(task, module, Subset(dataset, range(size // 2, size)), device) is None:
                return None
        dataset = Subset(dataset, range(size // 2))
    return describe_mismatch(task, module, dataset, device)


@restores_loss
def describe_mismatch(
    task: Task, module: Module, dataset: Dataset[Any], device: str, failed: bool = False
) -> str | None:
    """Describe how data() conflicts with model() or the loss; None if the first examples pass.

    Args:
        module: a model of the task, with any weights.
        device: where to run the model, because some run only on a GPU.
        failed: whether training has already failed. More examples are then tried, and the targets' dtype is checked.
    """
    module.to(device).eval()
    # `blamed` turns any error in the block into a TaskError that names this function of the task.
    with task.blamed("data()"):
        tensors = tensors_of_task(task, dataset)  # all inputs and targets, or None unless they are tensors in memory
        batch_size = _TRIAL_ROWS
        if failed and tensors is not None:  # rows that are loaded on demand may be too large for such a batch
            batch_size = _TRIAL_ROWS_AFTER_FAILURE
        parts = next(iter(load_batches(task, dataset, batch_size=batch_size)))
    inputs, targets, _ = parts[0]  # a batch has several parts only if its examples differ in shape
    if not isinstance(inputs, Tensor) or not isinstance(targets, Tensor):
        return _describe_nested_failure(task, module, to_device((inputs, targets), device))

    all_inputs = None
    checked_targets = targets  # if the data is not in memory, only this batch is checked
    if tensors:
        all_inputs, checked_targets = tensors
    tried_inputs = inputs  # the inputs to describe if the model fails
    try:
        with torch.no_grad():
            output = call_model(module, inputs.to(device))
            extreme_rows = None if all_inputs is None else _find_extreme_rows(all_inputs)
            if extreme_rows is not None:
                # Provoke any out-of-range index now, because private training would suppress that error.
                tried_inputs = extreme_rows
                call_model(module, extreme_rows.to(device))
    except Exception as error:  # noqa: BLE001 - whatever the task's model raises
        conflict = _describe_input_conflict(tried_inputs.to(device), module)
        return f"{task.path}: {conflict}: {type(error).__name__}: {error}"

    if not task.has_own_loss:
        return _describe_default_loss_conflict(task, output, checked_targets)
    if not failed:
        return _describe_missing_sigmoid(task, output, targets.to(device))
    return _describe_target_dtype(task, module, output, targets, device)


def _describe_target_dtype(task: Task, module: Module, output: Tensor, targets: Tensor, device: str) -> str | None:
    """Suggest converting the targets, if their dtype differs from the weights' and the loss accepts the latter."""
    dtype = _weight_dtype(module)
    if targets.dtype != dtype and _loss_accepts(task, output, targets.to(device, dtype)):
        return (
            f"{task.path}: data() gives targets, the second of each pair, in {targets.dtype}, and model() has weights "
            f"in {dtype}: most losses need targets.float()"
        )
    return None


def _describe_default_loss_conflict(task: Task, output: Any, targets: Tensor) -> str | None:
    output_names = output.keys() if isinstance(output, Mapping) else ()
    if "loss" in output_names or "logits" in output_names:
        return None  # the default loss accepts such an output, which Hugging Face's models return
    if not isinstance(output, Tensor):
        remedy = "return the part to train on, or add a loss()"
        return f"{task.path}: model() gives a {type(output).__name__}, expected one tensor: {remedy}"
    problem = _describe_target_conflict(output, targets)
    return f"{task.path}: {problem}" if problem else None


def _describe_nested_failure(task: Task, module: Module, batch: tuple[Any, Any]) -> str | None:
    """Return how the model or the loss fails on a batch with several inputs or targets; None if neither does."""
    inputs, targets = batch
    try:
        with torch.no_grad(), task.blamed("model(), called with a batch of data(),"):
            task.loss(call_model(module, inputs), targets)
    except TaskError as error:
        return str(error)
    return None


def _find_extreme_rows(inputs: Tensor) -> Tensor | None:
    """Return the examples with the smallest and the largest input values; None if the inputs cannot be indices.

    A table is searched column by column, because each column may index its own embedding. A table of floats is searched
    too, because it may hold category codes beside measurements.
    """
    is_integer = inputs.dtype in (torch.int32, torch.int64)
    is_table = inputs.ndim == 2 and inputs.shape[1] <= _MAX_TABLE_COLUMNS
    is_numeric = is_integer or inputs.is_floating_point()
    if is_table and is_numeric:
        lowest_rows = torch.unique(inputs.argmin(0))
        highest_rows = torch.unique(inputs.argmax(0))
        return inputs[torch.cat([lowest_rows, highest_rows])]
    if is_integer:
        flat_positions = torch.stack([inputs.argmin(), inputs.argmax()])
        return inputs[flat_positions // inputs[0].numel()]  # the examples that contain those two elements
    return None


def _describe_missing_sigmoid(task: Task, output: Tensor, targets: Tensor) -> str | None:
    """Describe BCELoss's error for outputs outside [0, 1]; None if the loss works or fails for another reason.

    The error is provoked here because private training would suppress it.
    """
    try:
        task.loss(output, targets)
    except TaskError as error:
        if "between 0 and 1" in str(error):
            return f"{error}: expected probabilities; for a model without a sigmoid use BCEWithLogitsLoss"
    return None


def describe_non_finite(tensors: tuple[Tensor, ...]) -> str | None:
    """Describe where the inputs or targets, shape (n, …), first hold NaN or infinity; None if all values are finite."""
    for name, tensor in zip(("inputs", "targets"), tensors, strict=False):
        is_invalid = ~tensor.isfinite()
        if is_invalid.any():
            first_invalid = is_invalid.nonzero()[0]
            example, *position = (int(index) for index in first_invalid)
            if len(position) == 1:
                location = f", column {position[0]}"
            elif position:
                location = f", at {tuple(position)}"
            else:
                location = ""
            if is_invalid.ndim > 1:
                count = int(is_invalid.flatten(1).any(dim=1).sum())
            else:
                count = int(is_invalid.sum())
            return (
                f"the {name} hold NaN or infinity in {count} of {len(tensor)} examples: first in example "
                f"{example}{location}, counted from 0"
            )
    return None


def _describe_input_conflict(inputs: Tensor, module: Module) -> str:
    dtype = _weight_dtype(module)
    try:
        with torch.no_grad():
            call_model(module, inputs.to(dtype))
    except Exception:  # noqa: BLE001 - converting the dtype does not help, so the cause is something else
        form = f"of shape {tuple(inputs.shape)} in {inputs.dtype}"
        return f"model() does not take the inputs of data(), the first of each pair, {form}"
    return (
        f"data() gives inputs, the first of each pair, in {inputs.dtype}, and model() has weights in {dtype}: return "
        "inputs.float()"
    )


def _loss_accepts(task: Task, output: Tensor, targets: Tensor) -> bool:
    """Return whether the task's own loss runs on `output` and `targets` without an error."""
    try:
        task.loss(output, targets)
    except TaskError:
        return False
    return True


def _weight_dtype(module: Module) -> torch.dtype:
    return next(weight.dtype for weight in module.parameters() if weight.is_floating_point())


def _describe_target_conflict(output: Tensor, targets: Tensor) -> str | None:
    """Return why cross entropy, the default loss, rejects the output or the targets; None if it accepts them."""
    if output.ndim < 2:
        return f"model() gives an output of shape {tuple(output.shape)}, expected one column per class; or add a loss()"
    are_class_indices = targets.ndim == output.ndim - 1  # indices lack the output's axis of classes
    if not are_class_indices:  # other targets, such as class probabilities, are not checked
        return None
    if targets.is_floating_point():
        return (
            f"data() gives targets, the second of each pair, in {targets.dtype}: return targets.long(), or add a loss()"
        )
    largest = int(targets.max())
    if largest < output.shape[1]:
        return None
    noun = "columns" if output.shape[1] > 1 else "column"
    columns = f"{output.shape[1]} {noun}"
    return (
        f"the model's output has {columns}, and targets of data() reach {largest}: expected {largest + 1}, one per "
        "class, counted from 0"
    )
