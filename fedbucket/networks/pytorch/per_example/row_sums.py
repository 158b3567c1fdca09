"""Sum the clipped gradients of a data set's rows: many at once (`clipped_sum`), or else one by one (`general_path`).

Start at `bind_rows`. A *span* is the range of slots that one torchrun process (rank) computes at a time.
"""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from torch import nn

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.client.privacy.bounded_step import TALLY
from fedbucket.client.privacy.secret_slots import LANES, PADDING_SLOT, Slots, rounding_margin
from fedbucket.networks.pytorch.data.structures import (
    count_rows,
    map_tensors,
)
from fedbucket.networks.pytorch.model_weights.snapshots import resume, snapshot
from fedbucket.networks.pytorch.per_example.clipped_sum import (
    SLOTS,
    ClippedGradients,
    ClippedSum,
    warn_of_zeroed_examples,
)
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row, Unloadable, allocate_sums, draw_key
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.layer_inputs import InputObserver, make_observer
from fedbucket.networks.pytorch.per_example.lazy_rows import GENERAL_BLOCK, MAX_SHARED_SLOTS, LazyRows, split_stacked
from fedbucket.networks.pytorch.per_example.path_choice import (
    NO_EXAMPLE_FITS,
    OwnModel,
    PathChooser,
    copy_trained,
    has_no_inputs,
)
from fedbucket.networks.pytorch.per_example.slots import fill_slots, micro_batches
from fedbucket.networks.pytorch.per_example.supported_layers import require_no_batch_statistics
from fedbucket.protocol.clipping import InputQuery
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.privacy.checks import require_positive

_SPAN_BATCHES = 4  # the number of micro-batches in a span; a checkpoint can be saved only between spans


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
                vectorised = self._find_vectorised(rows, layout, len(pass_slots), all_slots, clip_norm)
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

    def _find_vectorised(
        self, rows: LazyRows, layout: Hashable, pass_size: int, all_slots: int, clip_norm: float
    ) -> ClippedGradients:
        """Return the vectorised sum for passes of one layout and size. It is built on first use."""
        kind = (layout, pass_size, all_slots)  # `clip_norm` depends on `all_slots`
        if kind not in self._by_shape:
            self._by_shape[kind] = ClippedGradients(
                self._model,
                self._loss,
                clip_norm,
                max(rows.block, pass_size),
                in_float64=rows.shares_passes,
                observer=self.observer,
            )
        return self._by_shape[kind]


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
            return micro_batch, MAX_SHARED_SLOTS
        return micro_batch, _SPAN_BATCHES * max(micro_batch, GENERAL_BLOCK)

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
