"""DP-SGD (Abadi et al., "Deep Learning with Differential Privacy", CCS 2016): sample, clip, add noise, and step.

Every step has noise, so the result is post-processing and needs no further noise. Its privacy cost is that of
`client.privacy.accounting.SampledSteps` with the same sampling probability, noise multiplier and steps.

With `proximal_mu` = μ, a step is X ← X − η(g + μ(X − X_global)) + noise: the Ornstein-Uhlenbeck process with drift
μ(X_global − X), discretised. The guarantee comes from the composed steps, not from the drift, which is post-processing.
"""

from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import Module

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.client.privacy.lattice import padded_sensitivity, release
from fedbucket.client.privacy.mechanisms import Difference
from fedbucket.client.privacy.mechanisms.dp_sgd import DpSgdMechanism
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.privacy.secret_slots import count_slots, random_slots
from fedbucket.networks.pytorch.distributed.rank_sums import save_if_rank_is_lost
from fedbucket.networks.pytorch.model_weights.snapshots import resume, snapshot
from fedbucket.networks.pytorch.optimizer import LocalOptimizer
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows, count_examples
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.per_example.row_sums import Divide, bind_rows
from fedbucket.networks.pytorch.privacy.derived_buffers import refresh_buffers
from fedbucket.networks.pytorch.privacy.private_examples import Examples, require_at_most_declared
from fedbucket.protocol.privacy.checks import (
    require_inside_unit_interval,
    require_non_negative,
    require_one_of,
    require_positive,
    require_positive_integer,
    require_probability,
)
from fedbucket.protocol.settings.train import OptimizerName


@dataclass(frozen=True)
class DpSgd:
    """The hyperparameters of DP-SGD.

    Attributes:
        clip_norm: C > 0, the largest L2 norm of an example's gradient.
        noise_multiplier: z > 0: the noise on the sum has sd zC. Neighbouring data sets differ by one added or
            removed example.
        sampling_probability: q in (0, 1], with which each example independently takes part in a step.
        steps: the number of steps, at least 1.
        learning_rate: η > 0.
        declared_examples: n, the public limit on the number of examples. A step divides its noised sum by qn.
        optimizer: the update rule, which post-processes the noised gradient.
        momentum: the momentum of "sgd", in [0, 1).
        proximal_mu: μ ≥ 0, the strength of the pull towards the initial weights.
        micro_batch: how many examples are in memory at a time (see `ClippedGradients`).
        weight_decay: the optimizer's weight decay, which is also post-processing.

    Raises:
        ValueError: a number out of its range, or an unknown choice.
    """

    clip_norm: float
    noise_multiplier: float
    sampling_probability: float
    steps: int
    learning_rate: float
    declared_examples: int
    optimizer: OptimizerName = "sgd"
    momentum: float = 0.0
    proximal_mu: float = 0.0
    micro_batch: int | None = None
    weight_decay: float = 0.0

    def __post_init__(self) -> None:
        require_positive("clip_norm", self.clip_norm)
        require_positive("noise_multiplier", self.noise_multiplier)
        require_probability("sampling_probability", self.sampling_probability)
        require_positive("learning_rate", self.learning_rate)
        require_non_negative("proximal_mu", self.proximal_mu)
        require_one_of("optimizer", self.optimizer, ("sgd", "adam", "adamw"))
        require_non_negative("weight_decay", self.weight_decay)
        if self.momentum != 0:
            require_inside_unit_interval("momentum", self.momentum)
            require_one_of("optimizer with momentum", self.optimizer, ("sgd",))
        require_positive_integer("steps", self.steps)
        require_positive_integer("declared_examples", self.declared_examples)


def train_dp_sgd(mechanism: DpSgdMechanism, module: Module, examples: Examples) -> Difference:
    """Take a round's steps of DP-SGD, each with its own secret sample and noise."""
    train = mechanism.settings.train.for_round(examples.round, mechanism.settings.rounds)
    hyperparameters = DpSgd(
        clip_norm=mechanism.privacy.clip_norm,
        noise_multiplier=mechanism.event.noise_multiplier,
        sampling_probability=mechanism.event.sampling_probability,
        steps=mechanism.event.steps,
        learning_rate=train.learning_rate,
        declared_examples=mechanism.entry.examples,
        optimizer=train.optimizer,
        momentum=train.momentum,
        proximal_mu=train.proximal_mu,
        micro_batch=examples.micro_batch,
        weight_decay=train.weight_decay,
    )
    return dp_sgd(
        module,
        examples.loss,
        examples.inputs,
        examples.targets,
        hyperparameters,
        normals=examples.normals,
        uniforms=examples.uniforms,
        checkpointer=examples.checkpointer,
        own_model=examples.own_model,
        distribute_sums=examples.distribute_sums,
    )


def dp_sgd(
    model: nn.Module,
    loss: Loss,
    inputs: Tensor | LazyRows,
    targets: Tensor | None,
    settings: DpSgd,
    *,
    normals: NoiseSource,
    uniforms: NoiseSource,
    checkpointer: Checkpointer = NO_CHECKPOINTS,
    own_model: OwnModel | None = None,
    distribute_sums: Divide | None = None,
) -> dict[str, NDArray[np.float64]]:
    """Train `model` in place by DP-SGD, and return the change of its trainable parameters in float64.

    Each step draws its examples by Poisson sampling. A step with an empty sample is still taken, with noise only.

    Resumed training draws new samples and noise for all steps after its checkpoint, including steps that an earlier
    invocation took and lost. This is sound: the result is the end of one chain of steps, each with its own sample and
    noise, and the accountant composes such a chain. A lost step is never released. Which steps are lost depends only on
    timing and crashes, and not on the random draws.

    Args:
        model: any module that treats examples independently. It holds the global model's weights.
        loss: loss(output, target) of a batch.
        inputs: a tensor of shape (rows, …) or lazy rows, with at most the declared number of rows.
        targets: shape (rows, …); None with lazy rows.
        settings: the hyperparameters.
        normals: standard normals; `client.privacy.noise.system_normals` in production.
        uniforms: uniforms on [0, 1); `client.privacy.noise.system_uniforms` in production. They keep the sample and
            its slots secret. If a sample has more examples than there are slots, its step uses noise only.
            `client.privacy.accounting` includes the tiny probability of that in δ.
        checkpointer: the checkpoints that training resumes from.
        own_model: the task's initial weights, which are used to test whether per-example gradients can be vectorised.
            None uses the model's current weights.
        distribute_sums: spreads each sum over torchrun's processes. The sample, the noise and the step stay in this
            process.

    Raises:
        UnsupportedModel: a layer keeps statistics of the batch, or nothing is to be trained.
        ValueError: more examples than were declared.
        TrainingPaused, RoundClosed: from `checkpointer`.
    """
    require_at_most_declared(inputs, settings.declared_examples)
    expected_batch_size = settings.sampling_probability * settings.declared_examples
    local_sums = bind_rows(model, loss, settings.clip_norm, settings.micro_batch, inputs, targets, own_model)
    sum_clipped = distribute_sums(local_sums) if distribute_sums else local_sums
    slot_count = count_slots(settings.declared_examples, settings.sampling_probability)

    parameters = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    initial = {name: parameter.detach().clone() for name, parameter in parameters.items()}
    optimizer = LocalOptimizer(
        parameters.values(), settings.optimizer, settings.learning_rate, settings.momentum, settings.weight_decay
    )
    dimension = sum(parameter.numel() for parameter in parameters.values())
    noise_sd = _noise_sd(dimension, settings)

    # A checkpoint overwrites `parameters` and `optimizer` in place. `initial` still holds the global model.
    progress = resume(checkpointer, parameters, optimizer)
    for step in range(progress.get("steps", 0), settings.steps):
        refresh_buffers(model)  # those that follow from the weights, such as spectral normalisation's vectors
        sample = _draw_poisson_sample(count_examples(inputs), settings, uniforms)
        slots = random_slots(len(sample), slot_count, uniforms)
        # Checkpoints hold only whole steps, so the sum saves none of its own. A rank is one of torchrun's processes.
        with save_if_rank_is_lost(checkpointer, partial(snapshot, parameters, optimizer, {"steps": step})):
            clipped_sums = sum_clipped(sample, slots, NO_CHECKPOINTS).tensors

        # Each sum is dropped as soon as it is noised, so that memory never holds two models in float64.
        for name, parameter in parameters.items():
            gradient = _add_noise(clipped_sums.pop(name), noise_sd, normals)
            gradient /= expected_batch_size
            parameter.grad = torch.from_numpy(gradient).view(parameter.shape).to(parameter)
            if settings.proximal_mu:
                parameter.grad += settings.proximal_mu * (parameter.detach() - initial[name])

        optimizer.step()
        optimizer.zero_grad()
        checkpointer.step_done(partial(snapshot, parameters, optimizer, {"steps": step + 1}))
    trained = {name: optimizer.masters.find_exact(parameter) for name, parameter in parameters.items()}
    return {name: _float64(weight) - _float64(initial[name]) for name, weight in trained.items()}


def _draw_poisson_sample(row_count: int, settings: DpSgd, uniforms: NoiseSource) -> NDArray[np.int64]:
    """Return the indices of one step's examples. The number of draws does not depend on the true number of rows."""
    draws = uniforms(settings.declared_examples)
    return np.flatnonzero(draws[:row_count] < settings.sampling_probability)


def _add_noise(clipped_sum: Tensor, noise_sd: float, normals: NoiseSource) -> NDArray[np.float64]:
    """Return the sum as a flat array with Gaussian noise."""
    flat = clipped_sum.cpu().numpy().reshape(-1)
    return release(flat, noise_sd, normals)


def _noise_sd(dimension: int, settings: DpSgd) -> float:
    """Return zC, with C slightly enlarged because `release` rounds the sum to a lattice."""
    return settings.noise_multiplier * padded_sensitivity(settings.clip_norm, settings.noise_multiplier, dimension)


def _float64(tensor: Tensor) -> NDArray[np.float64]:
    return tensor.detach().cpu().double().numpy()
