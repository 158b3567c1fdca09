"""The built-in trainer: mini-batch gradient descent without per-example clipping."""

import math
from collections.abc import Iterable, Iterator, Sized
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, cast

import torch
from torch.nn import Module
from torch.utils.data import BatchSampler, DataLoader, Dataset, RandomSampler, TensorDataset

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpoint, Checkpointer
from fedbucket.networks.pytorch.data.collation import compute_loss, load_batches, tensors_of_task
from fedbucket.networks.pytorch.local_epochs.accumulation import accumulate_gradient, densify_gradients, use_precision
from fedbucket.networks.pytorch.local_epochs.fixed_statistics import PYTORCH_STATISTICS, StatisticsPlan
from fedbucket.networks.pytorch.local_epochs.rate_factors import RateFactors
from fedbucket.networks.pytorch.model_weights.snapshots import resume, snapshot, tensors_of
from fedbucket.networks.pytorch.optimizer import LocalOptimizer, SharedAxes
from fedbucket.networks.pytorch.per_example.supported_layers import start_training
from fedbucket.networks.pytorch.torch_internals import is_batch_norm
from fedbucket.networks.pytorch.user_task.task import Task, seed_torch
from fedbucket.protocol.settings import TrainSettings

_MAX_UNREAD_LOSSES = 1024


class EpochPlan(NamedTuple):
    """How a round of FedAvg departs from plain epochs.

    Attributes:
        is_private: whether the study uses differential privacy. If so, frozen batch normalisation keeps its statistics.
        steps: the number of steps to take instead of whole epochs. The last epoch may then end early.
        statistics: how batch normalisation treats its statistics, and the warm-up that this needs.
        rates, damping, shared: as in `LocalOptimizer`, for `module.parameters()`.
    """

    is_private: bool = False
    steps: int | None = None
    statistics: StatisticsPlan = PYTORCH_STATISTICS
    rates: RateFactors = RateFactors()
    damping: float = 0.0
    shared: SharedAxes | None = None


PLAIN_EPOCHS = EpochPlan()


class Fitted(NamedTuple):
    """The mean loss of each epoch, and the optimizer after the last step."""

    losses: list[float]
    optimizer: LocalOptimizer


def fit(
    task: Task,
    module: Module,
    dataset: Dataset[Any],
    settings: TrainSettings,
    seed: int,
    epochs: int,
    device: str,
    checkpointer: Checkpointer = NO_CHECKPOINTS,
    plan: EpochPlan = PLAIN_EPOCHS,
) -> Fitted:
    """Move `module` to `device`, and train it in place by mini-batch gradient descent.

    `seed` fixes the order of the examples and whatever randomness the model has. Training that resumes from a
    checkpoint gives bit-identical weights, and does not reload finished batches. With proximal_mu > 0, μ/2·‖w − w₀‖² is
    added to the loss, where w₀ are the weights before this training (FedProx, Li et al. 2020).

    Raises:
        TaskError: the task's model, data or loss failed.
        TrainingPaused, RoundClosed: from `checkpointer`.
    """
    seed_torch(seed)
    _set_modes(module.to(device), plan.is_private, plan.statistics.fixed_layers)
    initial_weights = []
    if settings.proximal_mu:
        initial_weights = [parameter.detach().clone() for parameter in _list_trained(module)]
    optimizer = _make_optimizer(module, settings, plan)

    tensors = tensors_of_task(task, dataset)  # all inputs and targets, if they are two plain tensors in memory
    if tensors is not None:
        dataset = TensorDataset(*tensors)  # otherwise a Subset would be copied again in every epoch
    batching = _plan_batches(module, len(cast(Sized, dataset)), settings.batch_size)
    steps = epochs * batching.steps_per_epoch if plan.steps is None else plan.steps
    rows_by_epoch = batching.count_rows_by_epoch(steps)

    shuffle_generator = torch.Generator().manual_seed(seed)
    # If there is a checkpoint, this restores the module's weights and the optimizer in place.
    progress = resume(checkpointer, tensors_of(module), optimizer)
    taken = progress.get("steps", 0)
    loss_sums = _LossSums(progress.get("totals", [0.0] * len(rows_by_epoch)))
    warmup_steps = min(plan.statistics.warmup_steps, steps - 1)  # the last step has the full rate
    with task.blamed("training"):  # turns an error in the task's code into a TaskError
        for epoch in range(len(rows_by_epoch)):
            # After resuming, skip the batches of this epoch that the checkpoint already includes. Even a finished
            # epoch is shuffled again, so that the generator reaches the same state as without the interruption.
            finished_batches = max(0, taken - epoch * batching.steps_per_epoch)
            sampler = _ResumedSampler(dataset, batching.size, shuffle_generator, finished_batches, batching.drop_last)
            batches = _differentiate_batches(task, module, dataset, sampler, settings, initial_weights, device)
            for mean_loss, row_count in islice(batches, steps - taken):
                densify_gradients(module, settings)
                if settings.gradient_clip is not None:
                    torch.nn.utils.clip_grad_norm_(module.parameters(), settings.gradient_clip)
                optimizer.step(rate_share=min(1.0, (taken + 1) / (warmup_steps + 1)))
                optimizer.zero_grad()  # frees the gradients before a checkpoint, and after the last step
                taken += 1
                loss_sums.add(epoch, mean_loss, row_count)
                checkpointer.step_done(partial(_checkpoint, module, optimizer, taken, loss_sums))
        totals = loss_sums.read()
    return Fitted([total / rows for total, rows in zip(totals, rows_by_epoch, strict=True)], optimizer)


def _make_optimizer(module: Module, settings: TrainSettings, plan: EpochPlan) -> LocalOptimizer:
    return LocalOptimizer(
        module.parameters(),
        settings.optimizer,
        settings.learning_rate,
        settings.momentum,
        settings.weight_decay,
        plan.rates.factors,
        plan.damping,
        plan.rates.undecayed,
        shared=plan.shared,
        centred=plan.rates.centred,
    )


def list_exact_weights(module: Module, optimizer: LocalOptimizer) -> dict[str, torch.Tensor]:
    """Return each parameter under all its names, in float32 if the module rounds it to 16 bits."""
    named = module.named_parameters(remove_duplicate=False)
    return {name: optimizer.masters.find_exact(parameter) for name, parameter in named}


class _LossSums:
    """Each epoch's summed loss. A GPU's losses are read together, because every read waits until it is idle."""

    def __init__(self, totals: list[float]) -> None:
        self._totals = totals
        self._unread: list[tuple[int, torch.Tensor, int]] = []

    def add(self, epoch: int, mean_loss: torch.Tensor, rows: int) -> None:
        self._unread.append((epoch, mean_loss.detach(), rows))
        if mean_loss.is_cpu or len(self._unread) == _MAX_UNREAD_LOSSES:
            self.read()

    def read(self) -> list[float]:
        if self._unread:
            losses = torch.cat([loss.reshape(1) for _, loss, _ in self._unread]).tolist()
            for (epoch, _, rows), loss in zip(self._unread, losses, strict=True):
                self._totals[epoch] += loss * rows
            self._unread.clear()
        return self._totals


class _Batching(NamedTuple):
    """How an epoch is divided: the batches' size, whether the last batch is dropped, and the rows that remain."""

    size: int
    drop_last: bool
    rows_per_epoch: int

    @property
    def steps_per_epoch(self) -> int:
        return math.ceil(self.rows_per_epoch / self.size)

    def count_rows_by_epoch(self, steps: int) -> list[int]:
        """Return the rows of each epoch in this many steps. The last epoch may be partial."""
        whole_epochs, further_steps = divmod(steps, self.steps_per_epoch)
        rows = [self.rows_per_epoch] * whole_epochs
        if further_steps:
            rows.append(further_steps * self.size)
        return rows


def _plan_batches(module: Module, examples: int, batch_size: int | None) -> _Batching:
    size = batch_size or examples
    # Batch normalisation cannot handle a batch of one example, so such a last batch is dropped.
    ends_with_single_row = 1 < size < examples and examples % size == 1
    drop_last = ends_with_single_row and _normalises_batches(module)
    return _Batching(size, drop_last, rows_per_epoch=examples - 1 if drop_last else examples)


def _set_modes(module: Module, private: bool, fixed_layers: Iterable[Module]) -> None:
    start_training(module, private)
    for layer in fixed_layers:
        layer.training = False  # `eval()` would also turn off a dropout layer inside it


def list_denominators(module: Module, optimizer: LocalOptimizer) -> dict[str, torch.Tensor]:
    """Return the denominator of each trained parameter, under all its names."""
    by_parameter = {parameter: optimizer.find_denominator(index) for index, parameter in enumerate(module.parameters())}
    named = module.named_parameters(remove_duplicate=False)
    return {name: by_parameter[parameter] for name, parameter in named if parameter.requires_grad}


def _normalises_batches(module: Module) -> bool:
    return any(is_batch_norm(layer) and layer.training for layer in module.modules())


def _checkpoint(module: Module, optimizer: LocalOptimizer, steps: int, loss_sums: _LossSums) -> Checkpoint:
    return snapshot(tensors_of(module), optimizer, {"steps": steps, "totals": loss_sums.read()})


class _ResumedSampler(BatchSampler):
    """Yields an epoch's batches after the first `skip`.

    The skipped batches are still drawn, so that the order is the same as without an interruption.
    """

    def __init__(
        self, dataset: Dataset[Any], batch_size: int, generator: torch.Generator, skip: int, drop_last: bool
    ) -> None:
        super().__init__(RandomSampler(dataset, generator=generator), batch_size, drop_last)  # type: ignore[arg-type]
        self.generator = generator
        self._skip = skip

    def __iter__(self) -> Iterator[list[int]]:
        return islice(super().__iter__(), self._skip, None)


def _differentiate_batches(
    task: Task,
    module: Module,
    dataset: Dataset[Any],
    sampler: _ResumedSampler,
    settings: TrainSettings,
    initial_weights: list[torch.Tensor],
    device: str,
) -> Iterator[tuple[torch.Tensor, int]]:
    """Compute each batch's gradient into the weights' `grad`, and yield the batch's mean loss and size."""
    if settings.micro_batch is None:  # no gradient accumulation
        for parts in load_batches(task, dataset, batch_sampler=sampler, generator=sampler.generator):
            module.zero_grad()
            with use_precision(settings, device):
                loss = compute_loss(task, module, parts, device)
            torch.autograd.backward(loss + _proximal_penalty(module, initial_weights, settings.proximal_mu))
            yield loss, sum(part.rows for part in parts)
        return
    # Draw the indices through a DataLoader here too. A DataLoader consumes random numbers from the generator, so
    # without it the batches would differ from the batches of a run without `micro_batch`.
    indices: Any = range(len(cast(Sized, dataset)))
    for batch_indices in DataLoader(indices, batch_sampler=sampler, generator=sampler.generator, collate_fn=list):
        module.zero_grad()
        mean_loss = accumulate_gradient(task, module, dataset, batch_indices, settings, device)
        penalty = _proximal_penalty(module, initial_weights, settings.proximal_mu)
        if isinstance(penalty, torch.Tensor):  # without FedProx, it is the float 0.0
            torch.autograd.backward(penalty)
        yield mean_loss, len(batch_indices)


def _list_trained(module: Module) -> list[torch.Tensor]:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def _proximal_penalty(module: Module, initial_weights: list[torch.Tensor], mu: float) -> torch.Tensor | float:
    if mu == 0:
        return 0.0
    pairs = zip(_list_trained(module), initial_weights, strict=True)
    squared_distances = [((weight - initial) ** 2).sum() for weight, initial in pairs]
    return mu / 2 * torch.stack(squared_distances).sum()  # FedProx: μ/2·‖w − w₀‖²
