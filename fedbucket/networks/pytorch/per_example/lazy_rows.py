"""Load rows on demand, and group them into passes of one shape.

A *slot* is a row's secret, random position in the sum (see `client.privacy.secret_slots`). The array `slots` holds the
number of the row in each slot: [1, PADDING_SLOT, 0] puts row 1 into slot 0 and row 0 into slot 2, and slot 1 is empty.

A *pass* is one batched forward and backward pass. The *general path* computes one row at a time instead. A row's
*layout* is its nesting, shapes and dtypes.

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
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import torch

from fedbucket.client.privacy.secret_slots import LANES, PADDING_SLOT, Slots
from fedbucket.networks.pytorch.data.structures import (
    count_rows,
    describe_layout,
    join_rows,
    list_tensors,
    map_tensors,
    to_device,
)
from fedbucket.networks.pytorch.per_example.general_path import Row
from fedbucket.networks.pytorch.per_example.path_choice import (
    PathChooser,
    has_no_inputs,
)
from fedbucket.networks.pytorch.per_example.slots import micro_batches

MAX_SHARED_SLOTS = 512  # the maximum number of slots whose rows share passes; no checkpoint can be saved in between
_MAX_WAITING_BYTES = 2**24  # the memory limit for loaded rows that wait for their pass
_MAX_GPU_WAITING_BYTES = 2**30
_SHARED_GPU_PASSES = 4  # a GPU's pass is this many times smaller if shapes often differ, so that it has less padding
GENERAL_BLOCK = 16  # the number of rows on the general path between two chances to save a checkpoint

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
            has_only_general_rows = not waiting and len(general_rows) >= GENERAL_BLOCK
            is_full = block.stop - work_start >= MAX_SHARED_SLOTS or waiting_bytes >= _MAX_WAITING_BYTES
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

    return LazyRows(count_rows(inputs), load_row, GENERAL_BLOCK, device=list_tensors(inputs)[0].device)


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
