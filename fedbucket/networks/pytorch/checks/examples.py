"""Load a client's training examples, and check them before the first round."""

from collections.abc import Sized
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import Dataset, TensorDataset

from fedbucket.networks.pytorch.checks.data_checks import describe_missing_rows, describe_non_finite
from fedbucket.networks.pytorch.checks.input_checks import fills_gaps
from fedbucket.networks.pytorch.checks.row_independence import check_row_independence
from fedbucket.networks.pytorch.data.batches import in_memory
from fedbucket.networks.pytorch.data.collation import tensors_of_task
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import ClientEntry, FederationSettings

_MAX_RELOAD_BYTES = 2**28  # `require_stable_split` skips larger data, which would take too long to load again


class NoExamples(TensorDataset):
    """Stands in for an empty table under differential privacy: one row of zeros, which only shows the shapes.

    The row gets no slot in any sum (`private_rows`), so it adds nothing, whatever the model makes of it.

    A site must not refuse to train on an empty table. The parent chooses the classes, and could choose them so that the
    table is empty unless one person has a certain value. The refusal would then reveal that value.
    """

    def __init__(self, inputs: Tensor, targets: Tensor) -> None:
        super().__init__(inputs.new_zeros((1, *inputs.shape[1:])), targets.new_zeros((1, *targets.shape[1:])))


def training_data(task: Task, source: str, folder: Path, may_be_empty: bool = False) -> Dataset[Any]:
    """Return all training examples; raises TaskError if there are none, and names the file that lacks them.

    Args:
        folder: the folder that `source` is relative to, if `source` is a path.
        may_be_empty: if data() returns empty tensors, return `NoExamples` and do not raise.
    """
    try:
        dataset = task.data(source, "train")
        if may_be_empty and dataset is not None:
            placeholder = _replace_empty_table(dataset)
            if placeholder is not None:
                return placeholder
        if dataset is None or not len(cast(Sized, dataset)):
            raise TaskError(f"{task.path}: data({source!r}, 'train') gave no examples: there is nothing to train on")
    except TaskError as error:
        file_problem = describe_missing_rows(folder, source)
        if file_problem:
            raise TaskError(f"{file_problem}\n({error})") from error
        raise
    return dataset


def _replace_empty_table(dataset: Dataset[Any]) -> NoExamples | None:
    tensors = in_memory(dataset)
    if tensors is None or len(tensors) != 2:
        return None
    inputs, targets = tensors
    if len(inputs) == 0:
        return NoExamples(inputs, targets)
    return None


def list_data_warnings(
    task: Task, source: str, dataset: Dataset[Any], settings: FederationSettings, entry: ClientEntry
) -> list[str]:
    """Return the warnings about a client's data that its operator should read before the first round.

    Args:
        dataset: all of the client's training examples.
        entry: the client's declaration in the federation's settings.

    Raises:
        UnsupportedModel: under example-level privacy, the task's scaling or split makes rows depend on each other.
    """
    if isinstance(dataset, NoExamples):
        return ["no row has a target that the study accepts. This site still answers every round, and adds only noise"]
    tensors = tensors_of_task(task, dataset)
    guarantee = settings.guarantee
    actual = len(cast(Sized, dataset))
    warnings = []
    declares_upper_bound = settings.in_consortium and settings.uses_dp and settings.table is not None
    if actual > entry.examples or not declares_upper_bound:  # `check` and `approve` judge whether the bound is loose
        warnings.append(describe_wrong_count(task, source, actual, entry))
    if tensors:  # None if the examples are loaded on demand, or if the task collates them itself
        warnings.append(describe_unusable_values(task, tensors, settings))
    if guarantee is not None and guarantee.unit == "example":
        dependence_warning = check_row_independence(task, source)  # raises, or returns a warning or None
        warnings.append(dependence_warning)
    return [warning for warning in warnings if warning]


def describe_unusable_values(task: Task, tensors: tuple[Tensor, ...], settings: FederationSettings) -> str | None:
    inputs, *targets = tensors
    if inputs.isnan().any() and fills_gaps(task, settings):  # a scaling layer reads NaN as a missing value
        inputs = inputs.masked_fill(inputs.isnan(), 0)
    return describe_non_finite((inputs, *targets))


def require_stable_split(task: Task, source: str, dataset: Dataset[Any]) -> None:
    """Raise TaskError if data() draws a new split at each call, so that held-out rows leak into training.

    This loads the data twice more, which is too slow for the start of a cloud function. So only the preflight runs it.

    Args:
        dataset: all training examples, as data() has given them.
    """
    tensors = in_memory(dataset)
    if tensors is None:
        return
    data_bytes = sum(tensor.nbytes for tensor in tensors)
    if data_bytes > _MAX_RELOAD_BYTES:
        return
    inputs = tensors[0]
    held_out = _load_inputs(task, source, "validation")
    reloaded = _load_inputs(task, source, "train")
    if held_out is None or reloaded is None or torch.equal(inputs, reloaded):
        return
    # Random augmentation also makes two loads differ. It is a leak only if a new training row was held out before.
    new_training_rows = _distinct_rows(reloaded) - _distinct_rows(inputs)
    if new_training_rows & _distinct_rows(held_out):
        raise TaskError(
            f"{task.path}: data({source!r}, 'train') returns different examples at each call, so held-out examples "
            "leak into training: split by each row's content, as the task of `fedbucket new` does. A seeded shuffle "
            "would break differential privacy"
        )


def _load_inputs(task: Task, source: str, split: str) -> Tensor | None:
    """Return the inputs of a split, shape (n, …); None if the split is missing or is not held in memory."""
    with suppress(TaskError):  # a task need not have a validation split
        dataset = task.data(source, split)
        if dataset is None:
            return None
        tensors = in_memory(dataset)
        if tensors is not None:
            return tensors[0]
    return None


def _distinct_rows(tensor: Tensor) -> set[bytes]:
    return {row.tobytes() for row in tensor.double().numpy()}


def describe_wrong_count(task: Task, source: str, actual: int, entry: ClientEntry) -> str | None:
    """Return a warning if the declared number of examples is far from the `actual` number of training examples.

    A declared number that includes the held-out examples is accepted.
    """
    if entry.fits(actual):
        return None
    with suppress(TaskError):  # a task needs no validation split if the study shares no metrics
        held_out = task.data(source, "validation")
        if held_out is not None and entry.fits(actual, len(cast(Sized, held_out))):
            return None
    if actual > entry.examples:
        effect = f"only the first {entry.examples} are used; declare more, or remove the extra examples"
    else:
        effect = "its weight in the average is the declared count"
    return (
        f"{entry.examples} examples are declared ([[client]], examples), but there are {actual} to train on: {effect}"
    )
