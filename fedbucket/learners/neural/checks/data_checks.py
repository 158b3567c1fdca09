"""What cannot be trained on, in terms of the task's data() and model(), and of the file that the data come from.

An error of torch names matrices; whoever wrote the task needs to know which of its tensors is meant.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.learners.neural.data.collation import load_batches, tensors_of_task
from fedbucket.learners.neural.data.structures import call_model, to_device
from fedbucket.learners.neural.loss_state import restores_loss
from fedbucket.learners.neural.task import Task
from fedbucket.protocol.errors import TaskError

_FEW, _MANY = 8, 1024  # examples that are tried
_COLUMNS = 50  # longer rows are usually texts, whose models are slow and have one embedding
_HEAD = 2**20  # bytes, in which a table with rows has a second line
_TABLES = {".csv", ".tsv", ".txt"}


def missing_rows(folder: Path, source: str) -> str | None:
    """Return what is wrong with the file that a client's `data` names; None if nothing is seen, or it is no file."""
    path = folder / source
    try:
        is_there = path.exists()
    except OSError:  # too long for a path: it is some other text
        return None
    if not is_there:  # a database's URL is no path, either
        is_path = "://" not in source and ("/" in source or path.suffix)
        if is_path:
            return f"there is nothing at {path.resolve()}"
        return None
    path = path.resolve()
    if not path.is_file():
        return None
    with path.open("rb") as file:
        lines = [line for line in file.read(_HEAD).splitlines() if line.strip()]
    if not lines:
        return f"no rows in {path}: it is empty"
    if len(lines) == 1 and path.suffix in _TABLES:
        return f"no rows in {path}: it has only a header"
    return None


@restores_loss
def misfit(task: Task, module: Module, dataset: Dataset[Any], device: str, failed: bool = False) -> str | None:
    """Return what of data() does not fit model() or the default loss; None if the first examples pass.

    Args:
        module: a model of the task, with any weights.
        device: where they are tried, for some models compute on a GPU only.
        failed: whether training has failed already: then more examples are tried, and what is unusual counts as well.
    """
    module.to(device).eval()
    with task.blamed("data()"):
        known = tensors_of_task(task, dataset)
        tried = _MANY if failed and known is not None else _FEW  # lazy rows may be large
        (inputs, targets, _), *_ = next(iter(load_batches(task, dataset, batch_size=tried)))
    if not isinstance(inputs, Tensor) or not isinstance(targets, Tensor):
        return _misfit_of_nested(task, module, to_device((inputs, targets), device))
    try:
        with torch.no_grad():
            output = module(inputs.to(device))
            if known is not None and (rows := _extremes(known[0])) is not None:
                module(rows.to(device))  # private training raises no error at an index beyond its table
    except Exception as error:  # noqa: BLE001 - whatever the task's model raises
        return f"{task.path}: {_input_conflicts(inputs.to(device), module)}: {type(error).__name__}: {error}"
    if task.has_own_loss:
        weights = _dtype(module)
        if not failed or targets.dtype == weights or not _takes(task, output, targets.to(device, weights)):
            if failed:
                return None
            return _no_probabilities(task, output, targets.to(device))
        return (
            f"{task.path}: data() gives targets, the second of each pair, in {targets.dtype}, and model() has weights "
            f"in {weights}: most losses need targets.float()"
        )
    if isinstance(output, Mapping) and {"loss", "logits"} & output.keys():
        return None
    if not isinstance(output, Tensor):
        remedy = "return the part to train on, or add a loss()"
        return f"{task.path}: model() gives a {type(output).__name__}, expected one tensor: {remedy}"
    told = _unfit_targets(output, targets if known is None else known[1])
    return f"{task.path}: {told}" if told else None


def _misfit_of_nested(task: Task, module: Module, batch: tuple[Any, Any]) -> str | None:
    """Return how the model or the loss fails on a batch with several inputs or targets; None if neither does."""
    try:
        with torch.no_grad(), task.blamed("model(), called with a batch of data(),"):
            task.loss(call_model(module, batch[0]), batch[1])
    except TaskError as error:
        return str(error)
    return None


def _extremes(inputs: Tensor) -> Tensor | None:
    """Return the examples with the least and the largest of what may be indices: shape (examples, …); None for none.

    Each column of a table may have an embedding of its own, and codes may stand as floats among other numbers.
    """
    whole = inputs.dtype in (torch.int32, torch.int64)
    if (whole or inputs.is_floating_point()) and inputs.ndim == 2 and inputs.shape[1] <= _COLUMNS:
        return inputs[torch.cat([torch.unique(inputs.argmin(0)), torch.unique(inputs.argmax(0))])]
    if whole:
        return inputs[torch.stack([inputs.argmin(), inputs.argmax()]) // inputs[0].numel()]
    return None


def _no_probabilities(task: Task, output: Tensor, targets: Tensor) -> str | None:
    """Return what is wrong if BCELoss gets no probabilities. Private training raises all other errors itself."""
    try:
        task.loss(output, targets)
    except TaskError as error:
        if "between 0 and 1" in str(error):
            return f"{error}: expected probabilities; for a model without a sigmoid use BCEWithLogitsLoss"
    return None


def not_finite(tensors: tuple[Tensor, ...]) -> str | None:
    """Return where inputs or targets, examples in front, hold a value that is not finite; None if all are finite."""
    for name, tensor in zip(("inputs", "targets"), tensors, strict=False):
        unfit = ~tensor.isfinite()
        if unfit.any():
            example, *place = (int(index) for index in unfit.nonzero()[0])
            if len(place) == 1:
                column = f", column {place[0]}"
            else:
                column = f", at {tuple(place)}" if place else ""
            if unfit.ndim > 1:
                rows = int(unfit.flatten(1).any(dim=1).sum())
            else:
                rows = int(unfit.sum())
            return (
                f"the {name} of data() hold NaN or infinity in {rows} of {len(tensor)} examples: first in example "
                f"{example}{column}, counted from 0"
            )
    return None


def _input_conflicts(inputs: Tensor, module: Module) -> str:
    weights = _dtype(module)
    try:
        with torch.no_grad():
            module(inputs.to(weights))
    except Exception:  # noqa: BLE001 - it is not, or not only, the dtype
        form = f"of shape {tuple(inputs.shape)} in {inputs.dtype}"
        return f"model() does not take the inputs of data(), the first of each pair, {form}"
    return (
        f"data() gives inputs, the first of each pair, in {inputs.dtype}, and model() has weights in {weights}: return "
        "inputs.float()"
    )


def _takes(task: Task, output: Tensor, targets: Tensor) -> bool:
    """Return whether the task's own loss takes such targets."""
    try:
        task.loss(output, targets)
    except TaskError:
        return False
    return True


def _dtype(module: Module) -> torch.dtype:
    return next(each.dtype for each in module.parameters() if each.is_floating_point())


def _unfit_targets(output: Tensor, targets: Tensor) -> str | None:
    """Return why cross entropy, the default loss, cannot take them; None if it can."""
    if output.ndim < 2:
        return f"model() gives an output of shape {tuple(output.shape)}, expected one column per class; or add a loss()"
    if targets.ndim != output.ndim - 1:
        return None
    if targets.is_floating_point():
        return (
            f"data() gives targets, the second of each pair, in {targets.dtype}: return targets.long(), or add a loss()"
        )
    largest = int(targets.max())
    if largest < output.shape[1]:
        return None
    columns = f"{output.shape[1]} column{'s' * (output.shape[1] > 1)}"
    return (
        f"the model's output has {columns}, and targets of data() reach {largest}: expected {largest + 1}, one per "
        "class, counted from 0"
    )
