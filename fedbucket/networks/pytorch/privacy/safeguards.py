"""Set a round up so that no example can influence another, or be revealed by the round's randomness."""

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.device import find_unverified_device
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.learners.ranks import Ranks
from fedbucket.networks.pytorch.checks.loss_checks import explaining_shapes
from fedbucket.networks.pytorch.checks.state_probe import StateProbe, is_probed_in_rehearsal
from fedbucket.networks.pytorch.devices import has_float64
from fedbucket.networks.pytorch.distributed.rank_messages import describe_setup
from fedbucket.networks.pytorch.distributed.rank_sums import DividedSums
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.privacy.private_examples import Examples, private_rows
from fedbucket.networks.pytorch.privacy.row_digest import digest_rows
from fedbucket.networks.pytorch.privacy.secret_seeds import reseed_held_generators, seed_secretly
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.settings.private_score import count_training_rounds

log = logging.getLogger(__name__)


class Safeguards:
    """Prepares each round of example-level privacy at one client.

    Args:
        normals: noise for DP-SGD.
        uniforms: the draws for secret samples and for dropout.
        ranks: the other processes under torchrun, if any.
        is_rehearsal: whether the updates are never released, so that most rounds need no probe for hidden state.
    """

    def __init__(
        self,
        client: ClientSettings,
        normals: NoiseSource,
        uniforms: NoiseSource,
        ranks: Ranks | None,
        is_rehearsal: bool,
    ) -> None:
        self._client = client
        self._normals = normals
        self._uniforms = uniforms
        self._ranks = ranks
        self._is_rehearsal = is_rehearsal
        self._state_probe = StateProbe(client.device)

    @contextmanager
    def open_examples(
        self, task: Task, module: Module, own_model: OwnModel | None, dataset: Dataset[Any], assignment: Assignment
    ) -> Iterator[Examples]:
        """Yield the examples to train `module` on within the block, in which all random draws are secret."""
        device = self._client.device
        micro_batch = self._client.micro_batch
        # Dropout and augmentation must not depend on a row's position. With a public seed, removing one row would
        # change the draws of all later rows in a known way. With a secret seed, each row gets independent, unknown
        # draws, whatever its position.
        seed_secretly(self._uniforms)
        with explaining_shapes(), task.blamed("training"):
            inputs, targets = private_rows(task, dataset, device, micro_batch)
            examples = Examples(
                inputs,
                targets,
                loss=task.loss,
                micro_batch=micro_batch,
                normals=self._normals,
                uniforms=self._uniforms,
                checkpointer=assignment.checkpointer,
                round=assignment.round,
                clipping=assignment.clipping,
                own_model=own_model,
            )
            if self._ranks is not None:
                rows_digest = digest_rows(inputs, targets)
                setup = describe_setup(task, module, micro_batch, rows_digest)
                distribute_sums = partial(DividedSums, self._ranks, module, setup)
                examples = replace(examples, distribute_sums=distribute_sums, sha256=rows_digest)
            probe: AbstractContextManager[object] = nullcontext()
            if own_model is not None and self._needs_probe(task, module, assignment):
                probe = self._state_probe.watch(task, module, own_model, dataset)
            with probe:
                reseed_held_generators(module, task.loss, inputs, self._uniforms)
                yield examples

    def _needs_probe(self, task: Task, module: Module, assignment: Assignment) -> bool:
        rounds = count_training_rounds(assignment.settings)
        if self._is_rehearsal:
            return is_probed_in_rehearsal(assignment.round, rounds)
        if not assignment.settings.is_external:  # all parties review a task, but nobody else reviews a site's script
            return False
        return self._state_probe.is_due(task, module, is_last_round=assignment.round >= rounds - 1)


def check_private_device(device: str) -> None:
    """Refuse a device that cannot give example-level privacy, and warn of one that is not verified."""
    if not has_float64(device):
        raise UnsupportedModel(
            f'device: "{device}" lacks float64, in which gradients are clipped and summed; use "cpu"'
        )
    unverified_type = find_unverified_device(device)
    if unverified_type:
        log.warning(
            'device: on "%s" it is not verified that a row\'s rounding is independent of the other rows, which '
            'unit "example" assumes; test it (python -m tests.places --device %s, in a checkout), or use "cpu"',
            unverified_type,
            device,
        )
