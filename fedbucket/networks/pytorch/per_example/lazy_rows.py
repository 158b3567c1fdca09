"""Sum the clipped gradients of rows that are loaded on demand, and that may differ in shape.

A *slot* is a row's secret, random position in the sum (see `client.privacy.secret_slots`). The array `slots` holds the
number of the row in each slot: [1, PADDING_SLOT, 0] puts row 1 into slot 0 and row 0 into slot 2, and slot 1 is empty.

A *pass* is one batched forward and backward pass. The *general path* computes one row at a time instead. A row's
*layout* is its nesting, shapes and dtypes. A *span* is the range of slots that one torchrun process (rank) computes at
a time.

Slots are processed in blocks of a public size. A pass computes up to one block of rows of one shape, and its other
positions are padding. A row's position in its pass affects its rounding, and is fixed as its slot modulo the block
size. Its gradient therefore depends only on the row, its shape and its slot.

If shapes vary, most positions of a pass would be padding. So rows of different blocks may share a pass, each in its own
position. With blocks of 16, slots 3 and 21 (positions 3 and 5) can share a pass, but slots 3 and 19 cannot. The pass
that a row joins then depends on other rows, but that changes only the order of a float64 sum. `rounding_margin` covers
the resulting rounding error.

A GPU needs larger passes. Their size there follows from the row's layout and the GPU's total memory, and takes the
place of the block size in a row's position. Rows wait where the data set has them, and a whole pass is moved at once.

A row that `path_choice` does not vectorise is left out of all passes, and `general_path` adds its gradient.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.client.privacy.bounded_step import TALLY
from fedbucket.client.privacy.secret_slots import LANES, PADDING_SLOT, Slots, rounding_margin
from fedbucket.networks.pytorch.data.structures import (
    count_rows,
    describe_layout,
    join_rows,
    list_tensors,
    map_tensors,
    to_device,
)
from fedbucket.networks.pytorch.per_example.clipped_sum import (
    SLOTS,
    ClippedGradients,
    ClippedSum,
    warn_of_zeroed_examples,
)
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row, Unloadable, allocate_sums, draw_key
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.layer_inputs import InputObserver, make_observer
from fedbucket.networks.pytorch.per_example.path_choice import (
    NO_EXAMPLE_FITS,
    OwnModel,
    PathChooser,
    copy_trained,
    has_no_inputs,
)
from fedbucket.networks.pytorch.per_example.slots import fill_slots, micro_batches
from fedbucket.networks.pytorch.per_example.supported_layers import require_no_batch_statistics
from fedbucket.networks.pytorch.snapshots import resume, snapshot
from fedbucket.protocol.clipping import InputQuery
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.privacy.checks import require_positive

_MAX_SHARED_SLOTS = 512  # the maximum number of slots whose rows share passes; no checkpoint can be saved in between
_MAX_WAITING_BYTES = 2**24  # the memory limit for loaded rows that wait for their pass
_MAX_GPU_WAITING_BYTES = 2**30
_SHARED_GPU_PASSES = 4  # a GPU's pass is this many times smaller if shapes often differ, so that it has less padding
_GENERAL_BLOCK = 16  # the number of rows on the general path between two chances to save a checkpoint
_SPAN_BATCHES = 4  # the number of micro-batches in a span; a checkpoint can be saved only between spans

_OpenPasses = defaultdict[tuple[Hashable, int, Hashable], list[dict[int, Any]]]
"""The passes being filled, by layout, size and the rows' devices. Each pass maps a position to its row."""


class Pass(NamedTuple):
    """Rows of one shape that go through the model together.

    Attributes:
        slots: for each position of the batch, an index into `inputs` and `targets`, or `PADDING_SLOT`.
    """

    layout: Hashable
    inputs: Any
    targets: Any
    slots: Slots


class Work(NamedTuple):
    """The rows that are computed between two checkpoints.

    Attributes:
        done: the number of finished slots after this work.
        singles: the rows that take the general path, by slot.
    """

    done: int
    passes: list[Pass]
    singles: dict[int, Row]


@dataclass(frozen=True)
class LazyRows:
    """A data set whose rows are loaded on demand, so that it is never in memory as a whole.

    Attributes:
        read: returns (inputs, targets) of one row as a batch of one, on any device.
        block: how many slots are computed at a time. It must not depend on the data.
        shares_passes: whether rows of different blocks share passes.
        is_common: whether many examples are expected to have an axis of a given length (see `PathChooser`).
        sources: the data set and the task's functions, whose own generators `read` may draw from.
        device: the model's device.
        follows_device: whether a GPU may compute larger passes than `block`.
    """

    count: int
    read: Callable[[int], tuple[Any, Any]]
    block: int
    shares_passes: bool = False
    is_common: Callable[[int], bool] | None = None
    sources: tuple[Any, ...] = field(default=(), repr=False, compare=False)
    device: str | torch.device = "cpu"
    follows_device: bool = False

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, rows: Slots) -> "LazyRows":
        """Return the rows with these numbers, without loading them."""

        def read_selected(index: int) -> Row:
            return self.read(int(rows[index]))

        return replace(self, count=len(rows), read=read_selected)

    def load(self, index: int) -> Row:
        """Return a row on the model's device."""
        row: Row = to_device(self.read(index), self.device)
        return row

    def without_large_rows(self, chooser: PathChooser, *, with_gradient: bool = True) -> "LazyRows":
        """Return the rows, of which those that do not fit into memory alone fail when they are computed."""

        def read_if_it_fits(index: int) -> Row:
            return chooser.drop_if_too_large(self.read(index), with_gradient=with_gradient)

        return replace(self, read=read_if_it_fits)

    def plan_work(
        self,
        slots: Slots,
        is_vectorised: Callable[[Row], bool],
        slots_done: int = 0,
        choose_gpu_batch: Callable[[Row], int | None] = lambda _: None,
    ) -> Iterator[Work]:
        """Load the rows of the slots after `slots_done`, group them into passes, and yield them in portions."""
        waiting: _OpenPasses = defaultdict(list)
        general_rows: dict[int, Row] = {}
        waiting_bytes = 0
        work_start = slots_done
        gpu_stop = 0  # the end of the last pass that is larger than a block
        for block in micro_batches(len(slots), self.block, slots_done):
            for slot in (block.start + np.flatnonzero(slots[block] != PADDING_SLOT)).tolist():
                row = self.read(int(slots[slot]))
                if has_no_inputs(row):
                    continue  # treated as an empty slot
                tensors = list_tensors(row)
                waiting_bytes += sum(tensor.numel() * tensor.itemsize for tensor in tensors)
                if not is_vectorised(row):
                    general_rows[slot] = to_device(row, self.device)
                    continue
                span = block
                gpu_batch = choose_gpu_batch(row) if self.follows_device else None
                if gpu_batch:
                    span = self._locate_gpu_pass(slot, gpu_batch, len(slots))
                    gpu_stop = max(gpu_stop, span.stop)
                kind = (describe_layout(row), span.stop - span.start, tuple(tensor.device for tensor in tensors))
                _assign_to_pass(waiting[kind], slot - span.start, row)

            if block.stop < gpu_stop and waiting_bytes < _MAX_GPU_WAITING_BYTES:
                continue
            # Rows on the general path share no pass, so they need not wait for later blocks.
            has_only_general_rows = not waiting and len(general_rows) >= _GENERAL_BLOCK
            is_full = block.stop - work_start >= _MAX_SHARED_SLOTS or waiting_bytes >= _MAX_WAITING_BYTES
            is_last = block.stop == len(slots)
            if has_only_general_rows or is_full or is_last or not self.shares_passes:
                yield Work(block.stop, _join_passes(waiting, self.device), singles=general_rows)
                waiting = defaultdict(list)
                general_rows = {}
                waiting_bytes = 0
                work_start = block.stop

    def _locate_gpu_pass(self, slot: int, gpu_batch: int, slots: int) -> slice:
        """Return the slots whose positions make up the pass of `slot`."""
        size = max(LANES, gpu_batch // _SHARED_GPU_PASSES) if self.shares_passes else gpu_batch
        start = slot - slot % size
        return slice(start, min(start + size, slots))


def count_examples(inputs: Any) -> int:
    """Return the number of examples in lazy rows, or in stacked inputs."""
    return len(inputs) if isinstance(inputs, LazyRows) else count_rows(inputs)


def split_stacked(inputs: Any, targets: Any) -> LazyRows:
    """Return stacked inputs and targets as lazy rows."""

    def load_row(index: int) -> Row:
        row: Row = map_tensors(itemgetter((index, np.newaxis)), (inputs, targets))  # a batch of one row
        return row

    return LazyRows(count_rows(inputs), load_row, _GENERAL_BLOCK, device=list_tensors(inputs)[0].device)


def _assign_to_pass(passes: list[dict[int, Any]], position: int, row: Row) -> None:
    """Put a row into the first pass in which its position is free."""
    for rows in passes:
        if position not in rows:
            rows[position] = row
            return
    passes.append({position: row})


def _join_passes(waiting: _OpenPasses, device: str | torch.device) -> list[Pass]:
    """Stack the rows that wait for each pass into one batch on the device."""
    passes = []
    for (layout, block_size, _), open_passes in waiting.items():
        for rows_by_position in open_passes:
            slots = np.full(block_size, PADDING_SLOT, dtype=np.int64)
            slots[list(rows_by_position)] = np.arange(len(rows_by_position))
            inputs, targets = to_device(join_rows(list(rows_by_position.values())), device)
            passes.append(Pass(layout, inputs, targets, slots))
    return passes


class LazyClippedGradients:
    """Sums the clipped gradients of `LazyRows`, with each row on the vectorised or the general path.

    Args:
        own_model: the model before the global weights are loaded. It is run on synthetic rows to decide which shapes
            are vectorised. None uses the model's current weights.
        observer: centres the gradients, and adds the statistics of the layers' inputs to each sum.

    Attributes:
        singles: how many rows of the last sum took the general path. `Work.singles` holds the rows themselves.
        error: the last error that one of these rows raised. Neither attribute may leave the site.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        clip_norm: float,
        own_model: OwnModel | None = None,
        observer: InputObserver | None = None,
    ) -> None:
        require_no_batch_statistics(model)  # check now, so that a refusal cannot depend on which rows are sampled
        if not any(parameter.requires_grad for parameter in model.parameters()):
            raise UnsupportedModel("model: expected a parameter with requires_grad, got none")
        self._model = model
        self._loss = loss
        self._clip_norm = require_positive("clip_norm", clip_norm)
        self._own_model = own_model or copy_trained(model)
        self.observer = observer or InputObserver()
        self._by_shape: dict[Hashable, ClippedGradients] = {}
        self.singles = 0
        self.error: BaseException | None = None

    def __call__(
        self, rows: LazyRows, slots: Slots, checkpointer: Checkpointer = NO_CHECKPOINTS, with_tally: bool = False
    ) -> ClippedSum:
        """Return the sum over the rows that have a slot."""
        total, sums = allocate_sums(self._model, with_tally, self.observer.size)
        non_finite = self.add_to(total, sums, rows, slots, len(slots), checkpointer)
        warn_of_zeroed_examples(non_finite, int((slots != PADDING_SLOT).sum()), self.error)
        return ClippedSum(sums, non_finite)

    def add_to(
        self,
        total: torch.Tensor,
        sums: dict[str, torch.Tensor],
        rows: LazyRows,
        slots: Slots,
        all_slots: int,
        checkpointer: Checkpointer = NO_CHECKPOINTS,
    ) -> int:
        """Add the clipped gradients to the sum, and return how many examples failed or had a non-finite gradient.

        Args:
            total, sums: the flat sum and its views by parameter, from `allocate_sums`.
            all_slots: the number of slots in the whole sum, of which `slots` may be only a part. The clip norm is
                reduced by a margin for rounding errors, which depends on this number.
        """
        # Any row may change how the terms of other rows are added, whatever its own shape.
        clip_norm = self._clip_norm * (1 - rounding_margin(all_slots, len(total), may_cancel=True))
        checkpointed = {**sums, SLOTS: torch.from_numpy(slots.copy())}
        # "slots" counts the finished slots. "key" seeds the random numbers of the rows on the general path.
        progress: dict[str, Any] = {"slots": 0, "non_finite": 0, "key": draw_key().hex()}
        # If there is a checkpoint, `resume` overwrites the sums and the slots in `checkpointed` in place. An
        # interrupted sum must continue with its saved slots, or it would repeat some rows and skip others.
        progress |= resume(checkpointer, checkpointed, optimizer=None)
        slots = checkpointed[SLOTS].numpy()
        secret_key = bytes.fromhex(progress["key"])

        general = self._own_model.make_general_path(self._model, self._loss, self.observer)
        is_vectorised = choose_paths(general, self._own_model, rows)
        chooser = PathChooser(general, self._own_model)
        rows = rows.without_large_rows(chooser)
        self.singles = 0
        self.error = None
        for work in rows.plan_work(slots, is_vectorised, progress["slots"], chooser.choose_gpu_batch):
            for layout, inputs, targets, pass_slots in work.passes:
                kind = (layout, len(pass_slots), all_slots)  # `clip_norm` depends on `all_slots`
                if kind not in self._by_shape:
                    self._by_shape[kind] = ClippedGradients(
                        self._model,
                        self._loss,
                        clip_norm,
                        max(rows.block, len(pass_slots)),
                        in_float64=rows.shares_passes,
                        observer=self.observer,
                    )
                vectorised = self._by_shape[kind]
                try:
                    progress["non_finite"] += vectorised.add_to(sums, inputs, targets, pass_slots, state=general.state)
                except UnsupportedModel, MemoryError:
                    raise
                except Exception as error:  # noqa: BLE001 - padding has failed, which would reveal a row of this shape
                    progress["non_finite"] += count_rows(inputs)
                    self.error = error
            if work.singles:
                # `is_vectorised` also runs `general`, on synthetic rows. Discard any error that those left behind.
                general.error = self.error
                tally = sums.get(TALLY)
                progress["non_finite"] += general.add_clipped(total, work.singles, clip_norm, secret_key, tally)
                self.singles += len(work.singles)
                self.error = general.error
            checkpointer.step_done(
                partial(snapshot, checkpointed, optimizer=None, progress=progress | {"slots": work.done})
            )
        return int(progress["non_finite"])


def choose_paths(general: GeneralPath, own_model: OwnModel, rows: LazyRows) -> Callable[[Row], bool]:
    """Return a function that decides whether a row takes the vectorised path."""
    # Vectorised kernels process `LANES` rows at once, so the rows of a smaller block all take the general path.
    if rows.block < LANES:
        return lambda _: False
    return PathChooser(general, own_model, rows.is_common, rows.block).is_vectorised


@dataclass(frozen=True)
class RowSums:
    """Computes clipped sums over samples of a data set.

    Attributes:
        rows: the data set, as rows that are loaded on demand.
        lazy: sums `rows`, and chooses the path for each row.
        stacked: (gradients, inputs, targets) if the data set is stacked, and takes the vectorised path. It is then
            used instead of `lazy`.
        with_tally: whether each sum also tallies the norms, for self-tuning (`client.privacy.bounded_step`).
    """

    model: nn.Module
    rows: LazyRows
    lazy: LazyClippedGradients
    stacked: tuple[ClippedGradients, Any, Any] | None = None
    with_tally: bool = False

    def __call__(self, sample: Slots | None, slots: Slots, checkpointer: Checkpointer) -> ClippedSum:
        """Return the sum over the rows whose numbers are in `sample`, or over all if it is None."""
        if self.stacked is None:
            rows = self.rows if sample is None else self.rows[sample]
            return self.lazy(rows, slots, checkpointer, self.with_tally)
        gradients, inputs, targets = self.stacked
        selection = slice(None) if sample is None else sample
        inputs, targets = map_tensors(itemgetter(selection), (inputs, targets))
        return gradients(inputs, targets, slots, checkpointer, self.with_tally)

    def measure_spans(self) -> tuple[int, int]:
        """Return the micro-batch size and the maximum span size, in slots. Neither depends on any row."""
        requested_size = self.rows.block
        if self.stacked is not None:
            gradients, inputs, targets = self.stacked
            requested_size = gradients.find_micro_batch(inputs, targets)
        # `micro_batches` rounds the requested size, so measure a batch that it makes.
        first_batch = next(micro_batches(slots=requested_size, micro_batch=requested_size))
        micro_batch = first_batch.stop - first_batch.start
        if self.rows.shares_passes:
            return micro_batch, _MAX_SHARED_SLOTS
        return micro_batch, _SPAN_BATCHES * max(micro_batch, _GENERAL_BLOCK)

    def sum_span(self, slots: Slots, all_slots: int) -> tuple[torch.Tensor, int]:
        """Return the flat sum over `slots`, and how many examples failed or had a non-finite gradient.

        Args:
            slots: one rank's span of a sum's slots.
            all_slots: the number of slots in the whole sum, which sets the margin for rounding.
        """
        total, sums = allocate_sums(self.model, self.with_tally, self.lazy.observer.size)
        if self.stacked is None:
            return total, self.lazy.add_to(total, sums, self.rows, slots, all_slots)
        gradients, inputs, targets = self.stacked
        return total, gradients.add_to(sums, inputs, targets, slots, all_slots=all_slots)


Divide = Callable[[RowSums], Callable[[Slots | None, Slots, Checkpointer], ClippedSum]]
"""Wraps a `RowSums` in a function with the same signature that divides each sum among the ranks of torchrun."""


def bind_rows(
    model: nn.Module,
    loss: Loss,
    clip_norm: float,
    micro_batch: int | None,
    inputs: Any,
    targets: Any,
    own_model: OwnModel | None = None,
    with_tally: bool = False,
    query: InputQuery | None = None,
) -> RowSums:
    """Return the `RowSums` of a data set, given as stacked tensors or as `LazyRows` in `inputs`.

    A row's error is normally suppressed, because a failed round would reveal that row. With those, however, all
    rows have the same shape. If the task fails on every synthetic row of that shape, the error reveals nothing about
    any single row, and is raised here.
    """
    own_model = own_model or copy_trained(model)
    observer = make_observer(model, query)
    lazy = LazyClippedGradients(model, loss, clip_norm, own_model, observer)
    general = own_model.make_general_path(model, loss)
    chooser = PathChooser(general, own_model)
    if isinstance(inputs, LazyRows):
        first_row = _find_fitting_row(chooser, map(inputs.read, range(len(inputs))))
        if first_row is not None and choose_paths(general, own_model, inputs)(first_row):
            chooser.choose_gpu_batch(first_row)  # as for stacked rows, the usual shape's trials precede the sums
        return RowSums(model, inputs, lazy, with_tally=with_tally)
    rows = split_stacked(inputs, targets)
    zero_row = fill_slots((inputs, targets), np.array([PADDING_SLOT]))  # an empty slot is filled with zeros
    _find_fitting_row(chooser, [zero_row])
    if chooser.is_vectorised(zero_row):
        gradients = ClippedGradients(
            model,
            loss,
            clip_norm,
            micro_batch or chooser.choose_gpu_batch(zero_row),
            load_base=own_model.load_base,
            observer=observer,
            originals=own_model.loaded,
        )
        return RowSums(model, rows, lazy, stacked=(gradients, inputs, targets), with_tally=with_tally)
    error = chooser.find_constant_error(zero_row)
    if error is not None:
        raise error
    return RowSums(model, rows, lazy, with_tally=with_tally)


def _find_fitting_row(chooser: PathChooser, rows: Iterable[Row]) -> Row | None:
    """Return the first row that fits into memory. Raise UnsupportedModel if all rows with inputs are too large."""
    has_large_row = False
    for row in rows:
        if isinstance(row[0], Unloadable) or has_no_inputs(row):
            continue
        if chooser.fits(row):
            return row
        has_large_row = True
    if has_large_row:
        raise UnsupportedModel(NO_EXAMPLE_FITS)
    return None
