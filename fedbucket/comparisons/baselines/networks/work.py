"""Measure a baseline's training in *nominal seconds*, which depend on the model and the examples, but on no clock.

A nominal second is about what one core of a current server does in a second. A limit on real time would let a slow or
busy machine end a trial early, choose another learning rate, and report another score.
"""

from collections.abc import Callable, Sized
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor
from torch.jit import ScriptModule
from torch.nn import Embedding, EmbeddingBag, Module
from torch.utils.data import Dataset

from fedbucket.client.checkpoints import Checkpoint, Checkpointer
from fedbucket.networks.pytorch.data.collation import collate_examples, nested_tensors_of_task
from fedbucket.networks.pytorch.data.structures import call_model, list_tensors, to_device
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.settings import FederationSettings

# The nominal seconds of each kind of work:
_PER_BATCH = 1e-4
_PER_LAYER_CALL = 2e-5
_PER_PRODUCT = 4e-11  # a multiplication by a weight
_PER_ACTIVATION = 1e-9
_PER_UPDATED_WEIGHT = 5e-9
_PER_LOADED_EXAMPLE = 2e-5  # unless the examples are tensors in memory
_PER_LOADED_NUMBER = 1e-8
_TRAINING_FACTOR = 3  # a backward pass costs about two forward passes
_ACCELERATOR_SPEEDUP = 50
_PROBED_EXAMPLES = 2
# A baseline may do this share of its study's passes over the examples. A private pass costs about three plain ones.
_EXACT_STUDY_SHARE = 0.5
_PRIVATE_STUDY_SHARE = 1.5


@dataclass(frozen=True)
class Cost:
    """The nominal seconds of the parts of a step.

    Attributes:
        per_batch, per_example: those of a forward pass.
        per_update: that of the optimizer's step.
        per_load: that of reading one example.
    """

    per_batch: float
    per_example: float
    per_update: float
    per_load: float

    def of_scoring(self, examples: int, batches: int) -> float:
        return batches * self.per_batch + examples * (self.per_example + self.per_load)

    def of_step(self, examples: int) -> float:
        return _TRAINING_FACTOR * self.per_batch + self.per_update + self.of_examples(examples)

    def of_examples(self, examples: float) -> float:
        """Return the cost of training on examples, without that of their batches."""
        return examples * (_TRAINING_FACTOR * self.per_example + self.per_load)


@dataclass(frozen=True)
class Allowance:
    """The work that a model may take: `seconds`, or `passes` over its examples if those cost more."""

    seconds: float
    passes: float = 0.0

    @classmethod
    def in_study(cls, seconds: float, settings: FederationSettings) -> "Allowance":
        """Return an allowance that grows with the work of the study itself."""
        share = _PRIVATE_STUDY_SHARE if settings.uses_dp else _EXACT_STUDY_SHARE
        return cls(seconds, share * settings.rounds * settings.train.local_epochs)

    def count_seconds(self, cost: Cost, examples: int) -> float:
        return max(self.seconds, cost.of_examples(self.passes * examples))


class StepLimit:
    """Ends training after a number of steps, as a function `is_overdue` or as a `Checkpointer` that saves nothing."""

    def __init__(self, steps: float) -> None:
        self._steps_left = steps
        self.is_over = False

    def count_step(self) -> bool:
        """Count a step, or some batches that were scored, and return whether the limit is reached."""
        self._steps_left -= 1
        self.is_over = self._steps_left <= 0
        return self.is_over

    def with_identity(self, **_: object) -> Checkpointer:
        return self

    def latest(self) -> None:
        return None

    def step_done(self, _: Callable[[], Checkpoint]) -> None:
        if self.count_step():
            raise TrainingPaused("the limit of steps is reached")


def limit_steps(
    task: Task, module: Module, dataset: Dataset[Any], device: str, allowance: Allowance, batch_size: int | None
) -> StepLimit:
    """Return the steps that an allowance pays for. A `batch_size` of None stands for all examples."""
    examples = len(cast(Sized, dataset))
    if not examples:  # the training itself names that fault
        return StepLimit(0)
    cost = estimate_cost(task, module.to(device), dataset, device)
    step_cost = cost.of_step(min(batch_size or examples, examples))
    return StepLimit(allowance.count_seconds(cost, examples) / step_cost)


def estimate_cost(task: Task, module: Module, dataset: Dataset[Any], device: str) -> Cost:
    """Count the layers' work on the first examples, and leave the module in evaluation mode."""
    examples = min(_PROBED_EXAMPLES, len(cast(Sized, dataset)))
    layer_costs: list[float] = []

    def count_call(layer: Module, _: Any, output: Any) -> None:
        layer_costs.append(_estimate_layer_cost(layer, output))

    with task.blamed("evaluation"), torch.random.fork_rng(devices=[]), torch.no_grad(), ExitStack() as hooks:
        for layer in module.eval().modules():
            if _does_own_work(layer):
                hooks.enter_context(layer.register_forward_hook(count_call))
        parts = collate_examples(task, [dataset[row] for row in range(examples)])
        for part in parts:
            call_model(module, to_device(part.inputs, device))

    weights = [weight for weight in module.parameters() if weight.requires_grad]
    trained_numbers = sum(weight.numel() for weight in weights)
    per_example = sum(layer_costs) / examples if layer_costs else _PER_PRODUCT * trained_numbers
    per_load = 0.0
    if nested_tensors_of_task(task, dataset) is None:
        input_numbers = sum(tensor.numel() for part in parts for tensor in list_tensors(part.inputs))
        per_load = _PER_LOADED_EXAMPLE + _PER_LOADED_NUMBER * input_numbers / examples
    speedup = 1 if torch.device(device).type == "cpu" else _ACCELERATOR_SPEEDUP
    return Cost(
        per_batch=_PER_BATCH + _PER_LAYER_CALL * len(layer_costs) / len(parts),
        per_example=per_example / speedup,
        per_update=_PER_LAYER_CALL * len(weights) + _PER_UPDATED_WEIGHT * trained_numbers / speedup,
        per_load=per_load,
    )


def _does_own_work(layer: Module) -> bool:
    """Return whether a module is more than a container. A scripted one takes no hooks."""
    has_weights = any(True for _ in layer.parameters(recurse=False))
    is_leaf = not any(True for _ in layer.children())
    return (has_weights or is_leaf) and not isinstance(layer, ScriptModule)


def _estimate_layer_cost(layer: Module, output: Any) -> float:
    """Return the cost of one call, in which each weight matrix is applied at every position of the output."""
    outputs: list[Tensor] = [tensor for tensor in list_tensors(output) if tensor.ndim and tensor.numel()]
    if not outputs:
        return 0.0
    activations = outputs[0].numel()
    products = 0.0
    if not isinstance(layer, Embedding | EmbeddingBag):
        for weight in layer.parameters(recurse=False):
            is_kernel = weight.ndim > 2 and outputs[0].ndim == weight.ndim
            channels = outputs[0].shape[1 if is_kernel else -1]
            products += weight.numel() * activations / channels
    return _PER_ACTIVATION * activations + _PER_PRODUCT * products
