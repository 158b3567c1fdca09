"""What federation is measured against: the same model, trained where the data lie together."""

from collections.abc import Callable
from copy import deepcopy
from statistics import mean
from typing import Any, cast

from torch.nn import Module
from torch.utils.data import ConcatDataset, Dataset

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpoint, Checkpointer
from fedbucket.learners.neural.frozen_weights import frozen
from fedbucket.learners.neural.loss_state import restores_loss
from fedbucket.learners.neural.privacy.derived_buffers import refresh_buffers
from fedbucket.learners.neural.task import Task
from fedbucket.learners.neural.training import derive_seed, fit
from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.settings import DpSgdPrivacy, FedAdaptive, FederationSettings, TrainSettings

_EPOCHS_AT_A_TIME = 10
_MAX_EPOCHS = 1000
_PROGRESS = 1e-3  # ten epochs that lower the mean loss by less are the end: in nats, or as a share of a task's own loss


ADAM = TrainSettings(optimizer="adam", learning_rate=0.01, batch_size=64)
"""The second way in which a local-only model is trained."""


class TimeLimit:
    """Stops training after `seconds` and keeps no checkpoint."""

    def __init__(self, seconds: float, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._end = clock() + seconds
        self.is_over = False

    def with_identity(self, **_: object) -> Checkpointer:
        return self

    def latest(self) -> None:
        return None

    def step_done(self, _: Callable[[], Checkpoint]) -> None:
        if self._clock() >= self._end:
            self.is_over = True
            raise TrainingPaused("the time is up")


def as_federated(settings: FederationSettings, clients: list[str]) -> TrainSettings:
    """Return how `clients` train in a federation, but for its privacy: DP-SGD's expected sample is their batch.

    Where a round is one full-batch step, an adaptive server optimizer is what trains, and Adam stands in for it.
    """
    train = settings.train
    strategy = settings.strategy
    is_one_step = (
        train.local_epochs == 1 and train.batch_size is None and not isinstance(settings.privacy, DpSgdPrivacy)
    )
    if is_one_step and isinstance(strategy, FedAdaptive):
        return train.model_copy(update={"optimizer": "adam", "momentum": 0.0, "learning_rate": strategy.learning_rate})
    examples = mean(settings.declared(client).examples for client in clients)
    sample = None
    if settings.guarantee:
        sample = settings.guarantee.expected_batch(examples)
    return settings.train.model_copy(update={"batch_size": sample or settings.train.batch_size})


@restores_loss
def train_to_convergence(
    task: Task,
    datasets: list[Dataset[Any]],
    settings: TrainSettings,
    seed: int,
    device: str,
    stops: Checkpointer = NO_CHECKPOINTS,
) -> Module:
    """Return the task's model, trained on all of `datasets` until the training loss stands still.

    If training diverges, the best weights before that are returned; if `stops` ends it, those that it has then.

    Args:
        settings: optimizer, learning rate and batch size; no proximal pull is added.
        seed: of the federation: it starts from the same initial weights.
        stops: asked after each step; saves nothing.
    """
    module = task.model(derive_seed(seed, "initial weights"))
    train = settings.model_copy(update={"proximal_mu": 0.0})
    if len(datasets) == 1:
        dataset = datasets[0]
    else:
        dataset = cast(Dataset[Any], ConcatDataset(datasets))
    best = float("inf")
    weights = _copy_trained(module)
    for epoch in range(0, _MAX_EPOCHS, _EPOCHS_AT_A_TIME):
        order = derive_seed(seed, "baseline", epoch)
        try:
            loss = fit(task, module, dataset, train, order, _EPOCHS_AT_A_TIME, device, stops)[-1]
        except TrainingPaused:
            refresh_buffers(module)
            return module
        if not loss < (best * (1 - _PROGRESS) if task.has_own_loss else best - _PROGRESS):
            break
        best = loss
        weights = _copy_trained(module)
    module.load_state_dict(weights, strict=False)
    refresh_buffers(module)
    return module


def _copy_trained(module: Module) -> dict[str, Any]:
    """Return a copy of the module's state without its frozen weights."""
    base = frozen(module)
    return deepcopy({name: value for name, value in module.state_dict().items() if name not in base})
