"""The work of a client's torchrun processes (ranks) other than rank 0.

A *slot* is a row's secret position in the batches. Rank 0 sends each other rank a *span*, a range of consecutive
slots, and gets back the sum of those rows' clipped gradients. Only rank 0 adds noise and charges the privacy ledger.
A message is a sequence of byte arrays, called *frames*.
"""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

from fedbucket.client.data import client_source
from fedbucket.client.device import check_device
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.learners.built_in import task_file
from fedbucket.learners.ranks import Frames
from fedbucket.networks.pytorch.checks.examples import training_data
from fedbucket.networks.pytorch.distributed.rank_messages import (
    RankReply,
    RankRequest,
    describe_setup,
    list_changing_tensors,
    pack,
)
from fedbucket.networks.pytorch.model_weights.model_building import GlobalModels
from fedbucket.networks.pytorch.per_example.row_sums import RowSums, bind_rows
from fedbucket.networks.pytorch.per_example.supported_layers import start_training
from fedbucket.networks.pytorch.privacy.batch_norm import hold_statistics
from fedbucket.networks.pytorch.privacy.level_plan import start_predicting
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.privacy.row_digest import digest_rows
from fedbucket.networks.pytorch.privacy.secret_seeds import reseed_held_generators, seed_secretly
from fedbucket.networks.pytorch.scaling.placement import balance_targets
from fedbucket.networks.pytorch.user_task.task import Task, load_task, take_first
from fedbucket.networks.tasks.code import approved_digest
from fedbucket.protocol.clipping import read_clipping
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.weights import layout


class RankWorker:
    """Answers the requests of `rank_sums`.

    Args:
        folder: the base folder for relative paths in the client's settings.
        cache: the folder for data downloaded from a bucket. It is None on rank 0's machine, where rank 0's copy is read
            instead.
        find_task: returns the task that the client has approved for these settings, or raises ConsentRefused.
        uniforms: this rank's own secret randomness, for dropout and augmentation.
    """

    def __init__(
        self,
        client: ClientSettings,
        folder: Path,
        cache: Path | None,
        find_task: Callable[[ClientSettings, FederationSettings], str],
        uniforms: NoiseSource,
    ) -> None:
        self._client = client
        self._folder = folder
        self._cache = cache
        self._find_task = find_task
        self._uniforms = uniforms
        self._models = GlobalModels()
        self._tasks: dict[tuple[str, Path], Task] = {}
        self._round: tuple[Task, RowSums] | None = None

    def __call__(self, frames: Frames) -> Frames:
        """Return the reply to a request. An error that a user can fix is passed to rank 0, which reports it."""
        header, *payload = frames
        try:
            request = RankRequest.from_bytes(header.tobytes(), "the request of rank 0")
            if request.step == "sum":
                return self._sum_span(request.all_slots, payload)
            self._round = None  # the other steps, "open" and "close", both end the previous round
            if request.step == "close":
                return pack(RankReply())
            settings_frame, model_frame = payload
            settings = FederationSettings.from_bytes(settings_frame.tobytes(), "the settings from rank 0")
            return self._open_round(request, settings, model_frame.tobytes())
        except FedbucketError as error:
            return pack(RankReply(failure=str(error)))

    def _open_round(self, request: RankRequest, settings: FederationSettings, model: bytes) -> Frames:
        """Load the task, the rows and the global model. Reply with a description that rank 0 compares with its own."""
        assert settings.guarantee is not None, "only private rounds are divided among ranks"
        clipping = read_clipping(settings, layout.layout_of(model))
        client = self._client.with_table(request.table).model_copy(update={"file": request.file})
        check_device(client.device, client.id)
        task = self._load_task(client, settings)

        if self._cache is None:  # this rank runs on rank 0's machine, and reads rank 0's copy of the data
            client = client.model_copy(update={"data": request.source})
        source = client_source(self._folder, client, self._cache)
        # An empty table must not raise: the failure would reveal whether it has any usable row.
        examples = training_data(task, source, self._folder, may_be_empty=settings.table is not None)
        dataset = take_first(examples, settings.declared(client.id).examples)

        module, initial_model = self._models.build(task, settings, model)
        balance_targets(task, module, client.device)
        hold_statistics(module, settings.train.batch_norm, settings.strategy.pretrained)
        start_training(module.to(client.device), private=True)
        if clipping.phase == "level":
            start_predicting(module)
        seed_secretly(self._uniforms)
        with task.blamed("training"):
            inputs, targets = private_rows(task, dataset, client.device, client.micro_batch)
            reseed_held_generators(module, task.loss, inputs, self._uniforms)
            setup = describe_setup(task, module, client.micro_batch, digest_rows(inputs, targets))
            sums = bind_rows(
                module,
                task.loss,
                clipping.norm,
                client.micro_batch,
                inputs,
                targets,
                initial_model,
                with_tally=settings.is_self_tuning,
                query=clipping.query,
            )
        self._round = task, sums
        return pack(RankReply(setup=setup))

    def _load_task(self, client: ClientSettings, settings: FederationSettings) -> Task:
        """Return the approved task. Only the most recently used task is cached."""
        path = task_file(self._folder, self._find_task(client, settings))
        key = settings.sha256, path
        if key not in self._tasks:
            self._tasks = {key: load_task(path, settings.table, approved_digest(settings))}
        return self._tasks[key]

    def _sum_span(self, all_slots: int, frames: Frames) -> Frames:
        """Load the new weights, if the request has any, and reply with the clipped sum of the requested rows.

        Args:
            all_slots: the number of slots in all spans together.
        """
        assert self._round is not None, "rank 0 asks for sums only in a round that has opened"
        task, sums = self._round
        index_frame, *weight_frames = frames
        if weight_frames:
            with torch.no_grad():
                for tensor, frame in zip(list_changing_tensors(sums.model), weight_frames, strict=True):
                    tensor.copy_(torch.from_numpy(frame).view(tensor.dtype).view(tensor.shape))
        with task.blamed("training"):
            row_indices = index_frame.view(np.int64)
            total, non_finite = sums.sum_span(row_indices, all_slots)
        # A row that raises an error does not stop the sum. It counts in `non_finite`, and the last error is kept.
        row_error = None if sums.lazy.error is None else ascii(sums.lazy.error)
        return pack(RankReply(non_finite=non_finite, row_error=row_error), total)
