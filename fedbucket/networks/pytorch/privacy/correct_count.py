"""Count a model's correct predictions, so that a site can share its accuracy with differential privacy.

One example must change the count by at most 1. So examples are isolated as in private training: many at once under
`vmap` (the *vectorised path*) where possible, and otherwise one at a time (the *general path*). Each example has a
*slot*, a secret random position in the batches, so that removing one example does not move the others.
"""

import logging
from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.func import vmap
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.privacy.secret_slots import PADDING_SLOT, Slots
from fedbucket.networks.pytorch.data.collation import stacks_private_rows
from fedbucket.networks.pytorch.data.layouts import list_layouts
from fedbucket.networks.pytorch.data.structures import (
    RowGroup,
    as_batch,
    call_model,
    group_rows,
    list_tensors,
    map_tensors,
    to_device,
)
from fedbucket.networks.pytorch.metrics.evaluation import require_non_empty_split
from fedbucket.networks.pytorch.per_example.failing_slots import run_without_failures
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row, draw_key
from fedbucket.networks.pytorch.per_example.kernel_probe import needs_single_rows
from fedbucket.networks.pytorch.per_example.layer_hooks import Taps, call_with_parameters, per_example_mode
from fedbucket.networks.pytorch.per_example.micro_batch import is_large_output
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel, PathChooser, copy_trained
from fedbucket.networks.pytorch.per_example.row_loading import lazy_rows, stack_examples
from fedbucket.networks.pytorch.per_example.slots import (
    DEFAULT_MICRO_BATCH,
    aligned,
    fill_slots,
    micro_batches,
    pin_threads,
)
from fedbucket.networks.pytorch.per_example.synthetic_rows import make_synthetic_row
from fedbucket.networks.pytorch.user_task.generators import describe_numpy_and_python, keep_generators
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import UnsupportedModel

log = logging.getLogger(__name__)


def count_correct(
    task: Task, module: Module, dataset: Dataset[Any], device: str, slots: Slots, own_model: OwnModel | None = None
) -> int:
    """Count the examples whose largest output is the target's class.

    An example with several rows is correct if most of its rows are. Non-finite outputs count as wrong. The model's
    code sees one example at a time, each in its own slot, so no example can affect the prediction for another.

    Args:
        slots: the example in each slot; from `random_slots` in production.
        own_model: the model before the global weights are loaded. It is run on synthetic rows to decide which shapes
            are vectorised. None uses the module's current weights.

    Raises:
        TaskError: the split is empty, or the task's code failed.
        UnsupportedModel: the shapes are not (n, classes) and (n,), so one example could move the count by more than 1.
    """
    require_non_empty_split(task, dataset)
    pin_threads()
    module.to(device).eval()
    own_model = own_model or copy_trained(module)
    general = GeneralPath(module, task.loss, own_model.load_base)
    seed = draw_key()  # for any random numbers that the model draws on the general path
    chooser = PathChooser(general, own_model)

    def is_vectorised(row: Row) -> bool:
        if not chooser.fits(row, DEFAULT_MICRO_BATCH, with_gradient=False):
            return False
        # The trial runs on a synthetic row of the same shape, so no real value decides the path.
        return chooser.passes("accuracy", trial=partial(_try_vectorised, task, general), like=row)

    # A data set of tensors in memory has rows of one shape, so its first row decides the path for all.
    if stacks_private_rows(task, dataset):
        inputs, targets = to_device(stack_examples(task, dataset), device)
        if is_vectorised(map_tensors(lambda tensor: tensor[:1], (inputs, targets))):
            return _count_in_slots(task, general, inputs, targets, slots)

    correct = 0
    rows = lazy_rows(task, dataset, device, micro_batch=None).without_large_rows(chooser, with_gradient=False)
    _require_class_scores(task, general, chooser, dataset, device)
    for work in rows.plan_work(slots, is_vectorised):
        for batch in work.passes:  # the vectorised batches
            correct += _count_in_slots(task, general, batch.inputs, batch.targets, batch.slots)
        if work.singles:  # the rows that must be computed one at a time
            correct += _count_singly(task, general, work.singles, seed)
    return correct


def _try_vectorised(task: Task, general: GeneralPath, row: Row) -> bool:
    """Run a trial pass, and return whether rows like `row` may be vectorised. An error also rules that out.

    `vmap` gives each example separate random numbers only from torch's global generator. So the model must neither hold
    a generator of its own, nor draw from those of NumPy and Python.
    """
    inputs, targets = row
    trial_slots = np.array([0, PADDING_SLOT])  # the row and one empty slot
    states_before = describe_numpy_and_python()
    with torch.no_grad():
        outputs = _score_vectorised(general, Taps({}), fill_slots(inputs, trial_slots))  # {}: no parameter is watched
    _are_correct(task, outputs, fill_slots(targets, trial_slots))  # raises for other shapes
    if is_large_output(outputs[0]):
        return False
    return not general.has_own_generators and describe_numpy_and_python() == states_before


def _is_correct(task: Task, module: Module, inputs: Any, targets: Any) -> bool:
    scores = _find_scores(call_model(module, inputs))
    one_example = scores[None]  # shape (1, rows, classes)
    return bool(_are_correct(task, one_example, group_rows(targets)))


def _require_class_scores(
    task: Task, general: GeneralPath, chooser: PathChooser, dataset: Dataset[Any], device: str
) -> None:
    """Raise UnsupportedModel if the model's outputs are not class scores for any layout among the examples.

    Errors on real rows are suppressed, because a failure would reveal the row. So this uses synthetic rows.
    """
    first_refusal = None
    with keep_generators(), torch.no_grad():
        for _, like in list_layouts(task, dataset, device):
            row = chooser.drop_if_too_large(make_synthetic_row(like, integer=0), with_gradient=False)
            if general.run(partial(_is_correct, task, general.model), row, b"trial") is not None:
                return
            if isinstance(general.error, UnsupportedModel):
                first_refusal = first_refusal or general.error
    if first_refusal is not None:
        raise first_refusal


def _count_singly(task: Task, general: GeneralPath, rows: Mapping[int, Row], seed: bytes) -> int:
    """Count the correct examples on the general path. An example that raises an error counts as incorrect."""
    is_correct = partial(_is_correct, task, general.model)
    with keep_generators(), torch.no_grad():
        answers = []  # None for an example that raised an error
        for slot, row in rows.items():
            row_seed = seed + f"/{slot}".encode()
            answers.append(general.run(is_correct, row, row_seed))
    if None in answers:
        log.warning("%d validation examples count as wrong. The last error was %r", answers.count(None), general.error)
    return answers.count(True)


def _count_in_slots(task: Task, general: GeneralPath, inputs: Any, targets: Any, slots: Slots) -> int:
    """Count the correct examples on the vectorised path."""
    taps = Taps({})  # watches no weight, but checks and records the torch functions that the model calls
    # Always try an empty slot. Otherwise a task that fails on zeros would fail only if some slot is empty, and its
    # failure would reveal that a row is missing.
    with torch.no_grad(), task.blamed("evaluation of an empty slot, which holds zeros,"):
        _score_vectorised(general, taps, fill_slots(inputs, np.array([PADDING_SLOT])))

    device = list_tensors(inputs)[0].device
    batch_size = DEFAULT_MICRO_BATCH
    if needs_single_rows(general.model, taps.functions, device):
        batch_size = 1  # one of the model's kernels lets the rows of a batch affect each other

    def run_pass(selected: Slots) -> torch.Tensor:
        return _score_vectorised(general, taps, fill_slots(inputs, selected))

    correct = 0
    failed = 0
    for batch in micro_batches(len(slots), batch_size):
        with torch.no_grad(), task.blamed("evaluation"):
            outputs, example_indices = run_without_failures(run_pass, slots[batch], device)
        is_correct = _are_correct(task, outputs, fill_slots(targets, example_indices)).cpu()
        is_present = torch.from_numpy(example_indices != PADDING_SLOT)
        correct += int((is_correct & is_present).sum())
        is_scored = is_present & outputs.isfinite().flatten(1).all(dim=1).cpu()
        failed += int((slots[batch] != PADDING_SLOT).sum()) - int(is_scored.sum())
    if failed:
        log.warning("%d validation examples count as wrong: they have no finite output", failed)
    return correct


def _are_correct(task: Task, outputs: torch.Tensor, targets: Any) -> torch.Tensor:
    """Return, per example, whether most of its rows are correct. `outputs` has the shape (examples, rows, classes)."""
    if isinstance(targets, RowGroup):  # examples of several rows each, such as the slices of one scan
        labels = targets.rows
    else:
        labels = map_tensors(lambda tensor: tensor.unsqueeze(1), targets)  # one row per example
    has_one_label_per_row = isinstance(labels, torch.Tensor) and labels.shape == outputs.shape[:2]
    if outputs.ndim != 3 or not has_one_label_per_row:
        raise UnsupportedModel(
            f"{task.path}: a noised accuracy can be shared only if a row has one row of outputs and one class: "
            f"expected shapes (n, classes) and (n,), got {tuple(outputs.shape[1:])} and "
            f'{tuple(list_tensors(labels)[0].shape[1:])} for one example; set metrics.share = "none"'
        )
    if outputs.shape[2] < 2:
        raise UnsupportedModel(
            f"{task.path}: a noised accuracy needs one output per class, and the model has only one output: give it "
            'two, or set metrics.share = "none"'
        )
    is_correct: torch.Tensor = (outputs.argmax(dim=2) == labels) & outputs.isfinite().all(dim=2)
    rows_per_example = is_correct.shape[1]
    correct_rows = is_correct.sum(dim=1)
    return 2 * correct_rows > rows_per_example


def _score_vectorised(general: GeneralPath, taps: Taps, inputs: Any) -> torch.Tensor:
    """Return the outputs of one vectorised pass, and undo its side effects on the model."""
    module = general.model
    weights = {name: aligned(weight.detach()) for name, weight in module.named_parameters()}

    def score_row(row: Any) -> torch.Tensor:
        with per_example_mode(taps) as guard:
            output = call_with_parameters(module, weights, as_batch(row))
        return guard.mark(_find_scores(output))

    with general.isolate():  # restores the model's state afterwards
        scores: torch.Tensor = vmap(score_row, randomness="different")(inputs)
    return scores


def _find_scores(output: Any) -> torch.Tensor:
    scores = output.get("logits") if isinstance(output, Mapping) else output
    if not isinstance(scores, torch.Tensor):
        raise UnsupportedModel('a noised accuracy needs one tensor of outputs: set metrics.share = "none"')
    return scores
