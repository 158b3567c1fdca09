"""Compact representations of per-example gradients, and their clipping and summation for `clipped_sum`.

Each type of layer uses the form in which its gradients' norms and weighted sum are cheapest to compute.

The gradient of a linear layer's weight is Σ_t δ_t x_tᵀ over the layer's input rows x_t for one example, with δ the
gradient of its output (Goodfellow, "Efficient Per-Example Gradient Computations", 2015). A convolution is a linear
layer on patches. In every form, the norm is measured on the same vector that is added to the sum.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

import torch
from torch import Tensor

from fedbucket.client.privacy.bounded_step import TALLY, tally_norms

Sums = Mapping[str, Tensor]
"""The float64 sum over all examples, by parameter name."""

_FLOAT64_CHUNK = 2**18  # elements converted at a time: 2 MiB, which fit into a core's second-level cache
_SMALLEST_FACTOR_SQUARE = 2.0**-900  # far above what a float64 sum of squares can lose by underflow
_PRODUCT_CHUNK = 2**24  # elements formed at a time: 64 MiB in float32


class Gradient(Protocol):
    """The gradients of some examples with respect to one parameter, or to a weight and its bias."""

    def squared_norms(self) -> Tensor:
        """Return the square of each example's L2 norm: shape (examples,), float64."""

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        """Add each example's gradient times its factor, shape (examples,), float64."""

    def blank(self, examples: Tensor) -> "Gradient":
        """Return a copy with zero gradients where the mask `examples`, shape (examples,), is true."""


@dataclass(frozen=True)
class Dense:
    """Explicit gradients.

    Attributes:
        values: shape (examples, the parameter's size).
        channels_last: whether the parameter is a kernel, and `values` has the order of `view_channels_last`.
    """

    name: str
    values: Tensor
    channels_last: bool = False

    def squared_norms(self) -> Tensor:
        squares = torch.zeros(len(self.values), dtype=torch.float64, device=self.values.device)
        for columns in self._slices():
            squares += _squared_row_norms(self.values[:, columns].double())
        return squares

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        if not self.channels_last:
            self._add_to_vector(sums[self.name].view(-1), factors)
            return
        kernel = view_channels_last(sums[self.name])
        total = kernel.clone(memory_format=torch.contiguous_format)
        self._add_to_vector(total.view(-1), factors)
        kernel.copy_(total)

    def blank(self, examples: Tensor) -> "Dense":
        return replace(self, values=_zero_examples(self.values, examples))

    def _add_to_vector(self, total: Tensor, factors: Tensor) -> None:
        for columns in self._slices():
            total[columns].addmv_(self.values[:, columns].double().T, factors)

    def _slices(self) -> list[slice]:
        width = max(1, _FLOAT64_CHUNK // len(self.values))
        return [slice(start, start + width) for start in range(0, self.values.shape[1], width)]


@dataclass(frozen=True)
class Outer:
    """The gradients of a layer with one input row per example: δxᵀ for its weight, and δ for its bias.

    The outer products are never formed: ‖δxᵀ‖ = ‖δ‖‖x‖, and their weighted sum is one matrix product.

    Attributes:
        deltas: δ, shape (examples, out), float64.
        rows: x, shape (examples, in), float64.
    """

    weight: str
    bias: str | None
    deltas: Tensor
    rows: Tensor

    def squared_norms(self) -> Tensor:
        input_squares = _squared_row_norms(self.rows)
        if self.bias is not None:
            input_squares = input_squares + 1  # a bias is a weight on the constant input 1
        # In a float64 model, one factor's square can underflow although the product is large.
        delta_squares = _squared_row_norms(self.deltas).clamp(min=_SMALLEST_FACTOR_SQUARE)
        return delta_squares * input_squares.clamp(min=_SMALLEST_FACTOR_SQUARE)

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        deltas = self.deltas * factors[:, None]
        total = sums[self.weight].view(deltas.shape[1], -1)
        total.addmm_(deltas.T, self.rows)
        if self.bias is not None:
            sums[self.bias].add_(deltas.sum(0))

    def blank(self, examples: Tensor) -> "Outer":
        return Outer(self.weight, self.bias, _zero_examples(self.deltas, examples), _zero_examples(self.rows, examples))


@dataclass(frozen=True)
class LookupGradient:
    """The gradients of an embedding table in which each example looked up T rows.

    If an example looks up an index repeatedly, the first lookup holds the summed gradient, and the others hold 0. The
    measured norm is then the norm of the vector that is added.

    Attributes:
        indices: the looked-up indices, shape (examples, T).
        values: the gradients of the lookups, shape (examples, T, width).
    """

    name: str
    indices: Tensor
    values: Tensor

    def squared_norms(self) -> Tensor:
        chunks = (self.values[examples] for examples in self._slices())
        squares_by_chunk = [_squared_row_norms(chunk.flatten(1).double()) for chunk in chunks]
        return torch.cat(squares_by_chunk)

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        for chunk in self._slices():
            values = self.values[chunk].to(torch.float64, copy=True).mul_(factors[chunk, None, None])
            sums[self.name].index_add_(0, self.indices[chunk].flatten(), values.flatten(0, 1))

    def blank(self, examples: Tensor) -> "LookupGradient":
        return LookupGradient(self.name, self.indices, _zero_examples(self.values, examples))

    def _slices(self) -> list[slice]:
        chunk_size = max(1, _FLOAT64_CHUNK // self.values[0].numel())
        starts = range(0, len(self.values), chunk_size)
        return [slice(start, start + chunk_size) for start in starts]


@dataclass(frozen=True)
class Product:
    """A weight's gradient Σ_t δ_t x_tᵀ and its bias's gradient Σ_t δ_t, as factors that `to_dense` multiplies.

    The sums run over an example's T input rows, such as its tokens or image patches.

    Attributes:
        deltas: δ, shape (examples, T, out).
        layer_inputs: the layer's inputs, with the examples on the first axis.
        rows: turns these inputs into x, shape (examples, T, in).
        channels_last: whether the weight is a kernel, and x has the order of `view_channels_last`.
    """

    weight: str
    bias: str | None
    deltas: Tensor
    layer_inputs: Tensor
    rows: Callable[[Tensor], Tensor]
    channels_last: bool = False

    def to_dense(self, examples: slice) -> list[Dense]:
        """Compute the explicit gradients of the weight and the bias, for a slice of the examples."""
        deltas = self.deltas[examples]
        weight_gradients = torch.bmm(deltas.transpose(1, 2), self.rows(self.layer_inputs[examples]))
        gradients = [Dense(self.weight, weight_gradients.flatten(1), self.channels_last)]
        if self.bias is not None:
            gradients.append(Dense(self.bias, deltas.sum(1)))
        return gradients


def linear_gradient(weight: str, bias: str | None, layer_inputs: Tensor, delta: Tensor) -> Outer | Product:
    """Return a linear layer's gradient from `layer_inputs`, shape (examples, …, in), and δ, (examples, …, out)."""
    inputs = _flatten_middle_axes(layer_inputs)
    deltas = _flatten_middle_axes(delta)
    return _choose_form(weight, bias, inputs, deltas, to_rows=lambda rows: rows)


def convolution_gradient(
    unfold: Callable[[Tensor], Tensor],
    weight: str,
    bias: str | None,
    layer_inputs: Tensor,
    delta: Tensor,
    *,
    channels_last: bool = False,
) -> Outer | Product:
    """Return a convolution's gradient from `layer_inputs` and δ, both of shape (examples, images, channels, …).

    The axis "images" is the batch that the layer sees for one example. It usually has the length 1.

    Args:
        unfold: cuts each image into T patches, and returns the shape (images, elements per patch, T).
        channels_last: whether those elements have the order (row, column, channel).
    """

    def extract_patches(images: Tensor) -> Tensor:
        all_images = images.flatten(0, 1)  # (examples·images, channels, …)
        patches = unfold(all_images).transpose(1, 2)  # (examples·images, T, elements per patch)
        return patches.reshape(len(images), -1, patches.shape[2])  # (examples, images·T, elements per patch)

    deltas_by_image = delta.flatten(3).transpose(2, 3)  # (examples, images, T, channels)
    deltas = deltas_by_image.flatten(1, 2)  # (examples, images·T, channels)
    if channels_last:
        return Product(weight, bias, deltas, layer_inputs, extract_patches, channels_last=True)
    return _choose_form(weight, bias, layer_inputs, deltas, extract_patches)


def view_channels_last(kernel: Tensor) -> Tensor:
    """Return a view of a convolution's kernel with the axes (output channel, …, input channel)."""
    return kernel.movedim(1, -1)


def embedding_gradient(
    padding: int | None, weight: str, _: str | None, layer_inputs: Tensor, delta: Tensor
) -> LookupGradient:
    """Return an embedding's gradient from the looked-up indices `layer_inputs`, shape (examples, …), and δ.

    Lookups of the `padding` index get a zero gradient. `_` is unused, because an embedding has no bias.
    """
    indices = layer_inputs.flatten(1)
    values = delta.reshape(len(delta), -1, delta.shape[-1])
    if padding is not None:
        is_padding = indices == padding
        values = values.masked_fill(is_padding[:, :, None], 0.0)

    # Move the gradients of a repeated index to its first lookup.
    is_same_index = indices[:, :, None] == indices[:, None, :]  # (examples, T, T)
    first_lookups = is_same_index.byte().argmax(2)  # argmax returns the first match
    destinations = first_lookups[:, :, None].expand_as(values)
    merged = torch.zeros_like(values).scatter_add_(1, destinations, values)
    return LookupGradient(weight, indices, merged)


def add_clipped(sums: Sums, gradients: Sequence[Gradient | Product], present: Tensor, target: float) -> int:
    """Clip each example's gradient to the norm `target`, over all parameters jointly, and add it to `sums`.

    An empty slot or a non-finite gradient is added as 0 rather than skipped, so the order of summation never changes.

    Args:
        gradients: the gradients of all parameters, for the same examples.
        present: which slots (positions in the batch) hold an example instead of padding, shape (examples,).

    Returns:
        The number of examples that were added as 0 because their gradient is not finite.
    """
    products = [gradient for gradient in gradients if isinstance(gradient, Product)]
    others = [gradient for gradient in gradients if not isinstance(gradient, Product)]
    squares = torch.zeros(len(present), dtype=torch.float64, device=present.device)
    for gradient in others:
        squares += gradient.squared_norms()

    # A `Product` must be multiplied out before its norm is known. To limit memory, do so for one chunk of examples at a
    # time. The other gradients are added at the end, when every example's clipping factor is known.
    factors = torch.empty_like(squares)
    finite = torch.empty_like(present)
    product_size = 0  # per example: the gradients, and the input rows, which for a convolution can be far larger
    for product in products:
        _, row_count, output_width = product.deltas.shape
        product_size += (output_width + row_count) * sums[product.weight].shape[1:].numel()
    chunk_size = max(1, _PRODUCT_CHUNK // (1 + product_size))  # product_size may be 0
    for start in range(0, len(present), chunk_size):
        chunk = slice(start, start + chunk_size)
        dense_gradients = []
        for product in products:
            dense_gradients += product.to_dense(chunk)
        for dense in dense_gradients:
            squares[chunk] += dense.squared_norms()
        norms = squares[chunk].sqrt()
        finite[chunk] = norms.isfinite()
        clipping_factors = (target / norms).clamp_(max=1)
        factors[chunk] = torch.where(finite[chunk] & present[chunk], clipping_factors, 0.0)
        add_finite(sums, dense_gradients, finite[chunk], factors[chunk])

    add_finite(sums, others, finite, factors)
    add_to_tally(sums, squares, present, target)
    return int((present & ~finite).sum())


def add_to_tally(sums: Sums, squared_norms: Tensor, present: Tensor, clip_norm: float) -> None:
    """Add the norms of the slots that hold an example to the tally of self-tuning, if `sums` has one."""
    if TALLY in sums:
        norms = squared_norms.sqrt()[present].cpu().numpy()
        sums[TALLY].add_(sums[TALLY].new_tensor(tally_norms(norms, clip_norm)))


def _choose_form(
    weight: str, bias: str | None, inputs: Tensor, deltas: Tensor, to_rows: Callable[[Tensor], Tensor]
) -> Outer | Product:
    """Return the cheaper `Outer` form if each example has one input row, and otherwise a `Product`."""
    if deltas.shape[1] == 1:  # `deltas` has the shape (examples, input rows, out)
        delta_per_example = deltas[:, 0].double()
        input_per_example = to_rows(inputs)[:, 0].double()
        return Outer(weight, bias, delta_per_example, input_per_example)
    return Product(weight, bias, deltas, inputs, to_rows)


def _squared_row_norms(rows: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(rows, dim=1)  # `rows.square()` would take as much memory again
    return norms.square()


def _flatten_middle_axes(tensor: Tensor) -> Tensor:
    return tensor.reshape(len(tensor), -1, tensor.shape[-1])


def add_finite(sums: Sums, gradients: Sequence[Gradient], finite: Tensor, factors: Tensor) -> None:
    """Add the gradients that are `finite` to `sums`, each times its factor; both have shape (examples,)."""
    if not finite.all():  # a factor of 0 is not enough, because 0·NaN is NaN
        gradients = [gradient.blank(~finite) for gradient in gradients]
    for gradient in gradients:
        gradient.add_to(sums, factors)


def _zero_examples(values: Tensor, examples: Tensor) -> Tensor:
    trailing_axes = (1,) * (values.ndim - 1)
    mask = examples.reshape(-1, *trailing_axes)
    return torch.where(mask, 0.0, values)
