"""`client.check`: give a script's real examples the checks that a task's get from `fedbucket check`."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
from torch.utils.data import Subset

from fedbucket.client.device import check_device
from fedbucket.client.privacy.input_statistics import Values
from fedbucket.networks.pytorch.checks.data_checks import describe_common_mismatch, describe_mismatch
from fedbucket.networks.pytorch.checks.examples import describe_unusable_values, describe_wrong_count
from fedbucket.networks.pytorch.checks.input_checks import fills_gaps, note_large_inputs
from fedbucket.networks.pytorch.checks.model_checks import check_declared_rows
from fedbucket.networks.pytorch.checks.preflight import check_rows, check_task
from fedbucket.networks.pytorch.data.agreed_names import list_column_names
from fedbucket.networks.pytorch.data.collation import Batch, tensors_of_task
from fedbucket.networks.pytorch.data.layouts import list_layouts
from fedbucket.networks.pytorch.data.script_data import to_dataset
from fedbucket.networks.pytorch.metrics.example_loss import with_loss_per_example
from fedbucket.networks.pytorch.metrics.measures import compute_measures, total_batches
from fedbucket.networks.pytorch.preparation.data_summary import name_columns, summarise
from fedbucket.networks.pytorch.preparation.isolation import leave_no_trace
from fedbucket.networks.pytorch.preparation.sampling import join_tables, map_sample, tabulate
from fedbucket.networks.pytorch.user_task.script_model import build_task, make_builder, training_in_script
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.wording import capitalize_first, join_first_few

_CALL = "client.check()"
_SUMMARISED_EXAMPLES = 2000
_PRIVACY = "Nothing was sent. These figures have no noise, and ε does not cover telling them to anyone."


def check_script(
    model: Any, data: Any, settings: FederationSettings, client: ClientSettings, **functions: Any
) -> tuple[list[str], list[Notice]]:
    """Return a summary of the examples, and warnings. Only a fault that no value causes raises TaskError."""
    check_device(client.device, client.id)
    task = build_task({"model": make_builder(model), "data": lambda *_: None, **functions}, _CALL)
    task = replace(task, has_batch_loss=settings.train.has_script_epochs)
    notes: list[str | None] = []
    lines = []
    with leave_no_trace(task, data), training_in_script():
        dataset = _convert(replace(task, device=client.device), data, notes)
        if dataset is not None:
            _try_examples(task, dataset, settings, client, notes)
            lines = _summarise_examples(task, data, dataset, settings, notes)
    sentences = dict.fromkeys(map(_reword, filter(None, notes)))
    return [*lines, _PRIVACY], [Notice("data-doubt", sentence) for sentence in sentences]


def _reword(note: str) -> str:
    """Replace the terms of a task's file."""
    note = note.removeprefix(f"{_CALL}: ").removesuffix("; nothing was charged")
    return capitalize_first(note.replace("data()", "the data set").replace("model()", "the model"))


@contextmanager
def _noting_errors(task: Task, notes: list[str | None]) -> Iterator[None]:
    try:
        with task.blamed("a check"):
            yield
    except TaskError as error:
        notes.append(str(error))


def _convert(task: Task, data: Any, notes: list[str | None]) -> Any:
    """Return the data set; None, with a note, if it is empty or a value is no number."""
    try:
        dataset = to_dataset(data, _CALL, task, may_be_empty=True)
    except TaskError as error:
        if not isinstance(error.__cause__, TypeError | ValueError):
            raise
        notes.append(str(error))
        return None
    if not len(dataset):
        notes.append("the data set has no examples")
        return None
    return dataset


def _try_examples(
    task: Task, dataset: Any, settings: FederationSettings, client: ClientSettings, notes: list[str | None]
) -> None:
    first_layout = None
    with _noting_errors(task, notes):
        first_layout = next(list_layouts(task, dataset))
    if first_layout is not None:
        notes += check_task(task, dataset, settings, client.device)
    with _noting_errors(task, notes):
        check_declared_rows(task, len(dataset), settings, client.id)
        notes.append(describe_wrong_count(task, "", len(dataset), settings.declared(client.id)))
    with _noting_errors(task, notes):
        describe = describe_common_mismatch if settings.protects_examples else describe_mismatch
        notes.append(describe(task, task.model(seed=0), dataset, client.device))
    with _noting_errors(task, notes):
        tensors = tensors_of_task(task, dataset)
        notes.append(describe_unusable_values(task, tensors, settings) if tensors else None)
    with _noting_errors(task, notes):
        notes += check_rows(task, dataset, settings, client)
        notes += note_large_inputs(task, dataset, settings, client.device)
    with _noting_errors(task, notes):
        if not settings.protects_examples:  # `check_rows` has then not tried the loss
            _try_loss(task, dataset, client.device)


def _try_loss(task: Task, dataset: Any, device: str) -> None:
    sample = Subset(dataset, range(0, len(dataset), 1 + len(dataset) // _SUMMARISED_EXAMPLES))
    totals = total_batches(with_loss_per_example(task, dataset), task.model(seed=0), sample, device)
    if "loss" not in compute_measures(totals):
        raise TaskError("the initial model's loss is not finite, so training would fail")


def _summarise_examples(
    task: Task, data: Any, dataset: Any, settings: FederationSettings, notes: list[str | None]
) -> list[str]:
    def read(batch: Batch) -> tuple[list[Values], list[Values], int]:
        return tabulate(batch.inputs, batch.rows), tabulate(batch.targets, batch.rows), batch.rows

    batches = list(map_sample(task, dataset, _SUMMARISED_EXAMPLES, read))
    tried = min(len(dataset), _SUMMARISED_EXAMPLES)
    failed = tried - sum(rows for _, _, rows in batches)
    if failed:
        notes.append(f"{failed} of {tried} examples that were tried cannot be loaded")
    if not batches:
        return []
    input_tables, target_tables, _ = zip(*batches, strict=True)
    inputs = name_columns(join_tables(input_tables), "input", list_column_names(data) or {0: settings.train.columns})
    targets = name_columns(join_tables(target_tables), "target", {})
    notes += _note_gaps(inputs, targets, are_filled=fills_gaps(task, settings))
    subject = "A random sample of this site's examples" if tried < len(dataset) else "This site's examples"
    return [f"{subject}, rounded (shares to the nearest 10 %):", *summarise(inputs, targets, settings.train.classes)]


def _note_gaps(inputs: Mapping[str, Values], targets: Mapping[str, Values], *, are_filled: bool) -> Iterator[str]:
    empty = [name for name, values in {**inputs, **targets}.items() if np.isnan(values).all()]
    if empty:
        yield f"all values are missing (NaN) in {join_first_few(empty)}: check how this site reads them"
    unlabelled = [name for name, values in targets.items() if np.isnan(values).any() and name not in empty]
    if unlabelled:
        yield f"some values are missing (NaN) in {join_first_few(unlabelled)}: drop them, unless the loss skips them"
    incomplete = [name for name, values in inputs.items() if np.isnan(values).any() and name not in empty]
    if incomplete and not are_filled:
        yield f"some values are missing (NaN) in {join_first_few(incomplete)}: fill them with a public constant"
