"""A client's examples, and what its people should know of them before the first round."""

from collections.abc import Sized
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import Dataset, TensorDataset

from fedbucket.learners.neural.checks.data_checks import missing_rows, not_finite
from fedbucket.learners.neural.checks.row_independence import refuse_rows_that_lean_on_others
from fedbucket.learners.neural.data.batches import in_memory
from fedbucket.learners.neural.data.collation import tensors_of_task
from fedbucket.learners.neural.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import ClientEntry, FederationSettings

_LOADED_AGAIN = 2**28  # bytes; larger data would take long to load once more
_NO_CLASS = -100  # which cross entropy ignores


class NoExamples(TensorDataset):
    """Stands in for an empty table under differential privacy: one row without values, whose gradient counts as 0.

    The parent chooses the classes, so a refusal would show it whether one person has a certain value.
    """

    def __init__(self, inputs: Tensor, targets: Tensor) -> None:
        no_inputs = inputs.new_full((1, *inputs.shape[1:]), torch.nan)
        no_target = torch.nan if targets.is_floating_point() else _NO_CLASS
        super().__init__(no_inputs, targets.new_full((1, *targets.shape[1:]), no_target))


def training_data(task: Task, source: str, folder: Path, may_be_empty: bool = False) -> Dataset[Any]:
    """Return all training examples; raises TaskError if there are none, and names the file that lacks them.

    Args:
        folder: what `source` is relative to, if it is a path.
        may_be_empty: return `NoExamples` for empty tensors of numbers.
    """
    try:
        dataset = task.data(source, "train")
        tensors = in_memory(dataset) if may_be_empty and dataset is not None else None
        if tensors is not None and len(tensors) == 2 and not len(tensors[0]) and tensors[0].is_floating_point():
            return NoExamples(*tensors)
        if dataset is None or not len(cast(Sized, dataset)):
            raise TaskError(f"{task.path}: data({source!r}, 'train') gave no examples: there is nothing to train on")
    except TaskError as error:
        told = missing_rows(folder, source)
        if told:
            raise TaskError(f"{told}\n({error})") from error
        raise
    return dataset


def notes(
    task: Task, source: str, dataset: Dataset[Any], settings: FederationSettings, entry: ClientEntry
) -> list[str]:
    """Return what a client's people should know before the first round.

    Args:
        dataset: all its training examples.
        entry: what is declared of it.

    Raises:
        UnsupportedModel: one row bears on others, where single rows are to be protected.
    """
    if isinstance(dataset, NoExamples):
        return ["no row has an agreed value in the target. This site still answers every round, and adds only noise"]
    tensors = tensors_of_task(task, dataset)
    guarantee = settings.guarantee
    found = [_declared(task, source, len(cast(Sized, dataset)), entry), not_finite(tensors) if tensors else None]
    if guarantee is not None and guarantee.unit == "example":
        found.append(refuse_rows_that_lean_on_others(task, source))
    return [note for note in found if note]


def refuse_leaking_split(task: Task, source: str, dataset: Dataset[Any]) -> None:
    """Raise TaskError where data() splits anew at each call, so that rows that are held back are trained on, too.

    It loads the data twice more, which a function's start should not wait for.

    Args:
        dataset: all training examples, as data() has given them.
    """
    tensors = in_memory(dataset)
    if tensors is None or sum(each.nbytes for each in tensors) > _LOADED_AGAIN:
        return
    held_back, again = (_inputs(task, source, split) for split in ("validation", "train"))
    if held_back is None or again is None or torch.equal(tensors[0], again):
        return
    if _rows(held_back) & (_rows(again) - _rows(tensors[0])):
        raise TaskError(
            f"{task.path}: data({source!r}, 'train') returns different examples at each call, so held-out examples "
            "leak into training: split by each row's content, as the task of `fedbucket new` does. A seeded shuffle "
            "would break differential privacy"
        )


def _inputs(task: Task, source: str, split: str) -> Tensor | None:
    """Return the inputs of a split, examples in front; None if there is none, or if it is not in memory."""
    with suppress(TaskError):  # a task need not have a validation split
        dataset = task.data(source, split)
        if dataset is not None and (tensors := in_memory(dataset)) is not None:
            return tensors[0]
    return None


def _rows(tensor: Tensor) -> set[bytes]:
    return {row.tobytes() for row in tensor.double().numpy()}


def _declared(task: Task, source: str, present: int, entry: ClientEntry) -> str | None:
    """Return both numbers where they differ; a task may have declared the examples that it holds out, too."""
    if entry.fits(present):
        return None
    with suppress(TaskError):  # a task need not have a validation split, where nobody shares metrics
        held_out = task.data(source, "validation")
        if held_out is not None and entry.fits(present, len(cast(Sized, held_out))):
            return None
    if present > entry.examples:
        means = f"only the first {entry.examples} are used; declare more, or cut the data to these"
    else:
        means = "its weight in the average is the declared count"
    return (
        f"{entry.examples} examples are declared ([[client]], examples), but there are {present} to train on: {means}"
    )
