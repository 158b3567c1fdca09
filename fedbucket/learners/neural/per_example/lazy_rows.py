"""Clipped sums over rows that are loaded when their slot comes up, and that may differ in shape.

Slots are taken in blocks of a public size. A pass computes one block's worth of rows of one shape, and its other places
are holes. A row's place in its pass is its slot modulo the block. Its gradient therefore depends on the row, its shape
and its slot alone, as in `learners.neural.per_example.slots`.

Where shapes vary, most places of a pass would be holes. So rows of different blocks may share a pass, each in its own
place. Other rows then decide which pass a row is in, but that changes only the order of a float64 sum, which
`clipped_sum.rounding` covers.

A row that `path_choice` does not vectorise is a hole in all passes, and `general_path` adds its gradient.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.learners.neural.data.structures import describe_layout, join_rows, list_leaves, list_tensors
from fedbucket.learners.neural.per_example.clipped_sum import (
    SLOTS,
    ClippedGradients,
    ClippedSum,
    rounding,
    warn_of_zeros,
)
from fedbucket.learners.neural.per_example.general_path import GeneralPath, Row, allocate_sums, draw_key
from fedbucket.learners.neural.per_example.layer_hooks import Loss
from fedbucket.learners.neural.per_example.path_choice import OwnModel, PathChooser, copy_trained
from fedbucket.learners.neural.per_example.slots import HOLE, Slots, micro_batches, seated
from fedbucket.learners.neural.per_example.supported_layers import refuse_batch_statistics
from fedbucket.learners.neural.snapshots import resume, snapshot
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.privacy.checks import positive

_SHARED_SLOTS = 512  # whose rows may share passes; a checkpoint can be saved only after all of them
_SHARED_BYTES = 2**24  # of rows that wait for their pass
_GENERAL_BLOCK = 16  # rows on the general path after which a checkpoint can be saved
_SPAN_BATCHES = 4  # micro-batches that each rank computes before a checkpoint can be saved

_Waiting = defaultdict[tuple[Hashable, int], list[dict[int, Any]]]  # by shape and size, each pass's rows by place


class Pass(NamedTuple):
    """Rows of one shape that go through the model together, and their places."""

    layout: Hashable
    inputs: Any
    targets: Any
    slots: Slots


class Work(NamedTuple):
    """What is computed between two checkpoints.

    Attributes:
        done: how many slots are done after it.
        singles: the rows that take the general path, by slot.
    """

    done: int
    passes: list[Pass]
    singles: dict[int, Row]


@dataclass(frozen=True)
class LazyRows:
    """A data set that is never held as a whole.

    Attributes:
        load: returns (inputs, targets) of one row as a batch of one, on the model's device.
        block: how many slots are computed at a time. It must not depend on the data.
        shares_passes: whether rows of different blocks share passes.
        is_common: as for `PathChooser`.
    """

    count: int
    load: Callable[[int], tuple[Any, Any]]
    block: int
    shares_passes: bool = False
    is_common: Callable[[int], bool] | None = None

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, rows: Slots) -> "LazyRows":
        """Return the rows with these numbers, without loading them."""
        return replace(self, count=len(rows), load=lambda index: self.load(int(rows[index])))

    def plan_work(self, slots: Slots, is_vectorised: Callable[[Row], bool], done: int = 0) -> Iterator[Work]:
        """Yield the work for the slots after the first `done`."""
        waiting: _Waiting = defaultdict(list)
        singles: dict[int, Row] = {}
        held = 0
        for block in micro_batches(len(slots), self.block, done):
            seats = slots[block]
            for place in np.flatnonzero(seats != HOLE).tolist():
                row = self.load(int(seats[place]))
                if all(isinstance(leaf, torch.Tensor) and not leaf.numel() for leaf in list_leaves(row[0])):
                    continue  # an example without rows is a hole
                if is_vectorised(row):
                    _seat_row(waiting[describe_layout(row), len(seats)], place, row)
                else:
                    singles[block.start + place] = row
                held += sum(tensor.numel() * tensor.itemsize for tensor in list_tensors(row))
            has_only_singles = not waiting and len(singles) >= _GENERAL_BLOCK  # which gain nothing by waiting
            is_full = block.stop - done >= _SHARED_SLOTS or held >= _SHARED_BYTES or has_only_singles
            if is_full or block.stop == len(slots) or not self.shares_passes:
                passes = [_join_pass(*key, rows) for key, some in waiting.items() for rows in some]
                yield Work(block.stop, passes, singles)
                waiting = defaultdict(list)
                singles = {}
                held = 0
                done = block.stop


def split_stacked(inputs: Any, targets: Any) -> LazyRows:
    """Return two tensors as rows."""
    return LazyRows(len(inputs), lambda index: (inputs[index, None], targets[index, None]), _GENERAL_BLOCK)


def _seat_row(passes: list[dict[int, Any]], place: int, row: tuple[Any, Any]) -> None:
    """Put a row into the first pass in which its place is free."""
    for rows in passes:
        if place not in rows:
            rows[place] = row
            return
    passes.append({place: row})


def _join_pass(layout: Hashable, places: int, rows: dict[int, Any]) -> Pass:
    slots = np.full(places, HOLE, dtype=np.int64)
    slots[list(rows)] = np.arange(len(rows))
    inputs, targets = join_rows(list(rows.values()))
    return Pass(layout, inputs, targets, slots)


class LazyClippedGradients:
    """What `ClippedGradients` does, for `LazyRows` and on both paths.

    Args:
        own: what the paths are chosen by; None takes the model's present weights.

    Attributes:
        singles: how many rows of the last sum took the general path.
        error: the last error that one of them raised. Both are private.
    """

    def __init__(self, model: nn.Module, loss: Loss, clip_norm: float, own: OwnModel | None = None) -> None:
        refuse_batch_statistics(model)  # whether or not a row is sampled
        if not any(parameter.requires_grad for parameter in model.parameters()):
            raise UnsupportedModel("model: expected a parameter with requires_grad, got none")
        self._model = model
        self._loss = loss
        self._clip_norm = positive("clip_norm", clip_norm)
        self._own = own or copy_trained(model)
        self._by_shape: dict[tuple[Hashable, int], ClippedGradients] = {}
        self.singles = 0
        self.error: BaseException | None = None

    def __call__(self, rows: LazyRows, slots: Slots, saves: Checkpointer = NO_CHECKPOINTS) -> ClippedSum:
        """Return the sum over the rows that have a slot."""
        total, sums = allocate_sums(self._model)
        non_finite = self.add_to(total, sums, rows, slots, len(slots), saves)
        warn_of_zeros(non_finite, int((slots != HOLE).sum()), self.error)
        return ClippedSum(sums, non_finite)

    def add_to(
        self,
        total: torch.Tensor,
        sums: dict[str, torch.Tensor],
        rows: LazyRows,
        slots: Slots,
        all_slots: int,
        saves: Checkpointer = NO_CHECKPOINTS,
    ) -> int:
        """Do what `ClippedGradients.add_to` does. `total` and `sums` are from `allocate_sums`."""
        clip_norm = self._clip_norm * (1 - rounding(all_slots, len(total)))
        kept = {**sums, SLOTS: torch.from_numpy(slots.copy())}
        place: dict[str, Any] = {"slots": 0, "non_finite": 0, "key": draw_key().hex()}
        place |= resume(saves, kept, None)
        general = GeneralPath(self._model, self._loss, self._own.load_base)
        is_vectorised = choose_paths(general, self._own, rows)
        self.singles = 0
        self.error = None
        for done, passes, singles in rows.plan_work(kept[SLOTS].numpy(), is_vectorised, place["slots"]):
            for layout, inputs, targets, seats in passes:
                key = (layout, all_slots)
                if key not in self._by_shape:
                    self._by_shape[key] = ClippedGradients(
                        self._model, self._loss, clip_norm, rows.block, in_float64=rows.shares_passes
                    )
                place["non_finite"] += self._by_shape[key].add_to(sums, inputs, targets, seats, state=general.state)
            if singles:
                general.error = self.error  # and not that of a trial
                place["non_finite"] += general.add_clipped(total, singles, clip_norm, bytes.fromhex(place["key"]))
                self.singles, self.error = self.singles + len(singles), general.error
            saves.step_done(partial(snapshot, kept, None, place | {"slots": done}))
        return int(place["non_finite"])


def choose_paths(general: GeneralPath, own: OwnModel, rows: LazyRows) -> Callable[[Row], bool]:
    """Return whether a row is vectorised. None is if they are computed one at a time anyway."""
    if rows.block < _GENERAL_BLOCK:
        return lambda _: False
    return PathChooser(general, own, rows.is_common).is_vectorised


@dataclass(frozen=True)
class RowSums:
    """Clipped sums over samples of a data set. `stacked` is set if all rows are vectorised from two tensors."""

    model: nn.Module
    rows: LazyRows
    lazy: LazyClippedGradients
    stacked: tuple[ClippedGradients, Any, Any] | None = None

    def __call__(self, sample: Slots | None, slots: Slots, saves: Checkpointer) -> ClippedSum:
        """Return the sum over the rows whose numbers are in `sample`, or over all if it is None."""
        if self.stacked is None:
            return self.lazy(self.rows if sample is None else self.rows[sample], slots, saves)
        gradients, inputs, targets = self.stacked
        chosen = slice(None) if sample is None else sample
        return gradients(inputs[chosen], targets[chosen], slots, saves)

    def measure_spans(self) -> tuple[int, int]:
        """Return the slots of a micro-batch, and the most that a rank computes at a time. Neither depends on a row."""
        wanted = self.rows.block
        if self.stacked is not None:
            gradients, inputs, targets = self.stacked
            wanted = gradients.find_micro_batch(inputs, targets)
        micro_batch = next(micro_batches(wanted, wanted)).stop
        if self.rows.shares_passes:
            return micro_batch, _SHARED_SLOTS
        return micro_batch, _SPAN_BATCHES * max(micro_batch, _GENERAL_BLOCK)

    def sum_span(self, slots: Slots, all_slots: int) -> tuple[torch.Tensor, int]:
        """Return the flat sum over a span of a sum of `all_slots` slots, and how many examples count as 0."""
        total, sums = allocate_sums(self.model)
        if self.stacked is None:
            return total, self.lazy.add_to(total, sums, self.rows, slots, all_slots)
        gradients, inputs, targets = self.stacked
        return total, gradients.add_to(sums, inputs, targets, slots, all_slots=all_slots)


Divide = Callable[[RowSums], Callable[[Slots | None, Slots, Checkpointer], ClippedSum]]
"""Spreads the sums of one process over the ranks of torchrun."""


def bind_rows(
    model: nn.Module,
    loss: Loss,
    clip_norm: float,
    micro_batch: int | None,
    inputs: Any,
    targets: Any,
    own: OwnModel | None = None,
) -> RowSums:
    """Return sum(sample, slots, saves) over two tensors or, if `inputs` is one, over `LazyRows`.

    The rows of two tensors have one shape, which no row decides. So here a task's error is raised if it fails on every
    synthetic row.
    """
    own = own or copy_trained(model)
    lazy = LazyClippedGradients(model, loss, clip_norm, own)
    if isinstance(inputs, LazyRows):
        return RowSums(model, inputs, lazy)
    chooser = PathChooser(GeneralPath(model, loss, own.load_base), own)
    rows = split_stacked(inputs, targets)
    like = seated((inputs, targets), np.array([HOLE]))
    if chooser.is_vectorised(like):
        gradients = ClippedGradients(model, loss, clip_norm, micro_batch, load_base=own.load_base)
        return RowSums(model, rows, lazy, (gradients, inputs, targets))
    error = chooser.find_constant_error(like)
    if error is not None:
        raise error
    return RowSums(model, rows, lazy)
