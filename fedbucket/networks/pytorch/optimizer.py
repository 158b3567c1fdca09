"""The optimizers of local training. They match PyTorch's optimizers, but start faster.

`torch.optim.SGD` and `Adam` import torch's compiler at their first step, which costs each process seconds of CPU time.
This module calls the underlying functions `sgd`, `adam` and `adamw`, which skip that import and give equal results.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

import torch
from torch import Tensor
from torch.optim.adam import adam
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from fedbucket.networks.pytorch.model_weights.master_weights import MasterWeights
from fedbucket.protocol.settings.train import OptimizerName

SharedAxes = Mapping[int, tuple[int, ...]]  # by the parameter's index

MASTER = "master"  # the name under which a checkpoint stores a master copy
_BETA_1 = 0.9
_BETA_2 = 0.999
_EPS = 1e-8
_SHARED_RATE_FACTOR = 1.5  # most weights take shorter steps if they share their second moment


class LocalOptimizer:
    """Plain SGD, with or without momentum, or Adam or AdamW with PyTorch's defaults.

    Args:
        parameters: the tensors to train. A step skips those without a gradient.
        kind: "sgd", "adam" or "adamw".
        learning_rate: η > 0.
        momentum: the momentum of "sgd", in [0, 1).
        weight_decay: the factor of an L2 penalty that is added to the gradient. "adamw" decays the weights directly.
        rate_factors: each parameter's factor on η and on `damping`; None for 1. A tensor has one factor per row.
        damping: an addition to Adam's ε.
        undecayed: the indices of the parameters that get no weight decay.
        may_fuse: whether Adam uses PyTorch's fused kernel on a CPU, as it does on CUDA. It rounds differently.
        shared: with "adamw", the axes along which a parameter's weights share their second moment, at a higher rate.
        centred: the indices of the parameters whose rows keep their means. Each needs a tensor in `rate_factors`.

    Attributes:
        state: the momentum or the moment estimates, by the parameter's index and then by name.
        masters: the float32 copies on which 16-bit parameters are stepped.
    """

    def __init__(
        self,
        parameters: Iterable[Tensor],
        kind: OptimizerName,
        learning_rate: float,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
        rate_factors: Sequence[float | Tensor] | None = None,
        damping: float = 0.0,
        undecayed: Sequence[int] = (),
        may_fuse: bool = False,
        shared: SharedAxes | None = None,
        centred: Collection[int] = (),
    ) -> None:
        self.masters = MasterWeights(parameters)
        self._parameters = self.masters.stepped
        self._kind = kind
        self._learning_rate = learning_rate
        self._momentum = momentum
        self._groups: list[tuple[float, float]] = []
        self._row_shares: dict[int, Tensor] = {}  # each row's factor, relative to its parameter's largest
        for index, parameter in enumerate(self._parameters):
            factor = rate_factors[index] if rate_factors else 1.0
            if isinstance(factor, Tensor):
                shares = (factor / factor.max()).to(parameter)
                self._row_shares[index] = shares.reshape(-1, *[1] * (parameter.ndim - 1))
                factor = float(factor.max())
            self._groups.append((factor, 0.0 if index in undecayed else weight_decay))
        self._damping = damping
        self._may_fuse = may_fuse
        self._shared = shared or {}
        self._centred = centred
        self.state: dict[int, dict[str, Tensor]] = {}

    def restore_entry(self, parameter_index: int, name: str, value: Tensor) -> None:
        """Restore one saved entry of `state`, or a master copy."""
        if name == MASTER:
            self.masters.copies[parameter_index].copy_(value)
            return
        if name != "step":  # `_step_adam` moves the step counter, if that is needed
            value = value.to(self._parameters[parameter_index])  # to the parameter's device and dtype
        self.state.setdefault(parameter_index, {})[name] = value

    def zero_grad(self) -> None:
        """Forget all gradients."""
        self.masters.zero_grad()

    @torch.no_grad()
    def step(self, rate_share: float = 1.0) -> None:
        """Take one step along the gradients, at this share of the learning rates."""
        with self.masters.stepping():
            self._step_all(rate_share)

    def find_denominator(self, index: int) -> Tensor:
        """Return by what Adam last divided a parameter's gradient; 0 before its first step.

        A higher rate acts like a smaller denominator, so the rate's factors, which can differ between sites, are
        divided out. The result can be broadcast to the parameter's shape.
        """
        state = self.state.get(index)
        if state is None:
            return torch.zeros(())
        factor, _ = self._groups[index]  # the rows' shares are already in the second moment
        if index in self._shared:
            factor *= _SHARED_RATE_FACTOR
        bias_correction = math.sqrt(1 - _BETA_2 ** state["step"].item())
        return state["exp_avg_sq"].sqrt().div_(bias_correction * factor)

    def _step_all(self, rate_share: float) -> None:
        groups: defaultdict[tuple[float, float], dict[int, Tensor]] = defaultdict(dict)
        for index, parameter in enumerate(self._parameters):
            if parameter.grad is None:
                continue
            if index in self._row_shares:
                self._step_rows(index, parameter.grad, rate_share)
            else:
                groups[self._groups[index]][index] = parameter.grad
        for (factor, decay), gradients in groups.items():
            self._step_group(gradients, factor, decay, rate_share)

    def _step_rows(self, index: int, gradient: Tensor, rate_share: float) -> None:
        """Step a parameter whose rows have their own rates. Only this one is copied, which saves memory."""
        parameter = self._parameters[index]
        shares = self._row_shares[index]
        before = parameter.clone()
        if self._kind != "sgd":
            gradient /= shares  # for Adam, that equals multiplying the damping by the shares
        self._step_group({index: gradient}, *self._groups[index], rate_share)
        if index in self._centred:
            row_axes = tuple(range(1, parameter.ndim))
            parameter -= parameter.mean(row_axes, keepdim=True) - before.mean(row_axes, keepdim=True)
        torch.lerp(before, parameter, shares, out=parameter)

    def _step_group(self, gradients: Mapping[int, Tensor], factor: float, decay: float, rate_share: float) -> None:
        """Step parameters of one rate. `gradients` maps each parameter's index to its gradient."""
        rate = rate_share * factor * self._learning_rate
        trained = {}
        for index, gradient in gradients.items():
            if index in self._shared:
                self._step_shared(index, gradient, _SHARED_RATE_FACTOR * rate, decay, factor * self._damping)
            else:
                trained[index] = self._parameters[index]
        own_gradients = [gradients[index] for index in trained]
        if self._kind == "sgd":
            self._step_sgd(trained, own_gradients, rate, decay)
        else:
            self._step_adam(trained, own_gradients, rate, decay, factor * self._damping)

    def _step_sgd(self, trained: dict[int, Tensor], gradients: list[Tensor], rate: float, decay: float) -> None:
        """Take a step of SGD. `trained` maps each parameter's index to the parameter."""
        # A parameter has no buffer (None) before its first step with momentum.
        buffers = [self.state.get(index, {}).get("momentum_buffer") for index in trained]
        sgd(
            list(trained.values()),
            gradients,
            buffers,
            weight_decay=decay,
            momentum=self._momentum,
            lr=rate,
            dampening=0.0,
            nesterov=False,
            maximize=False,
        )
        if self._momentum:  # `sgd` has put any new buffers into the list
            for index, buffer in zip(trained, buffers, strict=True):
                if buffer is not None:
                    self.state[index] = {"momentum_buffer": buffer}

    def _step_adam(
        self, trained: dict[int, Tensor], gradients: list[Tensor], rate: float, decay: float, damping: float
    ) -> None:
        """Take a step of Adam or AdamW, which updates the parameters' moment estimates in place."""
        for index, parameter in trained.items():
            if index not in self.state:
                zeros = {name: torch.zeros_like(parameter) for name in ("exp_avg", "exp_avg_sq")}
                self.state[index] = {"step": torch.tensor(0.0), **zeros}
        states = [self.state[index] for index in trained]
        is_fused = all(map(self._suits_fused_kernel, [*trained.values(), *gradients]))
        if is_fused:
            for state, gradient in zip(states, gradients, strict=True):
                state["step"] = state["step"].to(gradient.device)
        take_step = adamw if self._kind == "adamw" else adam
        take_step(
            list(trained.values()),
            gradients,
            exp_avgs=[state["exp_avg"] for state in states],
            exp_avg_sqs=[state["exp_avg_sq"] for state in states],
            max_exp_avg_sqs=[],
            state_steps=[state["step"] for state in states],
            amsgrad=False,
            beta1=_BETA_1,
            beta2=_BETA_2,
            lr=rate,
            weight_decay=decay,
            eps=_EPS + damping,
            maximize=False,
            fused=True if is_fused else None,  # None lets PyTorch choose among the other kernels
        )

    def _step_shared(self, index: int, gradient: Tensor, rate: float, decay: float, damping: float) -> None:
        """Take a step of AdamW whose second moment is averaged along the parameter's shared axes."""
        parameter = self._parameters[index]
        mean_square = gradient.square().mean(dim=self._shared[index], keepdim=True)
        if index not in self.state:
            zeros = {"exp_avg": torch.zeros_like(parameter), "exp_avg_sq": torch.zeros_like(mean_square)}
            self.state[index] = {"step": torch.tensor(0.0), **zeros}
        state = self.state[index]
        steps = state["step"].add_(1).item()
        first_moment = state["exp_avg"].lerp_(gradient, 1 - _BETA_1)
        second_moment = state["exp_avg_sq"].lerp_(mean_square, 1 - _BETA_2)
        denominator = second_moment.sqrt() / math.sqrt(1 - _BETA_2**steps) + (_EPS + damping)
        parameter.mul_(1 - rate * decay)
        parameter.addcdiv_(first_moment, denominator, value=-rate / (1 - _BETA_1**steps))

    def _suits_fused_kernel(self, tensor: Tensor) -> bool:
        is_allowed = tensor.is_cuda or (self._may_fuse and tensor.is_cpu)
        return is_allowed and tensor.dtype == torch.float32 and tensor.is_contiguous()
