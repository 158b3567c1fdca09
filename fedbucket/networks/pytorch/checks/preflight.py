"""The preflight of a PyTorch task. It runs on the task's own initial weights, before any privacy budget is charged.

`check_task` depends on no row's values, so deployed clients run it. The outcomes of `check_rows` and
`check_own_training` depend on private data, which an automatic refusal would leak to the parent. So these two run only
when a person calls `check`, `approve` or `run`.

With example-level privacy, training does not stop at a row whose gradient fails or is not finite. It uses zero instead:
the row *counts as 0*. Without these checks, a broken task could thus spend its budget and learn nothing.

Rows' gradients are either computed in vectorised batches, or one at a time by plain autograd: the *general path*.
A *synthetic row* has the shapes of a real row, but made-up values. A *note* is a warning for the site's operator.
`own_model.load_base` reloads the task's frozen weights, in case a row changes them. `task.blamed` turns an error in the
task's code into a TaskError that names the failing line.
"""

import re
from collections.abc import Hashable, Iterator, Sized
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Literal, cast

import numpy as np
import torch
from torch.nn import Module
from torch.utils.data import Dataset, Subset

from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.secret_slots import PADDING_SLOT, count_slots
from fedbucket.networks.pytorch.checks.input_checks import check_standardize, note_large_targets
from fedbucket.networks.pytorch.checks.loss_checks import check_loss, explaining_shapes
from fedbucket.networks.pytorch.checks.state_checks import (
    DEPENDS_ON_ORDER,
    checksum_buffers,
    compare_buffers,
    depends_on_order,
    find_changed_buffers,
    note_changed_buffers,
    note_unscaled_inputs,
)
from fedbucket.networks.pytorch.checks.synthetic_checks import (
    COMPARES_ROWS,
    TRIAL_ROWS,
    check_batches_of_one,
    check_synthetic_rows,
    check_training_step,
)
from fedbucket.networks.pytorch.data.collation import (
    Batch,
    compute_loss,
    is_single_row,
    load_batches,
)
from fedbucket.networks.pytorch.data.layouts import MAX_REFUSED_LAYOUTS, list_layouts, rank_layouts
from fedbucket.networks.pytorch.data.object_graph import has_only_tensors
from fedbucket.networks.pytorch.data.structures import describe_layout, list_tensors, ungroup_rows
from fedbucket.networks.pytorch.devices import has_float64
from fedbucket.networks.pytorch.model_weights.frozen_weights import list_frozen, watch_frozen
from fedbucket.networks.pytorch.model_weights.model_building import build_trial_model
from fedbucket.networks.pytorch.model_weights.tensor_digests import digest
from fedbucket.networks.pytorch.model_weights.weights import list_floating
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row, Unloadable
from fedbucket.networks.pytorch.per_example.non_raising import INVALID_VALUES
from fedbucket.networks.pytorch.per_example.path_choice import PathChooser, has_no_inputs
from fedbucket.networks.pytorch.per_example.row_sums import RowSums, bind_rows
from fedbucket.networks.pytorch.per_example.synthetic_rows import vary_synthetic_rows
from fedbucket.networks.pytorch.privacy.batch_norm import convert_batch_norms
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.user_task.keras_models import list_keras_notes
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.code import derive_seed
from fedbucket.protocol.errors import FedbucketError, TaskError, UnsupportedModel
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.visible import escape_invisible

_SAMPLED_ROWS = 32  # spread evenly over the data
_REORDERED_ROWS = 4  # how many of the sampled rows are also tried in reverse order
# With more distinct shapes than this among the sampled rows, a note suggests padding. The second limit is for a task
# with its own collate().
_MAX_SHAPES = 4
_MAX_COLLATED_SHAPES = 24
_NO_GRADIENT = 1e-6  # a sum of gradients, each clipped to 1, counts as 0 below this L2 norm
_CLEAR_GRADIENT = 1000 * _NO_GRADIENT  # above this L2 norm, a batch's gradient is not just rounding error
# Matches torch's errors for a wrong dtype, shape or device.
_MISMATCH = re.compile(
    r"same dtype|scalar type|Input type|cannot be multiplied|to have \d+ channels"
    r"|the same as input size|different to the input size|to match target batch_size|1D target tensor expected"
    r"|on the same device|on MPS device|expected on mps"
)
_NON_FINITE_ADVICE = f"look for NaN in the data, {INVALID_VALUES}"


@restores_loss
def check_task(task: Task, dataset: Dataset[Any], settings: FederationSettings, device: str) -> list[str]:
    """Return notes on a task, or raise TaskError. Of `dataset`, only the examples' shapes are used.

    It suffices that one layout passes, because private training counts an example that fails as 0.
    """
    check_order(task, dataset, settings, device)
    shape_errors = []
    refusals: list[TaskError] = []  # of layouts that the model accepts
    for trial in _list_trials(task, dataset, settings, device):
        if refusals and not _is_accepted(trial):  # most checks cannot run on such a layout, and so would pass
            continue
        try:
            return list(_check_on_synthetic_row(trial))
        except TaskError as error:
            if settings.protects_examples and _is_accepted(trial):
                refusals.append(error)
            else:
                shape_errors.append(error)
        if len(refusals) == MAX_REFUSED_LAYOUTS:
            break
    raise [*refusals, *shape_errors][0]


def check_lost_state(task: Task, dataset: Dataset[Any], settings: FederationSettings, device: str) -> list[str]:
    """Return only the notes of `check_task` about statistics, such as running means, that private training discards."""
    trial = next(_list_trials(task, dataset, settings, device))
    module, own_model = build_trial_model(task, settings, device)
    return _note_lost_state(trial, own_model.make_general_path(module, task.loss))


def check_order(task: Task, dataset: Dataset[Any], settings: FederationSettings, device: str) -> None:
    """Raise UnsupportedModel if, on synthetic rows, an example's gradient depends on the example before it.

    Run this before the model sees any real row. A real row could set a global variable once, after which the order no
    longer matters and the check would pass.
    """
    if settings.guarantee is None or settings.guarantee.unit != "example" or not has_float64(device):
        return
    if _depends_on_order(next(_list_trials(task, dataset, settings, device))):
        raise UnsupportedModel(f"{task.path}: {DEPENDS_ON_ORDER}; nothing was charged")


@restores_loss
def check_rows(task: Task, dataset: Dataset[Any], settings: FederationSettings, client: ClientSettings) -> list[str]:
    """Return notes on a sample of the real rows; raises TaskError if private training could not learn from them."""
    if settings.guarantee is None:  # no differential privacy
        return note_large_targets(task, dataset, settings)
    size = len(cast(Sized, dataset))
    indices = np.linspace(0, size - 1, min(size, _SAMPLED_ROWS)).astype(int)
    sample = Subset(dataset, indices.tolist())
    module, own_model = build_trial_model(task, settings, client.device)
    if settings.guarantee.unit != "example":
        _check_finite_loss(task, module, sample, client.device)
        return []
    if not has_float64(client.device):  # training itself refuses example-level privacy there
        return []

    with explaining_shapes(), task.blamed("training"):
        inputs, targets = private_rows(task, sample, client.device, client.micro_batch)
        # `slots` has the row at each position of the batches: here the rows in order, followed by padding.
        slots = np.arange(count_slots(len(sample)))
        slots[len(sample) :] = PADDING_SLOT
        clip_norm = 1.0
        sum_rows = bind_rows(module, task.loss, clip_norm, client.micro_batch, inputs, targets, own_model)
        total = sum_rows(sample=None, slots=slots, checkpointer=NO_CHECKPOINTS)  # None sums all rows of `inputs`
    reason = _explain_zeros(task, sum_rows.lazy.error)  # `lazy.error` is the last error that a row raised
    zeros_note = f"{total.non_finite} of {len(sample)} rows that were tried count as 0, {reason}"
    if total.non_finite > len(sample) / 2:
        raise TaskError(f"{task.path}: {zeros_note}; nothing was charged")

    if sum_rows.lazy.singles:  # some rows were computed one at a time, on the general path
        row_count = min(_REORDERED_ROWS, len(sample))
        general = own_model.make_general_path(module, task.loss)
        fitting_rows = sum_rows.rows.without_large_rows(PathChooser(general, own_model))
        with task.blamed("training"):
            rows = [fitting_rows.load(index) for index in range(row_count)]
            if depends_on_order(general, rows):
                raise UnsupportedModel(f"{task.path}: {DEPENDS_ON_ORDER}; nothing was charged")

    # If rows have a gradient together but not singly, the loss compares rows. Private training cannot learn from it.
    largest_norm = max(tensor.norm().item() for tensor in total.tensors.values())
    lacks_row_gradients = largest_norm < _NO_GRADIENT
    if lacks_row_gradients and _has_gradient_in_batch(task, module, sample, client.device):
        raise UnsupportedModel(f"{task.path}: {COMPARES_ROWS}; nothing was charged")

    notes = [zeros_note] if total.non_finite else []
    chooser = PathChooser(own_model.make_general_path(module, task.loss), own_model)
    notes += _note_general_path(task, sum_rows, chooser)
    if client.micro_batch is None:
        notes += _note_shapes(task, sum_rows, chooser)
    return notes


def check_own_training(task: Task, source: str, settings: FederationSettings) -> list[str]:
    """Run a task's train() once and return notes; raise TaskError if it changes no weight, or changes frozen ones.

    train() is skipped if the study has neither privacy nor frozen weights. No budget is then at risk, and the run
    itself reports a model that did not change.
    """
    module = task.model(derive_seed(settings.train.seed, "initial weights"))
    if settings.uses_dp:
        convert_batch_norms(module, settings.train.batch_norm, settings.strategy.pretrained)
    elif not list_frozen(module):
        return []
    names = list(list_floating(module))

    def digest_weights() -> str:
        state = module.state_dict()
        return digest(state[name].reshape(-1) for name in names)

    before = digest_weights()
    buffers = checksum_buffers(module)
    with watch_frozen(task, module):
        task.train(module, source, round_=0)
    if digest_weights() == before:
        raise TaskError(
            f"{task.path}: train() changed no weight of the model, so the study would learn nothing. Train "
            "`model` in place, or copy the result into it with load_state_dict(); nothing was charged"
        )
    if settings.uses_dp:
        return list(note_changed_buffers(compare_buffers(module, buffers)))
    return []


@dataclass(frozen=True)
class _Trial:
    """The inputs of a check on synthetic rows. As a cache key, it lets clients with equal shapes share one check."""

    task: Task
    device: str
    settings_sha256: str
    layout: Hashable
    settings: FederationSettings = field(compare=False)
    synthetic_row: Row = field(compare=False)


def _list_trials(task: Task, dataset: Dataset[Any], settings: FederationSettings, device: str) -> Iterator[_Trial]:
    """Yield a trial for each layout among the examples, starting with those that the initial model accepts."""

    def make_trial(row: Row) -> _Trial:
        return _Trial(task, device, settings.sha256, describe_layout(row), settings, row)

    if not settings.protects_examples or not has_float64(device):  # any odd example then stops training
        _, first_row = next(list_layouts(task, dataset, device))
        yield make_trial(first_row)
        return

    def accepts(row: Row) -> bool:
        return _is_accepted(make_trial(row))

    def fits(row: Row) -> bool:
        return _try_layout(make_trial(row)) != "too large"

    try:
        yield from map(make_trial, rank_layouts(task, dataset, device, accepts, fits))
    except UnsupportedModel:
        build_trial_model(task, settings, device)  # no layout fits a model that cannot be built: raise that cause
        raise


def _is_accepted(trial: _Trial) -> bool:
    return _try_layout(trial) == "accepted"


@lru_cache(maxsize=4)
def _try_layout(trial: _Trial) -> Literal["accepted", "rejected", "too large"]:
    module, own_model = build_trial_model(trial.task, trial.settings, trial.device)
    with trial.task.blamed("training"):
        chooser = PathChooser(own_model.make_general_path(module, trial.task.loss), own_model)
        if not chooser.fits(trial.synthetic_row):
            return "too large"
        return "accepted" if chooser.accepts(trial.synthetic_row) else "rejected"


@lru_cache(maxsize=4)
def _depends_on_order(trial: _Trial) -> bool:
    module, own_model = build_trial_model(trial.task, trial.settings, trial.device)
    with trial.task.blamed("training"):
        rows = list(vary_synthetic_rows(trial.synthetic_row))
        return depends_on_order(own_model.make_general_path(module, trial.task.loss), rows)


@lru_cache(maxsize=4)
def _check_on_synthetic_row(trial: _Trial) -> tuple[str, ...]:
    """Run the checks that need only a synthetic row of the data's shapes, and return their notes."""
    task = trial.task
    guarantee = trial.settings.guarantee
    module, own_model = build_trial_model(task, trial.settings, trial.device)
    general = own_model.make_general_path(module, task.loss)
    check_standardize(task, general, trial.synthetic_row)
    notes = [*check_training_step(task, module), *list_keras_notes(module)]
    if guarantee is not None:
        notes += _note_lost_state(trial, general)

    inputs, targets = map(ungroup_rows, trial.synthetic_row)
    row = Batch(inputs, targets, rows=1)
    is_per_example = guarantee is not None and guarantee.unit == "example"
    if is_per_example and has_float64(trial.device):
        notes += check_loss(task, general, trial.synthetic_row, trial.settings)
        with explaining_shapes(), task.blamed("training"):
            error_of_every_row = PathChooser(general, own_model).find_constant_error(trial.synthetic_row)
            _raise_if_programming_error(error_of_every_row)
    elif trial.settings.train.exact_updates is not None:
        notes += check_loss(task, general, trial.synthetic_row, trial.settings)
    # The trial batch needs tensors with a first axis for the rows. It reveals a loss that fails on single examples,
    # and a forward pass that changes frozen weights.
    can_stack = False
    if has_only_tensors((inputs, targets)):
        can_stack = all(tensor.ndim > 0 for tensor in list_tensors(row))
    if is_per_example and can_stack:
        can_stack = PathChooser(general, own_model).fits(trial.synthetic_row, TRIAL_ROWS)
    splits_loss = is_per_example or trial.settings.train.exact_updates == "one-step"
    needs_trial_batch = splits_loss or bool(list_frozen(module))
    if needs_trial_batch and can_stack:
        # If collate() makes several rows of one example, the loss may validly compare them or weight their classes.
        check_synthetic_rows(task, module, row, per_example=splits_loss and is_single_row(row))
    has_batches_of_one = trial.settings.train.has_script_epochs and trial.settings.train.batch_size == 1
    if has_batches_of_one and can_stack and is_single_row(row):
        check_batches_of_one(task, module, row)
    return tuple(notes)


def _note_lost_state(trial: _Trial, general: GeneralPath) -> list[str]:
    """Return notes on buffers that a forward pass changes, and on inputs that rely on batch norm for scaling."""
    with trial.task.blamed("training"):
        changed = find_changed_buffers(general, vary_synthetic_rows(trial.synthetic_row))
        return [*note_changed_buffers(changed), *note_unscaled_inputs(general, trial.synthetic_row)]


def _raise_if_programming_error(error: BaseException | None) -> None:
    """Re-raise an error that every synthetic row caused, if real rows would cause it too.

    Every real row would then count as 0, while the budget is charged in full. Errors that may depend on values are
    ignored, since a task may need valid inputs, such as boxes with a positive width.
    """
    if error is None:
        return
    cause = error.__cause__ or error
    is_coding_mistake = isinstance(cause, TypeError | NameError | ImportError)
    if is_coding_mistake or _MISMATCH.search(str(cause)):
        raise error


def _explain_zeros(task: Task, error: BaseException | None) -> str:
    """Return a clause on why rows count as 0. If a row raised `error`, the clause names the task's failing line."""
    if error is None:
        return f"as their gradients are not finite: {_NON_FINITE_ADVICE}"
    try:
        with task.blamed("training"):  # wraps the error in one that names the task's line
            raise error
    except FedbucketError as blamed:
        return "as " + str(blamed).removeprefix(f"{task.path}: ")


def _check_finite_loss(task: Task, module: Module, sample: Subset[Any], device: str) -> None:
    """Raise TaskError if the loss is not finite: with unit "client", the whole update would count as 0."""
    with torch.no_grad(), task.blamed("training"):
        for parts in load_batches(task, sample, batch_size=8):
            if not compute_loss(task, module, parts, device).isfinite().all():
                raise TaskError(
                    f"{task.path}: the loss of the initial model is not finite, so every update would count as 0: "
                    f"{_NON_FINITE_ADVICE}; nothing was charged"
                )


def _has_gradient_in_batch(task: Task, module: Module, sample: Subset[Any], device: str) -> bool:
    with task.blamed("training"):
        parts = next(iter(load_batches(task, sample, batch_size=_SAMPLED_ROWS)))
        loss = compute_loss(task, module, parts, device)
        loss.backward()  # type: ignore[no-untyped-call]
    gradients = (weight.grad for weight in module.parameters() if weight.grad is not None)
    return any(gradient.norm() > _CLEAR_GRADIENT for gradient in gradients)


def _note_general_path(task: Task, sums: RowSums, chooser: PathChooser) -> list[str]:
    """Name what keeps the model off the vectorised path, if most rows took the general path."""
    if sums.lazy.singles <= len(sums.rows) / 2:
        return []
    with task.blamed("training"):
        rows = map(sums.rows.load, range(len(sums.rows)))
        usable_rows = (row for row in rows if not isinstance(row[0], Unloadable) and not has_no_inputs(row))
        row = next(usable_rows, None)
        obstacle = None if row is None else chooser.find_obstacle(row)
    if obstacle is None:
        return []
    return [f"examples are computed one at a time, which can be several times slower: {escape_invisible(obstacle)}"]


def _note_shapes(task: Task, sums: RowSums, chooser: PathChooser) -> list[str]:
    """Advise on `micro_batch` if its default makes these rows slow to compute.

    A row is either vectorised with other rows of its shape, or computed alone on the general path. For privacy, only
    the row's own shape may decide this. Training therefore cannot adapt by itself to how many shapes the data have.
    """
    rows = sums.rows
    general_path_count = sums.lazy.singles
    shapes = {describe_layout(rows.load(index)) for index in range(len(rows))}
    shape_count = len(shapes)
    computes_one_shape_singly = shape_count == 1 and general_path_count > 1
    # Training does not vectorise rows of an unusual length, but `chooser` lacks that rule. If it would vectorise the
    # row, the length was the only obstacle.
    first_row = rows.load(0)
    if computes_one_shape_singly and chooser.is_vectorised(first_row) and not chooser.is_faster_alone(first_row):
        return [
            "rows of this length are computed one at a time, because such lengths usually vary. If all rows have one "
            "shape, micro_batch = 64 in client.toml is several times faster"
        ]
    max_shapes = _MAX_COLLATED_SHAPES if task.has_own_collate else _MAX_SHAPES
    # Each row on the general path accounts for at most one shape, so at least this many shapes were vectorised.
    vectorised_shape_count = shape_count - general_path_count
    if vectorised_shape_count > max_shapes:
        return [
            "rows differ in shape, and each shape takes a pass of its own: pad to a few lengths. Try micro_batch = 1 "
            "in client.toml only if almost every example has its own shape"
        ]
    return []
