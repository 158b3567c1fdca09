"""The Adam steps of baselines and of personalising. All trials share one module, so a frozen base is in memory once."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.comparisons.baselines.networks.work import estimate_cost
from fedbucket.networks.pytorch.data.collation import Batch, collate_examples, compute_loss, nested_tensors_of_task
from fedbucket.networks.pytorch.data.structures import map_tensors
from fedbucket.networks.pytorch.local_epochs.accumulation import accumulate_gradient, densify_gradients, use_precision
from fedbucket.networks.pytorch.local_epochs.target_scale import adapt_output_layer
from fedbucket.networks.pytorch.model_weights.frozen_weights import list_frozen
from fedbucket.networks.pytorch.model_weights.pretrained_layers import list_pretrained, shrink_fresh_embeddings
from fedbucket.networks.pytorch.model_weights.tensor_digests import has_values
from fedbucket.networks.pytorch.model_weights.weights import views_of
from fedbucket.networks.pytorch.optimizer import LocalOptimizer
from fedbucket.networks.pytorch.per_example.supported_layers import start_training
from fedbucket.networks.pytorch.privacy.derived_buffers import refresh_buffers
from fedbucket.networks.pytorch.scaling.exact_scales import fit_exact_scales
from fedbucket.networks.pytorch.scaling.layers import apply_recorded_scaling
from fedbucket.networks.pytorch.torch_internals import is_batch_norm
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.code import derive_seed
from fedbucket.networks.tasks.pretrained import choose_pretrained_rate
from fedbucket.protocol.added_scaling import drop_idle_layers, list_optional_layers
from fedbucket.protocol.scales import StandardizeTensors
from fedbucket.protocol.settings import TrainSettings
from fedbucket.protocol.settings.strategy import Pretrained
from fedbucket.protocol.weights import layout

State = dict[str, Tensor]

USUAL_RATE = 0.01  # of fresh weights, where pretrained ones have the rate of `choose_pretrained_rate`
_MAX_BATCH_SIZE = 64
_WARM_STEPS = 3  # fresh running statistics average about the last third of the steps, until their momentum is larger


@dataclass(frozen=True)
class RivalSetup:
    """What a baseline takes over from its study.

    Attributes:
        train: gives the seed, `gradient_clip`, and the limits on memory: `batch_size`, `micro_batch` and `precision`.
        initial: global model 0, whose weights the baseline starts from; None for the task's own.
        persons: a number for the person of each example, if persons have several.
        pretrained: the study's `strategy.pretrained`.
    """

    train: TrainSettings = TrainSettings(learning_rate=USUAL_RATE)  # noqa: RUF009 - settings are frozen
    device: str = "cpu"
    initial: bytes | None = None
    persons: NDArray[Any] | None = None
    pretrained: Pretrained = None


def choose_batch_size(study_batch_size: int | None) -> int:
    """Return the examples per Adam step."""
    return min(_MAX_BATCH_SIZE, study_batch_size or _MAX_BATCH_SIZE)


def build_initial_module(task: Task, seed: int, initial: bytes | None, pretrained: Pretrained = None) -> Module:
    """Return the model with the study's initial weights and scaling, and any batch norm that privacy replaces."""
    module = task.model(derive_seed(seed, "initial weights"))
    arrays = drop_idle_layers(layout.load(initial), is_fitting=True) if initial else {}
    if arrays:
        names = [name for layer in list_optional_layers(arrays) for name in StandardizeTensors.of(layer)]
        apply_recorded_scaling(module, {name: arrays[name] for name in names})
    state = module.state_dict()
    given = [name for name in arrays.keys() & state.keys() if not has_values(state[name], arrays[name])]
    shrink_fresh_embeddings(task, module, derive_seed(seed, "other weights"), pretrained)
    for name in given:
        state[name].copy_(torch.tensor(arrays[name]))
    refresh_buffers(module)
    return module


class AdamModel:
    """A module and its examples. The loss always gets whole batches, because it may compare rows.

    Attributes:
        rate_factors: each parameter's factor on the rate, as in `LocalOptimizer`.
    """

    def __init__(self, task: Task, module: Module, dataset: Dataset[Any], setup: RivalSetup) -> None:
        self.task = task
        self.module = module
        self.batch_size = choose_batch_size(setup.train.batch_size)
        self._dataset = dataset
        self._tensors = nested_tensors_of_task(task, dataset)
        self._device = setup.device
        self._settings = setup.train.model_copy(update={"optimizer": "adam"})
        self._frozen = set(list_frozen(module))
        self.trained = {name: weight for name, weight in module.named_parameters() if weight.requires_grad}
        self.pretrained = list_pretrained(self.trained.items(), setup.pretrained)
        self.rate_factors: list[float | Tensor] = [1.0 for _ in module.parameters()]
        self.initial_state = self.copy_state()

    def copy_state(self) -> State:
        """Return a copy of the trained weights and the buffers."""
        return {name: value.clone() for name, value in self.module.state_dict().items() if name not in self._frozen}

    def load_state(self, state: State) -> None:
        self.module.load_state_dict(state, strict=False)

    def create_optimizer(self, rate: float) -> LocalOptimizer:
        return LocalOptimizer(self.module.parameters(), "adam", rate, rate_factors=self.rate_factors, may_fuse=True)

    def start_training(self) -> None:
        start_training(self.module, private=False)

    def take_step(self, rows: Tensor, optimizer: LocalOptimizer) -> float | None:
        """Train on one batch, and return its loss; None if that is not finite, as Cox's may be without an event."""
        optimizer.zero_grad()
        loss = self._differentiate(rows)
        if not np.isfinite(loss):
            return None
        if any(weight.grad is not None and weight.grad.is_sparse for weight in self.trained.values()):
            densify_gradients(self.module, self._settings)
        if self._settings.gradient_clip is not None:
            torch.nn.utils.clip_grad_norm_(self.trained.values(), self._settings.gradient_clip)
        optimizer.step()
        return loss

    def measure_losses(self, rows: Tensor) -> list[float]:
        """Return the loss of each batch of these examples. The batches have almost equal sizes."""
        self.module.eval()
        size = min(self.batch_size, self._settings.micro_batch or self.batch_size)
        with self.task.blamed("evaluation"), torch.no_grad():
            return [self._compute_loss(batch).item() for batch in rows.tensor_split(max(1, len(rows) // size))]

    def _differentiate(self, rows: Tensor) -> float:
        if self._settings.micro_batch is not None:
            indices = rows.tolist()
            loss = accumulate_gradient(self.task, self.module, self._dataset, indices, self._settings, self._device)
            return loss.item()
        loss = self._compute_loss(rows)
        if loss.requires_grad:
            torch.autograd.backward(loss)
        return loss.item()

    def _compute_loss(self, rows: Tensor) -> Tensor:
        if self._tensors is None:
            parts = collate_examples(self.task, [self._dataset[row] for row in rows.tolist()])
        else:
            inputs, targets = map_tensors(lambda tensor: tensor.index_select(0, rows.to(tensor.device)), self._tensors)
            parts = [Batch(inputs, targets, len(rows))]
        with use_precision(self._settings, self._device):
            return compute_loss(self.task, self.module, parts, self._device)


class RivalModel(AdamModel):
    """A baseline's module. Its rate is smaller for pretrained weights, and follows a regression's unit.

    Attributes:
        work: the nominal seconds of all its steps and measurements so far.
    """

    def __init__(self, task: Task, dataset: Dataset[Any], setup: RivalSetup) -> None:
        module = build_initial_module(task, setup.train.seed, setup.initial, setup.pretrained).to(setup.device)
        fit_exact_scales(task, module, dataset, setup.device)
        output_scale = adapt_output_layer(task, module, dataset, setup.device, may_centre=True)
        super().__init__(task, module, dataset, setup)
        self.cost = estimate_cost(task, module, dataset, setup.device)
        self.work = 0.0

        pretrained = views_of({name: self.trained[name].detach() for name in self.pretrained})
        pretrained_share = min(1, choose_pretrained_rate(list(pretrained.values())) / USUAL_RATE)
        self.rate_factors = [pretrained_share if name in pretrained else 1.0 for name, _ in module.named_parameters()]
        if output_scale is not None:
            self.rate_factors = output_scale.multiply(self.rate_factors)
        norms: list[Any] = [layer for layer in module.modules() if is_batch_norm(layer)]
        self._fresh_norms = {norm: norm.momentum for norm in norms if norm.momentum and norm.num_batches_tracked == 0}

    def take_step(self, rows: Tensor, optimizer: LocalOptimizer) -> float | None:
        for norm, momentum in self._fresh_norms.items():  # otherwise early checks would see the statistics 0 and 1
            norm.momentum = max(momentum, _WARM_STEPS / (_WARM_STEPS + int(norm.num_batches_tracked)))
        self.work += self.cost.of_step(len(rows))
        return super().take_step(rows, optimizer)

    def measure_losses(self, rows: Tensor) -> list[float]:
        losses = super().measure_losses(rows)
        self.work += self.cost.of_scoring(len(rows), batches=len(losses))
        return losses


class Descent:
    """One training at one rate, which can be paused while others use the module.

    Attributes:
        steps: the number of batches so far.
        losses: the finite losses of the batches in the latest call of `advance`.
    """

    def __init__(self, model: AdamModel, state: State, rows: Tensor, rate: float) -> None:
        self.state = state
        self.steps = 0
        self.losses: list[float] = []
        self._model = model
        self._optimizer = model.create_optimizer(rate)
        self._batches = _draw_batches(rows, model.batch_size)

    def advance(self, until_step: int, is_overdue: Callable[[], bool]) -> None:
        """Train up to a step, and leave the weights in the module. An overdue training still takes one step."""
        model = self._model
        model.load_state(self.state)
        self.losses = []
        model.start_training()
        with model.task.blamed("training"):
            while self.steps < until_step:
                loss = model.take_step(next(self._batches), self._optimizer)
                if loss is not None:
                    self.losses.append(loss)
                self.steps += 1
                self.record_step()
                if is_overdue():
                    break
        self.state = model.copy_state()

    def record_step(self) -> None:
        """Let a subclass see the weights after each step."""


def _draw_batches(rows: Tensor, size: int) -> Iterator[Tensor]:
    """Yield full batches without end. A short one would upset batch normalisation, or a loss that compares rows."""
    generator = torch.Generator().manual_seed(0)
    while True:
        shuffled = rows[torch.randperm(len(rows), generator=generator)]
        yield from shuffled.split(size)[: max(1, len(rows) // size)]  # type: ignore[no-untyped-call]
