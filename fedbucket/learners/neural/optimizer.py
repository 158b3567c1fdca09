"""The optimizers of local training: PyTorch's own arithmetic, without its compiler.

`torch.optim.SGD` and `Adam` import that compiler at their first step, which costs each process seconds of CPU time. The
functions that do their work cost nothing, and give the same bytes.
"""

from collections.abc import Iterable

import torch
from torch import Tensor
from torch.optim.adam import adam
from torch.optim.sgd import sgd

from fedbucket.protocol.settings.train import OptimizerName


class LocalOptimizer:
    """Plain SGD, with or without momentum, or Adam or AdamW with PyTorch's defaults.

    Args:
        parameters: what is trained; one without a gradient is left alone.
        kind: "sgd", "adam" or "adamw".
        learning_rate: η > 0.
        momentum: of "sgd", in [0, 1).
        weight_decay: an L2 penalty in the gradient or, with "adamw", decoupled from it.

    Attributes:
        state: what it remembers, by the parameter's place and by name.
    """

    def __init__(
        self,
        parameters: Iterable[Tensor],
        kind: OptimizerName,
        learning_rate: float,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
    ) -> None:
        self._parameters = list(parameters)
        self._kind = kind
        self._learning_rate = learning_rate
        self._momentum = momentum
        self._weight_decay = weight_decay
        self.state: dict[int, dict[str, Tensor]] = {}

    def remember(self, place: int, name: str, value: Tensor) -> None:
        """Take up a part of `state` that was saved, on whatever device and in whatever dtype."""
        steps = name == "step"  # are counted on the CPU, wherever the weights are
        self.state.setdefault(place, {})[name] = value if steps else value.to(self._parameters[place])

    def zero_grad(self) -> None:
        """Forget all gradients."""
        for parameter in self._parameters:
            parameter.grad = None

    @torch.no_grad()
    def step(self) -> None:
        """Take one step along the gradients."""
        trained = {place: each for place, each in enumerate(self._parameters) if each.grad is not None}
        gradients = [each.grad for each in trained.values() if each.grad is not None]
        (self._sgd if self._kind == "sgd" else self._adam)(trained, gradients)

    def _sgd(self, trained: dict[int, Tensor], gradients: list[Tensor]) -> None:
        buffers = [self.state.get(place, {}).get("momentum_buffer") for place in trained]
        sgd(
            list(trained.values()),
            gradients,
            buffers,
            weight_decay=self._weight_decay,
            momentum=self._momentum,
            lr=self._learning_rate,
            dampening=0.0,
            nesterov=False,
            maximize=False,
        )
        if self._momentum:
            self.state |= {
                place: {"momentum_buffer": buffer}
                for place, buffer in zip(trained, buffers, strict=True)
                if buffer is not None
            }

    def _adam(self, trained: dict[int, Tensor], gradients: list[Tensor]) -> None:
        for place, parameter in trained.items():
            if place not in self.state:
                zeros = {name: torch.zeros_like(parameter) for name in ("exp_avg", "exp_avg_sq")}
                self.state[place] = {"step": torch.tensor(0.0), **zeros}
        state = [self.state[place] for place in trained]
        adam(
            list(trained.values()),
            gradients,
            [each["exp_avg"] for each in state],
            [each["exp_avg_sq"] for each in state],
            [],
            [each["step"] for each in state],
            amsgrad=False,
            beta1=0.9,
            beta2=0.999,
            lr=self._learning_rate,
            weight_decay=self._weight_decay,
            decoupled_weight_decay=self._kind == "adamw",
            eps=1e-8,
            maximize=False,
        )
