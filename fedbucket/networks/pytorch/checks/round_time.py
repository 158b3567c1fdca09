"""Estimates a client's computing time per round, by timing a sample of its rows. Nothing is charged or sent.

With example-level privacy, each row's gradient is clipped separately. The gradients are computed either one at a time,
on the *general path*, or in batches. A position in those batches is a *slot*. The number of slots follows from the
declared row count, and slots without a row hold padding.
"""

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
from fedbucket.client.privacy.secret_slots import PADDING_SLOT, count_slots
from fedbucket.networks.pytorch.local_epochs.accumulation import limit_micro_batch
from fedbucket.networks.pytorch.local_epochs.gradient_descent import EpochPlan, fit
from fedbucket.networks.pytorch.model_weights.frozen_weights import list_frozen
from fedbucket.networks.pytorch.model_weights.model_building import build_trial_model
from fedbucket.networks.pytorch.model_weights.tensor_digests import digest_of
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.per_example.row_sums import bind_rows
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.privacy.row_digest import digest_rows
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.few_steps import expect_min_steps
from fedbucket.networks.tasks.site_steps import count_own_steps, plan_site_steps
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.settings import ClientSettings, DpSgdPrivacy, FederationSettings, Guarantee
from fedbucket.protocol.settings.privacy import count_steps

_FIRST_ROWS = 16  # the size of the first timed sample
_SAMPLE_GROWTH = 4  # each further sample is this many times as large
_ENOUGH_SECONDS = 0.3  # once a sample takes this long, no larger sample is timed
_NOISE_DRAWS = 2**16
_LONG_STUDY_SECONDS = 3600  # if all rounds take longer than this, sampling is suggested
_READING_SHARE = 0.5  # warn if reading all rows takes more than this share of a cloud function's time limit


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
        """Return a round's estimated duration, with notes if it is too slow or could not resume from a checkpoint."""
        start = self.clock()
        rows = load_rows()
        # `own_model` is the model as the task builds it. It serves to choose between the general path and batches.
        module, own_model = build_trial_model(self.task, self.settings, self.client.device)
        digest_of(list_frozen(module))  # only to time it: the first round of each process computes this digest
        setup_seconds = self.clock() - start

        privacy = self.settings.guarantee
        train = self.settings.train
        declared = self.settings.declared(self.client.id).examples
        if privacy is None or privacy.unit != "example":
            epochs = self._count_epochs(rows, module)  # before the trial changes the module
            seconds_per_row = self._time_per_row(partial(self._fit, module), rows, _count_rows(rows))
            return RoundTime(setup_seconds + seconds_per_row * _count_rows(rows) * epochs, [])

        sum_rows = partial(self._run_trial_sum, module, own_model)
        # The path matters, because batches also spend time on padding, but the general path does not.
        trial_rows = _sample_evenly(rows, min(_FIRST_ROWS, declared))
        uses_general_path = self._mostly_takes_general_path(module, own_model, trial_rows)
        if isinstance(privacy, DpSgdPrivacy) or self.settings.samples_rounds:
            sampling_probability, steps = _plan_sampled_steps(privacy, train.local_epochs)
            if uses_general_path:
                num_slots = ceil(sampling_probability * _count_rows(rows))
            else:
                num_slots = count_slots(declared, sampling_probability)
            step_seconds = num_slots * self._time_per_row(sum_rows, rows, num_slots) + self._time_noise(module)
            return RoundTime(setup_seconds + steps * step_seconds, [])

        # A full-batch round also reads all rows once for the digest that identifies its checkpoints.
        read_seconds = _count_rows(rows) * self._time_per_row(self._digest, rows, _count_rows(rows))
        num_slots = _count_rows(rows) if uses_general_path else declared
        step_seconds = num_slots * self._time_per_row(sum_rows, rows, num_slots)
        training_seconds = read_seconds + train.local_epochs * step_seconds + self._time_noise(module)
        notes = self._list_full_batch_notes(rows, read_seconds, step_seconds)
        return RoundTime(setup_seconds + training_seconds, notes)

    def _count_epochs(self, rows: Dataset[Any], module: Module) -> float:
        """Return a round's passes over the rows, including the repeats of a small site."""
        epochs = self.settings.train.local_epochs
        if not allows_moment_weights(self.settings):
            return epochs
        min_steps = expect_min_steps(self.settings, module.state_dict())
        planned_steps = plan_site_steps(self.settings, min_steps)[self.client.id].steps
        return epochs * planned_steps / count_own_steps(self.settings, _count_rows(rows))

    def _list_full_batch_notes(self, rows: Dataset[Any], read_seconds: float, step_seconds: float) -> list[str]:
        """Return notes if a round over all rows could not resume from a checkpoint, or if sampling would save hours."""
        notes = []
        sample = _sample_evenly(rows, _FIRST_ROWS)
        first_digest = self._digest(sample)
        second_digest = self._digest(sample)
        if first_digest != second_digest:
            notes.append(
                "data() gives different values each time, so a round that exceeds a function's time limit restarts "
                "instead of resuming: draw the random numbers of an augmentation from torch"
            )
        if read_seconds > _READING_SHARE * self.client.time_limit:
            notes.append(
                "each invocation of a function reads all rows before it resumes, which takes most of its time limit "
                f"of {self.client.time_limit} s or more: use a job, your own hardware or DP-SGD"
            )
        if step_seconds * self.settings.rounds > _LONG_STUDY_SECONDS:
            notes.append("every round is a pass over all rows; privacy.sampling_probability = 0.1 uses a tenth of them")
        return notes

    def _time_per_row(self, work: Callable[[Dataset[Any]], object], rows: Dataset[Any], max_rows: int) -> float:
        """Return the seconds that `work` takes per row.

        Small batches are much slower per row than large ones. The sample therefore grows until it takes long enough,
        or has `max_rows` rows.
        """
        size = min(_FIRST_ROWS, max_rows)
        work(_sample_evenly(rows, size))  # an untimed warm-up, because the first call also loads kernels
        while True:
            sample = _sample_evenly(rows, size)
            start = self.clock()
            work(sample)
            seconds = self.clock() - start
            if seconds >= _ENOUGH_SECONDS or size == max_rows:
                return seconds / size
            size = min(_SAMPLE_GROWTH * size, max_rows)

    def _fit(self, module: Module, sample: Dataset[Any]) -> None:
        is_private = self.settings.uses_dp
        train = limit_micro_batch(self.settings.train, self.client.micro_batch)
        fit(self.task, module, sample, train, seed=0, epochs=1, device=self.client.device, plan=EpochPlan(is_private))

    def _mostly_takes_general_path(self, module: Module, own_model: OwnModel, sample: Dataset[Any]) -> bool:
        general_path_count = self._run_trial_sum(module, own_model, sample)
        return general_path_count > _count_rows(sample) / 2

    def _run_trial_sum(self, module: Module, own_model: OwnModel, sample: Dataset[Any]) -> int:
        """Sum the sample's clipped gradients, discard the sum, and return how many rows took the general path."""
        # Row i takes slot i. `count_slots` rounds up, so the last slots may be padding.
        row_by_slot = np.arange(count_slots(_count_rows(sample)))
        row_by_slot[_count_rows(sample) :] = PADDING_SLOT
        with self.task.blamed("training"):
            inputs, targets = private_rows(self.task, sample, self.client.device, self.client.micro_batch)
            clip_norm = 1.0  # its value does not affect the time
            sum_rows = bind_rows(module, self.task.loss, clip_norm, self.client.micro_batch, inputs, targets, own_model)
            sum_rows(sample=None, slots=row_by_slot, checkpointer=NO_CHECKPOINTS)  # None: all rows of `inputs`
        return sum_rows.lazy.singles

    def _digest(self, sample: Dataset[Any]) -> str:
        with self.task.blamed("data()"):
            return digest_rows(*private_rows(self.task, sample, self.client.device, self.client.micro_batch))

    def _time_noise(self, module: Module) -> float:
        """Return the seconds needed to add noise to all trained weights, extrapolated from `_NOISE_DRAWS` values."""
        weight_count = sum(weight.numel() for weight in module.parameters() if weight.requires_grad)
        start = self.clock()
        release(np.zeros(_NOISE_DRAWS), noise_sd=1.0, normals=system_normals)
        return (self.clock() - start) * weight_count / _NOISE_DRAWS


def _plan_sampled_steps(privacy: Guarantee, local_epochs: int) -> tuple[float, int]:
    """Return the sampling probability of each step, and the number of steps per round."""
    if isinstance(privacy, DpSgdPrivacy):
        return privacy.sampling_probability, count_steps(local_epochs, privacy.sampling_probability)
    return privacy.round_sampling_rate, 1


def _count_rows(rows: Dataset[Any]) -> int:
    return len(cast(Sized, rows))


def _sample_evenly(rows: Dataset[Any], size: int) -> Dataset[Any]:
    """Return `size` evenly spaced rows of a data set. Rows are repeated if the data set has fewer."""
    last_row = _count_rows(rows) - 1
    indices = np.linspace(0, last_row, size).astype(int)
    return Subset(rows, indices.tolist())
