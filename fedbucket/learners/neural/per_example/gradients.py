"""Gradients of single examples, in the form in which each is cheapest to measure and to add up.

The gradient of a linear layer's weight is Σ_t δ_t x_tᵀ over the rows x_t that the layer saw of an example, with δ the
gradient of its output (Goodfellow, "Efficient Per-Example Gradient Computations", 2015). A convolution is a linear
layer on patches. What is measured is the very vector that is added, however it was found.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

Sums = Mapping[str, Tensor]
"""By parameter, the sum over all examples, float64."""

_WIDENED = 2**18  # elements that are widened to float64 at a time: 2 MiB, which stay in a core's second-level cache
_FORMED = 2**24  # elements of gradients that are formed at a time: 64 MiB


class Gradient(Protocol):
    """The gradients of some examples in one parameter, or in a weight and its bias."""

    def squared_norms(self) -> Tensor:
        """Return the square of each example's L2 norm: shape (examples,), float64."""

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        """Add each example's gradient times its factor, shape (examples,), float64."""

    def blank(self, examples: Tensor) -> "Gradient":
        """Return the same with zeros for the examples where `examples`, shape (examples,), is true."""


@dataclass(frozen=True)
class Dense:
    """Gradients as they are: values (examples, the parameter's size)."""

    name: str
    values: Tensor

    def squared_norms(self) -> Tensor:
        squares = torch.zeros(len(self.values), dtype=torch.float64, device=self.values.device)
        for columns in self._slices():
            squares += _squares(self.values[:, columns].double())
        return squares

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        total = sums[self.name].view(-1)
        for columns in self._slices():
            total[columns].addmv_(self.values[:, columns].double().T, factors)

    def blank(self, examples: Tensor) -> "Dense":
        return Dense(self.name, _blanked(self.values, examples))

    def _slices(self) -> list[slice]:
        width = max(1, _WIDENED // len(self.values))
        return [slice(start, start + width) for start in range(0, self.values.shape[1], width)]


@dataclass(frozen=True)
class Outer:
    """δxᵀ in a weight that saw one row an example, and δ in its bias: δ (examples, out), x (examples, in), float64.

    Nothing of the weight's size is held: ‖δxᵀ‖ = ‖δ‖‖x‖, and a weighted sum of them is one matrix product.
    """

    weight: str
    bias: str | None
    deltas: Tensor
    rows: Tensor

    def squared_norms(self) -> Tensor:
        return _squares(self.deltas) * (_squares(self.rows) + (self.bias is not None))

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        deltas = self.deltas * factors[:, None]
        sums[self.weight].view(len(deltas.T), -1).addmm_(deltas.T, self.rows)
        if self.bias is not None:
            sums[self.bias].add_(deltas.sum(0))

    def blank(self, examples: Tensor) -> "Outer":
        return Outer(self.weight, self.bias, _blanked(self.deltas, examples), _blanked(self.rows, examples))


@dataclass(frozen=True)
class LookupGradient:
    """Gradients in a table of which each example looked up T rows: places (examples, T), values (examples, T, width).

    A place that an example has looked up twice has the sum in its first value, and 0 in the other: what is measured
    must be what is added.
    """

    name: str
    places: Tensor
    values: Tensor

    def squared_norms(self) -> Tensor:
        return torch.cat([_squares(self.values[some].flatten(1).double()) for some in self._slices()])

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        for some in self._slices():
            values = self.values[some].to(torch.float64, copy=True).mul_(factors[some, None, None])
            sums[self.name].index_add_(0, self.places[some].flatten(), values.flatten(0, 1))

    def blank(self, examples: Tensor) -> "LookupGradient":
        return LookupGradient(self.name, self.places, _blanked(self.values, examples))

    def _slices(self) -> list[slice]:
        examples = max(1, _WIDENED // self.values[0].numel())
        return [slice(start, start + examples) for start in range(0, len(self.values), examples)]


@dataclass(frozen=True)
class Product:
    """Σ_t δ_t x_tᵀ in a weight, and Σ_t δ_t in its bias, yet to be formed.

    Attributes:
        deltas: δ, shape (examples, T, out).
        seen: what the layer saw, examples in front.
        rows: makes x of it, shape (examples, T, in).
    """

    weight: str
    bias: str | None
    deltas: Tensor
    seen: Tensor
    rows: Callable[[Tensor], Tensor]

    def formed(self, examples: slice) -> list[Dense]:
        """Return the gradients of some examples."""
        deltas = self.deltas[examples]
        found = [Dense(self.weight, torch.bmm(deltas.transpose(1, 2), self.rows(self.seen[examples])).flatten(1))]
        if self.bias is None:
            return found
        return [*found, Dense(self.bias, deltas.sum(1))]


def of_linear(weight: str, bias: str | None, seen: Tensor, delta: Tensor) -> Outer | Product:
    """Return the gradient of a linear layer that saw rows, shape (examples, …, in), and has δ, (examples, …, out)."""
    return _on_rows(weight, bias, _rows(seen), _rows(delta), lambda rows: rows)


def of_convolution(
    unfold: Callable[[Tensor], Tensor], weight: str, bias: str | None, seen: Tensor, delta: Tensor
) -> Outer | Product:
    """Return the gradient of a convolution that saw images, shape (examples, images of each, channels, …); δ is alike.

    Args:
        unfold: makes the patches of images, shape (images, patch, T).
    """

    def patches(seen: Tensor) -> Tensor:
        found = unfold(seen.flatten(0, 1)).transpose(1, 2)
        return found.reshape(len(seen), -1, found.shape[2])

    return _on_rows(weight, bias, seen, delta.flatten(3).transpose(2, 3).flatten(1, 2), patches)


def of_embedding(padding: int | None, weight: str, _: str | None, seen: Tensor, delta: Tensor) -> LookupGradient:
    """Return the gradient of a table in which places were looked up, shape (examples, …); `padding` has none."""
    places = seen.flatten(1)
    values = delta.reshape(len(delta), -1, delta.shape[-1])
    if padding is not None:
        values = values.masked_fill((places == padding)[:, :, None], 0.0)
    first = (places[:, :, None] == places[:, None, :]).byte().argmax(2)  # where each place was looked up first
    return LookupGradient(
        weight, places, torch.zeros_like(values).scatter_add_(1, first[:, :, None].expand_as(values), values)
    )


def add_clipped(sums: Sums, gradients: Sequence[Gradient | Product], present: Tensor, target: float) -> int:
    """Add the gradients to `sums`, each no longer than `target` over all parameters jointly.

    What does not count is added as 0 and not left out: the others are added up in the same order without it.

    Args:
        gradients: of the same examples.
        present: which of them count: shape (examples,).

    Returns:
        How many that are present count as 0, since their gradient is not finite.
    """
    products = [each for each in gradients if isinstance(each, Product)]
    others = [each for each in gradients if not isinstance(each, Product)]
    squares = torch.zeros(len(present), dtype=torch.float64, device=present.device)
    for gradient in others:
        squares += gradient.squared_norms()
    factors = torch.empty_like(squares)
    finite = torch.empty_like(present)
    together = max(1, _FORMED // (1 + sum(sums[each.weight].numel() for each in products)))
    for start in range(0, len(present), together):
        some = slice(start, start + together)
        formed = [dense for product in products for dense in product.formed(some)]
        for dense in formed:
            squares[some] += dense.squared_norms()
        norms = squares[some].sqrt()
        finite[some] = norms.isfinite()
        factors[some] = torch.where(finite[some] & present[some], (target / norms).clamp_(max=1), 0.0)
        add_finite(sums, formed, finite[some], factors[some])
    add_finite(sums, others, finite, factors)
    return int((present & ~finite).sum())


def _on_rows(
    weight: str, bias: str | None, seen: Tensor, deltas: Tensor, rows: Callable[[Tensor], Tensor]
) -> Outer | Product:
    if deltas.shape[1] == 1:
        return Outer(weight, bias, deltas[:, 0].double(), rows(seen)[:, 0].double())
    return Product(weight, bias, deltas, seen, rows)


def _squares(rows: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(rows, dim=1)  # `rows.square()` would take as much memory again
    return norms.square()


def _rows(seen: Tensor) -> Tensor:
    return seen.reshape(len(seen), -1, seen.shape[-1])


def add_finite(sums: Sums, gradients: Sequence[Gradient], finite: Tensor, factors: Tensor) -> None:
    """Add the gradients that are `finite` to `sums`, each times its factor; both have shape (examples,)."""
    if not finite.all():  # 0·NaN is NaN, so that a factor of 0 would not do
        gradients = [each.blank(~finite) for each in gradients]
    for each in gradients:
        each.add_to(sums, factors)


def _blanked(values: Tensor, examples: Tensor) -> Tensor:
    return torch.where(examples.reshape(-1, *[1] * (values.ndim - 1)), 0.0, values)
