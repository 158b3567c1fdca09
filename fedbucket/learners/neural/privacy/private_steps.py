"""Local training whose result is private to one example.

`one_step` is one full-batch step of clipped gradients. It is not private yet, and the release puts the noise on it.
`dp_sgd` (Abadi et al., "Deep Learning with Differential Privacy", CCS 2016) puts noise on every step, so that its
result is post-processing and needs no noise of its own. The price of `dp_sgd` is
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

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.client.privacy.lattice import padded_sensitivity, release
from fedbucket.client.privacy.noise import Source
from fedbucket.learners.neural.distributed.rank_sums import save_if_rank_is_lost
from fedbucket.learners.neural.optimizer import LocalOptimizer
from fedbucket.learners.neural.per_example.layer_hooks import Loss
from fedbucket.learners.neural.per_example.lazy_rows import Divide, LazyRows, bind_rows
from fedbucket.learners.neural.per_example.path_choice import OwnModel
from fedbucket.learners.neural.per_example.slots import Slots, enough_slots, random_slots
from fedbucket.learners.neural.privacy.derived_buffers import refresh_buffers
from fedbucket.learners.neural.snapshots import resume, snapshot
from fedbucket.protocol.privacy.checks import count, inside_unit_interval, non_negative, one_of, positive, probability
from fedbucket.protocol.settings.train import OptimizerName


@dataclass(frozen=True)
class DpSgd:
    """What DP-SGD is told.

    Attributes:
        clip_norm: C > 0, the largest L2 norm of an example's gradient.
        noise_multiplier: z > 0: the noise on the sum has sd zC. Neighbours differ by one example, added or removed.
        sampling_probability: q in (0, 1], with which each example takes part in a step, on its own.
        steps: how many, at least 1.
        learning_rate: η > 0.
        declared_examples: n, a constant: a step divides by qn.
        optimizer: what is done with the noised gradient: post-processing.
        momentum: of "sgd", in [0, 1).
        proximal_mu: μ ≥ 0, the pull to the weights that training starts from.
        micro_batch: how many examples are held at a time (`example_level.ClippedGradients`).
        weight_decay: as in `LocalOptimizer`: post-processing.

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
        positive("clip_norm", self.clip_norm)
        positive("noise_multiplier", self.noise_multiplier)
        probability("sampling_probability", self.sampling_probability)
        positive("learning_rate", self.learning_rate)
        non_negative("proximal_mu", self.proximal_mu)
        one_of("optimizer", self.optimizer, ("sgd", "adam", "adamw"))
        non_negative("weight_decay", self.weight_decay)
        if self.momentum != 0:
            inside_unit_interval("momentum", self.momentum)
            one_of("optimizer with momentum", self.optimizer, ("sgd",))
        for name in ("steps", "declared_examples"):
            count(name, getattr(self, name))


def dp_sgd(
    model: nn.Module,
    loss: Loss,
    inputs: Tensor | LazyRows,
    targets: Tensor | None,
    settings: DpSgd,
    *,
    normals: Source,
    uniforms: Source,
    saves: Checkpointer = NO_CHECKPOINTS,
    own: OwnModel | None = None,
    divide: Divide | None = None,
) -> dict[str, NDArray[np.float64]]:
    """Train `model` in place by DP-SGD, and return what became of its trainable parameters: after − before, float64.

    A step draws its examples by Poisson sampling; a step without examples is noise alone, and is taken all the same.

    Resumed training draws afresh for the steps after its checkpoint, also for steps that an earlier invocation took and
    lost. This is sound. The result is the end of one chain of steps, each with its own sample and noise, and the
    accountant composes such a chain. A lost step is in no chain that is ever released, and clocks and crashes, not the
    draws, decide which chain goes on.

    Args:
        model: any module that treats each example alone; it holds the global model's weights.
        loss: loss(output, target) of a batch.
        inputs: shape (n', …), with n' at most the declared number; or as many lazy rows.
        targets: shape (n', …); None with lazy rows.
        settings: see `DpSgd`.
        normals: standard normals; `client.privacy.noise.system_normals` in production.
        uniforms: uniforms on [0, 1); `client.privacy.noise.system_uniforms` in production. The sample is secret, and so
            is the slot of each of its examples. A step whose sample does not fit its slots is noise alone: so rare that
            `client.privacy.accounting` counts it into δ.
        saves: where training goes on from.
        own: as for `LazyClippedGradients`.
        divide: spreads each sum over ranks. The sample, the noise and the step stay in this process.

    Raises:
        UnsupportedModel: a layer keeps statistics of the batch, or nothing is to be trained.
        ValueError: more examples than were declared.
        TrainingPaused, RoundClosed: from `saves`.
    """
    _refuse_undeclared(inputs, settings.declared_examples)
    expected = settings.sampling_probability * settings.declared_examples
    own_sums = bind_rows(model, loss, settings.clip_norm, settings.micro_batch, inputs, targets, own)
    sum_rows = divide(own_sums) if divide else own_sums
    places = enough_slots(settings.declared_examples, settings.sampling_probability)
    parameters = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    start = {name: parameter.detach().clone() for name, parameter in parameters.items()}
    optimizer = LocalOptimizer(
        parameters.values(), settings.optimizer, settings.learning_rate, settings.momentum, settings.weight_decay
    )
    noise_sd = _noise_sd(sum(parameter.numel() for parameter in parameters.values()), settings)
    for step in range(resume(saves, parameters, optimizer).get("steps", 0), settings.steps):
        refresh_buffers(model)
        drawn = uniforms(settings.declared_examples)[: len(inputs)]  # as many draws, however many examples there are
        sample = np.flatnonzero(drawn < settings.sampling_probability)
        with save_if_rank_is_lost(saves, partial(snapshot, parameters, optimizer, {"steps": step})):
            clipped = sum_rows(sample, random_slots(len(sample), places, uniforms), NO_CHECKPOINTS).tensors
        for name, parameter in parameters.items():  # one by one, so that no second model in float64 is held
            noised = release(clipped.pop(name).cpu().numpy().reshape(-1), noise_sd, normals)
            noised /= expected
            parameter.grad = torch.from_numpy(noised).view(parameter.shape).to(parameter)
            if settings.proximal_mu:
                parameter.grad += settings.proximal_mu * (parameter.detach() - start[name])
        optimizer.step()
        optimizer.zero_grad()
        saves.step_done(partial(snapshot, parameters, optimizer, {"steps": step + 1}))
    return {name: _float64(parameter) - _float64(start[name]) for name, parameter in parameters.items()}


def one_step(
    model: nn.Module,
    loss: Loss,
    inputs: Tensor | LazyRows,
    targets: Tensor | None,
    *,
    learning_rate: float,
    clip_norm: float,
    declared_examples: int,
    slots: Slots,
    micro_batch: int | None = None,
    saves: Checkpointer = NO_CHECKPOINTS,
    own: OwnModel | None = None,
    divide: Divide | None = None,
) -> dict[str, NDArray[np.float64]]:
    """Return u = −η(1/n)Σ clip(∇ℓ_i, C), by name of the trainable parameters, float64: not private before its release.

    Its sensitivity is `exchange.sensitivity.one_step_sensitivity`, between neighbours whose other examples sit in the
    same `slots`: in production `slots.random_slots` of `slots.enough_slots(declared_examples)`. The model is left as it
    is. `saves` is asked after each micro-batch, and a sum that is taken up again comes to the same bytes.

    Raises:
        UnsupportedModel: a layer keeps statistics of the batch, or nothing is to be trained.
        ValueError: more examples than were declared, or a number out of its range.
    """
    rate = positive("learning_rate", learning_rate) / count("declared_examples", declared_examples)
    _refuse_undeclared(inputs, declared_examples)
    own_sums = bind_rows(model, loss, clip_norm, micro_batch, inputs, targets, own)
    sum_rows = divide(own_sums) if divide else own_sums
    clipped = sum_rows(None, slots, saves).tensors
    return {name: -rate * total.cpu().numpy() for name, total in clipped.items()}


def _refuse_undeclared(inputs: Tensor | LazyRows, declared_examples: int) -> None:
    if len(inputs) > declared_examples:
        raise ValueError(f"inputs: expected at most the {declared_examples} declared examples, got more")


def _noise_sd(dimension: int, settings: DpSgd) -> float:
    return settings.noise_multiplier * padded_sensitivity(settings.clip_norm, settings.noise_multiplier, dimension)


def _float64(tensor: Tensor) -> NDArray[np.float64]:
    return tensor.detach().cpu().double().numpy()
