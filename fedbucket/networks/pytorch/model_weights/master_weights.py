"""Float32 copies of 16-bit weights, on which an optimizer steps (Micikevicius et al. 2018).

A bfloat16 has 8 significant bits, so most steps of a usual size would be rounded away. In float16, Adam's ε is 0. The
model keeps its own types, and gets the rounded copies after each step.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor


def is_16_bit(tensor: Tensor) -> bool:
    return tensor.dtype in (torch.bfloat16, torch.float16)


class MasterWeights:
    """The master copies of the trained 16-bit tensors among `weights`.

    Attributes:
        copies: each master copy, by its weight's index.
        stepped: for each weight, the tensor that the optimizer changes: its master copy, or else the weight itself.
    """

    def __init__(self, weights: Iterable[Tensor]) -> None:
        self._weights = list(weights)
        self.copies: dict[int, Tensor] = {}
        for index, weight in enumerate(self._weights):
            if weight.requires_grad and is_16_bit(weight):
                self.copies[index] = weight.detach().float()
        self.stepped = [self.copies.get(index, weight) for index, weight in enumerate(self._weights)]

    def zero_grad(self) -> None:
        for weight in self._weights:
            weight.grad = None

    @contextmanager
    def stepping(self) -> Iterator[None]:
        """Give the copies their weights' gradients, and afterwards round them into the weights. Needs `no_grad`."""
        for index, copy in self.copies.items():
            weight = self._weights[index]
            is_in_step = copy.to(weight.dtype) == weight  # other code may have set the weight since the last step
            copy.copy_(torch.where(is_in_step, copy, weight.float()))
            copy.grad = None if weight.grad is None else weight.grad.float()
        yield
        for index, copy in self.copies.items():
            self._weights[index].copy_(copy)
            copy.grad = None

    def find_exact(self, weight: Tensor) -> Tensor:
        """Return a weight before its rounding."""
        return next((copy for index, copy in self.copies.items() if self._weights[index] is weight), weight)
