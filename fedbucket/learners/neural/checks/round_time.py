"""Estimates a client's computing time per round, by timing a sample of its rows. Nothing is charged or sent."""

from collections.abc import Callable, Sized
from dataclasses import dataclass
from functools import partial
from math import ceil
from typing import Any, cast

import numpy as np
from torch.nn import Module
from torch.utils.data import Dataset, Subset

from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.preflight import RoundTime
from fedbucket.client.privacy.lattice import release
from fedbucket.client.privacy.noise import system_normals
from fedbucket.learners.neural.accumulation import limit_micro_batch
from fedbucket.learners.neural.frozen_weights import frozen
from fedbucket.learners.neural.model_building import build_trial_model
from fedbucket.learners.neural.per_example.lazy_rows import bind_rows
from fedbucket.learners.neural.per_example.path_choice import OwnModel
from fedbucket.learners.neural.per_example.slots import HOLE, enough_slots
from fedbucket.learners.neural.privacy.private_training import digest_rows, private_rows
from fedbucket.learners.neural.task import Task
from fedbucket.learners.neural.tensor_digests import digest_of
from fedbucket.learners.neural.training import fit
from fedbucket.protocol.settings import ClientSettings, DpSgdPrivacy, FederationSettings
from fedbucket.protocol.settings.privacy import count_steps

_FIRST_ROWS = 16
_GROWTH = 4
_ENOUGH_SECONDS = 0.3  # of one trial: a larger sample is not tried
_NOISE_DRAWS = 2**16
_LONG_STUDY = 3600  # seconds of all rounds, from which fewer passes are suggested
_READING_SHARE = 0.5  # of a function's time limit


@dataclass(frozen=True)
class RoundTimer:
    """Times the parts of a round of one client.

    Attributes:
        clock: a monotonic clock, in seconds.
    """

    task: Task
    settings: FederationSettings
    client: ClientSettings
    clock: Callable[[], float]

    def estimate(self, load_rows: Callable[[], Dataset[Any]]) -> RoundTime:
        """Return the seconds of a round, with notes if it is too slow or could not resume."""
        start = self.clock()
        rows = load_rows()
        module, own = build_trial_model(self.task, self.settings, self.client.device)
        digest_of(frozen(module))
        seconds = self.clock() - start
        privacy = self.settings.guarantee
        train = self.settings.train
        declared = self.settings.declared(self.client.id).examples
        if privacy is None or privacy.unit != "example":
            per_row = self._time_per_row(partial(self._fit, module), rows, _count(rows))
            return RoundTime(seconds + per_row * _count(rows) * train.local_epochs, [])
        sum_rows = partial(self._sum, module, own)
        is_general = sum_rows(_spread(rows, min(_FIRST_ROWS, declared)))  # which computes no empty slots
        if isinstance(privacy, DpSgdPrivacy) or self.settings.samples_rounds:
            share = privacy.round_share
            steps = 1
            if isinstance(privacy, DpSgdPrivacy):
                share = privacy.sampling_probability
                steps = count_steps(train.local_epochs, share)
            slots = enough_slots(declared, share)
            if is_general:
                slots = ceil(share * _count(rows))
            step = slots * self._time_per_row(sum_rows, rows, slots) + self._time_noise(module)
            return RoundTime(seconds + steps * step, [])
        reading = _count(rows) * self._time_per_row(self._digest, rows, _count(rows))
        slots = _count(rows) if is_general else declared
        step = slots * self._time_per_row(sum_rows, rows, slots)
        seconds += reading + train.local_epochs * step + self._time_noise(module)
        return RoundTime(seconds, self._list_full_batch_notes(rows, reading, step))

    def _list_full_batch_notes(self, rows: Dataset[Any], reading: float, step: float) -> list[str]:
        notes = []
        sample = _spread(rows, _FIRST_ROWS)
        if self._digest(sample) != self._digest(sample):
            notes.append(
                "data() gives other values at each reading, so a round that exceeds a function's time limit restarts "
                "instead of resuming: draw the random numbers of an augmentation from torch"
            )
        if reading > _READING_SHARE * self.client.time_limit:
            notes.append(
                "each invocation of a function reads all rows before it resumes, which takes most of its time limit "
                f"of {self.client.time_limit} s or more: use a job, your own hardware or DP-SGD"
            )
        if step * self.settings.rounds > _LONG_STUDY:
            notes.append("every round is a pass over all rows; privacy.sampling_probability = 0.1 takes a tenth")
        return notes

    def _time_per_row(self, work: Callable[[Dataset[Any]], object], rows: Dataset[Any], most: int) -> float:
        """Return the seconds per row of a growing sample: small batches are much slower per row than large ones."""
        size = min(_FIRST_ROWS, most)
        work(_spread(rows, size))  # the first call also loads kernels
        while True:
            sample = _spread(rows, size)
            start = self.clock()
            work(sample)
            seconds = self.clock() - start
            if seconds >= _ENOUGH_SECONDS or size == most:
                return seconds / size
            size = min(_GROWTH * size, most)

    def _fit(self, module: Module, sample: Dataset[Any]) -> None:
        is_private = self.settings.guarantee is not None
        train = limit_micro_batch(self.settings.train, self.client.micro_batch)
        fit(self.task, module, sample, train, 0, 1, self.client.device, private=is_private)

    def _sum(self, module: Module, own: OwnModel, sample: Dataset[Any]) -> bool:
        """Take a clipped sum, and return whether most rows took the general path."""
        slots = np.arange(enough_slots(_count(sample)))
        with self.task.blamed("training"):
            inputs, targets = private_rows(self.task, sample, self.client.device, self.client.micro_batch)
            sum_rows = bind_rows(module, self.task.loss, 1.0, self.client.micro_batch, inputs, targets, own)
            sum_rows(None, np.where(slots < _count(sample), slots, HOLE), NO_CHECKPOINTS)
        return 2 * sum_rows.lazy.singles > _count(sample)

    def _digest(self, sample: Dataset[Any]) -> str:
        with self.task.blamed("data()"):
            return digest_rows(*private_rows(self.task, sample, self.client.device, self.client.micro_batch))

    def _time_noise(self, module: Module) -> float:
        weights = sum(each.numel() for each in module.parameters() if each.requires_grad)
        start = self.clock()
        release(np.zeros(_NOISE_DRAWS), 1.0, system_normals)
        return (self.clock() - start) * weights / _NOISE_DRAWS


def _count(rows: Dataset[Any]) -> int:
    return len(cast(Sized, rows))


def _spread(rows: Dataset[Any], size: int) -> Dataset[Any]:
    """Return `size` rows from all parts of a data set; some twice, if it is smaller."""
    return Subset(rows, np.linspace(0, _count(rows) - 1, size).astype(int).tolist())
