"""Baselines for a federation: the same model, trained on pooled data or on one site's data."""

from copy import deepcopy
from statistics import mean
from typing import Any, cast

from torch.nn import Module
from torch.utils.data import ConcatDataset, Dataset

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.comparisons.baselines.networks.rival_steps import build_initial_module
from fedbucket.networks.pytorch.local_epochs.gradient_descent import fit
from fedbucket.networks.pytorch.model_weights.frozen_weights import list_frozen
from fedbucket.networks.pytorch.privacy.derived_buffers import refresh_buffers
from fedbucket.networks.pytorch.scaling.exact_scales import fit_exact_scales
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.code import derive_seed
from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.settings import DpSgdPrivacy, FedAdaptive, FederationSettings, TrainSettings

_EPOCHS_AT_A_TIME = 10
_MAX_EPOCHS = 1000
# Training stops if ten epochs lower the loss by less than this. The threshold is absolute for the default loss,
# and relative for a task's own loss, whose scale is unknown.
_MIN_PROGRESS = 1e-3


def baseline_training_settings(settings: FederationSettings, clients: list[str]) -> TrainSettings:
    """Return the federation's training settings, adapted for training without privacy.

    DP-SGD's expected sample size becomes the batch size. If a round is one full-batch step and the server optimizer is
    adaptive, that optimizer does the real training. The baseline then uses Adam with the server's learning rate.
    """
    train = settings.train
    strategy = settings.strategy
    # DP-SGD has no batch size either, but it samples its batches and can take many steps per epoch.
    is_one_step = (
        train.local_epochs == 1 and train.batch_size is None and not isinstance(settings.privacy, DpSgdPrivacy)
    )
    if is_one_step and isinstance(strategy, FedAdaptive):
        return train.model_copy(update={"optimizer": "adam", "momentum": 0.0, "learning_rate": strategy.learning_rate})
    examples = mean(settings.declared(client).examples for client in clients)
    expected_batch_size = None
    if settings.guarantee:
        expected_batch_size = settings.guarantee.expected_batch(examples)  # None unless DP-SGD samples the examples
    return train.model_copy(update={"batch_size": expected_batch_size or train.batch_size})


@restores_loss
def train_to_convergence(
    task: Task,
    datasets: list[Dataset[Any]],
    settings: TrainSettings,
    seed: int,
    device: str,
    stops: Checkpointer = NO_CHECKPOINTS,
    initial: bytes | None = None,
) -> Module:
    """Return the task's model, trained on all of `datasets` until the training loss stops falling.

    The loss is checked every ten epochs, and the model keeps the weights of the last check that showed progress. If
    `stops` ends training, it keeps its current weights.

    Args:
        settings: optimizer, learning rate and batch size. FedProx's `proximal_mu` is ignored.
        seed: the federation's seed, so that the baseline is initialised as the federation's model is.
        stops: called after each step, to end training early. It saves nothing.
        initial: global model 0, whose weights replace the task's own.
    """
    module = build_initial_module(task, seed, initial)
    train = settings.model_copy(update={"proximal_mu": 0.0})
    if len(datasets) == 1:
        dataset = datasets[0]
    else:
        dataset = cast(Dataset[Any], ConcatDataset(datasets))
    fit_exact_scales(task, module, dataset, device)
    best_loss = float("inf")
    best_weights = _copy_trained(module)
    for epoch in range(0, _MAX_EPOCHS, _EPOCHS_AT_A_TIME):
        epoch_seed = derive_seed(seed, "baseline", epoch)
        try:
            epoch_losses = fit(task, module, dataset, train, epoch_seed, _EPOCHS_AT_A_TIME, device, stops).losses
        except TrainingPaused:
            refresh_buffers(module)  # recompute the buffers that derive from the weights, as in spectral norm
            return module
        loss = epoch_losses[-1]
        if task.has_own_loss and best_loss > 0:  # a relative threshold is meaningless for a negative loss
            required_loss = best_loss * (1 - _MIN_PROGRESS)
        else:
            required_loss = best_loss - _MIN_PROGRESS
        has_improved = loss < required_loss  # false if the loss is NaN
        if not has_improved:
            break
        best_loss = loss
        best_weights = _copy_trained(module)
    module.load_state_dict(best_weights, strict=False)  # the copy lacks the frozen weights
    refresh_buffers(module)
    return module


def _copy_trained(module: Module) -> dict[str, Any]:
    """Return a copy of the module's state without its frozen weights."""
    frozen = list_frozen(module)
    trained_state = {name: value for name, value in module.state_dict().items() if name not in frozen}
    return deepcopy(trained_state)
