"""Large gradients are measured and added in float32, one example at a time: to widen them takes longer than all else.

What float32 rounds off is bounded, and gradients are clipped shorter by `SLACK` for it. With u = 2⁻²⁴ (Higham,
"Accuracy and Stability of Numerical Algorithms", 2002, sections 3.1 and 4.2):

- A norm is taken over 256 coordinates at a time, and is too small by a share of less than 131·u.
- The examples of 16 slots are added up before they go into the sum in float64. That is off by less than 18·u·16·C.
  Neighbours differ in one such group, and all other groups have the same bits: together less than 576·u·C.
- What underflows is below 2⁻¹²⁶ a coordinate, or its square is. That is less than u·C for any C that `suits`.
"""

from collections.abc import Sequence
from math import isfinite, isinf, sqrt

import numpy as np
import torch
from torch import Tensor

from fedbucket.learners.neural.per_example.gradients import Gradient, Product, Sums, add_finite

SLACK = 2.0**-14  # 1024·u

_MEASURED = 256  # coordinates
_ADDED = 16  # slots
_WEIGHTS = (2**17, 2**36)  # for fewer, Python takes longer than float64 does
_TARGETS = (2.0**-20, 2.0**20)  # what underflows is negligible, and no sum overflows
_HUGE = 2.0**70  # divided by this, 256 finite numbers have a finite sum of squares


def suits(sums: Sums, gradients: Sequence[Gradient | Product], target: float) -> bool:
    """Return whether `add_clipped` takes these gradients: by shapes and settings alone, never by a value."""
    products = [each for each in gradients if isinstance(each, Product)]
    return (
        all(each.deltas.is_cpu and each.deltas.dtype == each.seen.dtype == torch.float32 for each in products)
        and _WEIGHTS[0] <= sum(sums[each.weight].numel() for each in products) <= _WEIGHTS[1]
        and _TARGETS[0] <= target <= _TARGETS[1]
    )


def add_clipped(sums: Sums, gradients: Sequence[Gradient | Product], present: Tensor, target: float) -> int:
    """Do what `gradients.add_clipped` does, with gradients that are shorter by the share `SLACK`.

    The gradient of a hole is not formed. Each example is formed and added on its own, so that no other one notices.
    """
    products = [each for each in gradients if isinstance(each, Product)]
    others = [each for each in gradients if not isinstance(each, Product)]
    factors = torch.zeros(len(present), dtype=torch.float64)
    squares = sum((each.squared_norms() for each in others), start=torch.zeros_like(factors))
    group = _Group(sums, products)
    target = target * (1 - SLACK)
    for slots in torch.split(torch.arange(len(present)), _ADDED):
        for slot in slots[present[slots]].tolist():
            squares[slot], factors[slot] = group.add(slot, float(squares[slot]), target)
        group.close()
    finite = squares.isfinite()
    add_finite(sums, others, finite, factors)
    return int((present & ~finite).sum())


class _Group:
    """The gradient of one example in the parameters of `products`, and the sum of some such gradients, in float32."""

    def __init__(self, sums: Sums, products: Sequence[Product]) -> None:
        self._layers = [(each, each.deltas.mT.unbind(), each.seen[:, None].unbind()) for each in products]
        self._sums = {each.weight: sums[each.weight].view(each.deltas.shape[2], -1) for each in products}
        self._sums |= {each.bias: sums[each.bias].view(-1) for each in products if each.bias is not None}
        self._rows = [-(-total.numel() // _MEASURED) for total in self._sums.values()]
        self._one, self._some = torch.zeros((2, sum(self._rows), _MEASURED), dtype=torch.float32, device="cpu")
        self._formed, self._added = self._by_name(self._one), self._by_name(self._some)

    def add(self, slot: int, square: float, target: float) -> tuple[float, float]:
        """Add one example's clipped gradient, if it is finite; return its whole squared norm, and its factor.

        Args:
            square: its squared norm in all other parameters.
        """
        for layer, deltas, seen in self._layers:
            torch.mm(deltas[slot], layer.rows(seen[slot])[0], out=self._formed[layer.weight])
            if layer.bias is not None:
                torch.sum(deltas[slot], 1, out=self._formed[layer.bias])
        own = self._square()
        scale = 1.0
        if isinf(own):  # perhaps only the squares overflow
            self._one /= _HUGE
            own = self._square()
            scale = _HUGE
        if not isfinite(square := square + own * scale**2):
            return square, 0.0
        factor = target / max(target, sqrt(square))
        self._some.add_(self._one, alpha=factor * scale)
        return square, factor

    def close(self) -> None:
        """Move what was added into the sums in float64."""
        for total, some in zip(self._sums.values(), self._added.values(), strict=True):
            np.add(total.numpy(), some.numpy(), out=total.numpy())  # torch would widen all of it first
        self._some.zero_()

    def _square(self) -> float:
        return float(torch.linalg.vector_norm(self._one, dim=1).double().square_().sum())

    def _by_name(self, values: Tensor) -> dict[str, Tensor]:
        parts = zip(self._sums.items(), values.split_with_sizes(self._rows), strict=True)
        return {name: part.view(-1)[: total.numel()].view(total.shape) for (name, total), part in parts}
