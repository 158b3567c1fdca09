"""Divide a sum of clipped gradients among a client's torchrun processes (ranks). This is rank 0's side.

Rank 0 draws the secret sample and each example's slot, its position in the sum. It gives each rank a *span*: a range of
consecutive slots that consists of whole micro-batches. The other ranks answer in `rank_worker`.

Every slot is in exactly one span, and spans depend only on public sizes. An example thus has the same position in the
same micro-batch as in a single process. Only the order of a float64 sum differs, and `secret_slots.rounding_margin`
covers the resulting rounding error.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor, nn

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import Checkpoint, Checkpointer
from fedbucket.client.privacy.secret_slots import PADDING_SLOT, Slots
from fedbucket.learners.ranks import Frames, Ranks
from fedbucket.networks.pytorch.distributed.rank_messages import RankReply, RankRequest, list_changing_tensors, pack
from fedbucket.networks.pytorch.model_weights.snapshots import resume, snapshot
from fedbucket.networks.pytorch.per_example.clipped_sum import SLOTS, ClippedSum, warn_of_zeroed_examples
from fedbucket.networks.pytorch.per_example.general_path import allocate_sums
from fedbucket.networks.pytorch.per_example.row_sums import RowSums
from fedbucket.protocol.errors import RankLost, RoundClosed, TaskError, TrainingPaused

log = logging.getLogger(__name__)

_DIFFERING_ROWS_REMEDY = (
    "data() must give every process the same examples in the same order, and the data must not change while a round "
    "starts. Sort lists of files, seed any shuffle or split, and augment with the global generators of torch, NumPy or "
    "Python"
)


@contextmanager
def open_round(ranks: Ranks, assignment: Assignment, table: str, source: str) -> Iterator[None]:
    """Let the other ranks load the task, the rows and the global model, and free them afterwards.

    Args:
        table: the name of the client's table that the study uses.
        source: the location of rank 0's copy of that table, which ranks on the same machine read too.
    """
    request = RankRequest(step="open", table=table, source=str(source), file=getattr(source, "declared", None))
    _request_all(ranks, pack(request, assignment.settings, assignment.model))
    try:
        yield
    finally:
        _request_all(ranks, pack(RankRequest(step="close")))


def _request_all(ranks: Ranks, frames: Frames) -> None:
    """Send one packed request to every other rank."""
    with suppress(RankLost):  # the next sum raises it again, where a checkpoint can be saved
        for rank in range(1, ranks.size):
            ranks.request(rank, frames)


@contextmanager
def save_if_rank_is_lost(checkpointer: Checkpointer, now: Callable[[], Checkpoint]) -> Iterator[None]:
    """Save the finished steps before RankLost propagates.

    `checkpointer.step_done` saves only if a checkpoint is due. Losing a rank makes one due, just as SIGTERM does.
    The TrainingPaused that follows the save is suppressed, so that the caller sees RankLost.

    Args:
        now: makes a checkpoint of the current progress.
    """
    try:
        yield
    except RankLost:
        with suppress(TrainingPaused, RoundClosed):
            checkpointer.step_done(now)
        raise


def divide_slots(start: int, stop: int, micro_batch: int, ranks: int) -> list[slice]:
    """Return one span of whole micro-batches for each rank, as equal as possible. Some may be empty.

    Example:
        >>> [(span.start, span.stop) for span in divide_slots(0, 400, 64, 2)]
        [(0, 192), (192, 400)]
    """
    # With fewer micro-batches than ranks, the first ranks get one each, and the others get none.
    batches_per_rank = max(1, (stop - start) / (ranks * micro_batch))
    edges = []
    for rank in range(ranks):
        batches_before = round(rank * batches_per_rank)
        edges.append(min(stop, start + micro_batch * batches_before))
    edges.append(stop)
    return [slice(span_start, span_stop) for span_start, span_stop in pairwise(edges)]


class DividedSums:
    """Divides the sums of a `RowSums` among all ranks. Use it within `open_round`.

    Its checkpoints have the same format as those of a single process, so a sum can be resumed with or without torchrun.

    Args:
        setup: rank 0's `describe_setup`, which every rank must match before it is sent a slot.
        local_sums: computes the spans of rank 0 itself.
    """

    def __init__(self, ranks: Ranks, model: nn.Module, setup: dict[str, str], local_sums: RowSums) -> None:
        self._ranks = ranks
        self._model = model
        self._setup = setup
        self._local_sums = local_sums
        self._has_compared_setups = False
        self._row_error: BaseException | None = None  # the last error that an example raised, for the warning

    def __call__(self, sample: Slots | None, slots: Slots, checkpointer: Checkpointer) -> ClippedSum:
        """Return the clipped sum over all slots. If any rank fails, no partial sum is returned.

        Args:
            sample: the indices of the sampled rows; None for all rows.
            slots: for each slot, an index into the sample, or `PADDING_SLOT` if the slot is empty.

        Raises:
            RankLost: a rank has ended, or does not reply.
            TaskError: a rank has other rows or code, or the task failed there.
        """
        rows = slots.copy()  # for each slot, the row's index in the whole data set, which every rank holds
        if sample is not None:
            is_occupied = slots != PADDING_SLOT
            rows[is_occupied] = sample[slots[is_occupied]]
        # `sums` holds views of the flat `total`, by parameter.
        total, sums = allocate_sums(self._model, self._local_sums.with_tally, self._local_sums.lazy.observer.size)
        micro_batch, longest_span = self._local_sums.measure_spans()

        # The tensor shares memory with `rows`, so resuming also restores the saved assignment of rows to slots.
        checkpointed = {**sums, SLOTS: torch.from_numpy(rows)}
        resumed = resume(checkpointer, checkpointed, optimizer=None)
        # "slots" counts the slots summed so far, and "non_finite" the examples whose gradient was replaced by 0.
        progress = {name: resumed.get(name, 0) for name in ("slots", "non_finite")}
        take_snapshot = partial(snapshot, checkpointed, optimizer=None, progress=progress)
        unsent_weights = list_changing_tensors(self._model)  # only a sum's first requests carry the weights
        self._row_error = None
        # Each pass covers up to `longest_span` slots per rank, and may then save a checkpoint.
        while progress["slots"] < len(rows):
            stop = min(len(rows), progress["slots"] + longest_span * self._ranks.size)
            spans = divide_slots(progress["slots"], stop, micro_batch, self._ranks.size)
            with save_if_rank_is_lost(checkpointer, take_snapshot):
                self._compare_setups()
                spans_total, non_finite = self._sum_spans(rows, spans, unsent_weights)
            # Add only after all ranks have replied, so that a checkpoint has all of these spans or none.
            total += spans_total
            progress["slots"] = stop
            progress["non_finite"] += non_finite
            unsent_weights = []
            checkpointer.step_done(take_snapshot)
        num_examples = int((rows != PADDING_SLOT).sum())
        warn_of_zeroed_examples(progress["non_finite"], num_examples, self._row_error)
        return ClippedSum(sums, progress["non_finite"])

    def _sum_spans(self, rows: Slots, spans: list[slice], weights: list[Tensor]) -> tuple[Tensor, int]:
        """Let each rank sum its span.

        Returns:
            The flat total, and how many examples failed or had a non-finite gradient.
        """
        request = RankRequest(step="sum", all_slots=len(rows))
        ranks_with_slots = [rank for rank, span in enumerate(spans) if span.stop > span.start]
        busy_ranks = [rank for rank in ranks_with_slots if rank != 0]  # rank 0 is this process
        for rank in busy_ranks:
            span_rows = torch.from_numpy(rows[spans[rank]])
            self._ranks.request(rank, pack(request, span_rows, *weights))
        total, non_finite = self._local_sums.sum_span(rows[spans[0]], len(rows))
        self._row_error = self._local_sums.lazy.error or self._row_error
        for rank in busy_ranks:
            reply, (sum_bytes,) = self._read_reply(rank)
            total += torch.from_numpy(sum_bytes.view(np.float64)).to(total.device)
            non_finite += reply.non_finite
            if reply.row_error is not None:
                self._row_error = TaskError(f"rank {rank}: {reply.row_error}")
        return total, non_finite

    def _compare_setups(self) -> None:
        """On the first call, read the ranks' replies to `open_round`; raise TaskError if a rank's setup differs."""
        if self._has_compared_setups:
            return
        for rank in range(1, self._ranks.size):
            reply, _ = self._read_reply(rank)
            rank_setup = reply.setup or {}
            for name, expected in self._setup.items():
                if rank_setup.get(name) != expected:
                    if name == "rows":
                        remedy = _DIFFERING_ROWS_REMEDY
                    else:
                        remedy = "Start all ranks again with the same code and settings"
                    raise TaskError(f"ranks 0 and {rank} differ in their {name}, so nothing was charged. {remedy}")
        self._has_compared_setups = True
        log.info("%d ranks have the same rows, and divide them", self._ranks.size)

    def _read_reply(self, rank: int) -> tuple[RankReply, Frames]:
        header, *arrays = self._ranks.read_reply(rank)
        reply = RankReply.from_bytes(header.tobytes(), f"the reply of rank {rank}")
        if reply.failure is not None:
            raise TaskError(f"rank {rank}: {reply.failure}")
        return reply, arrays
