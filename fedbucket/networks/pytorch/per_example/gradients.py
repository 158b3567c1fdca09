"""Compact representations of per-example gradients, and their clipping and summation for `clipped_sum`.

Each type of layer uses the form in which its gradients' norms and weighted sum are cheapest to compute.

The gradient of a linear layer's weight is Σ_t δ_t x_tᵀ over the layer's input rows x_t for one example, with δ the
gradient of its output (Goodfellow, "Efficient Per-Example Gradient Computations", 2015). A convolution is a linear
layer on patches. In every form, the measured norm bounds that of the vector that is added to the sum.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from typing import Protocol

import torch
from torch import Tensor

from fedbucket.client.privacy.bounded_step import TALLY, tally_norms
from fedbucket.client.privacy.secret_slots import MAX_CANCELLATION, MAX_PRODUCT_TERMS
from fedbucket.networks.pytorch.devices import count_chunk, has_fast_float64

Sums = Mapping[str, Tensor]
"""The float64 sum over all examples, by parameter name."""

_FLOAT64_CHUNK = 2**18  # elements converted at a time: 2 MiB, which fit into a core's second-level cache
_SMALLEST_FACTOR_SQUARE = 2.0**-900  # far above what a float64 sum of squares can lose by underflow
_PRODUCT_CHUNK = 2**24  # elements formed at a time: 64 MiB in float32
_FACTOR_CHUNK = 2**20  # elements of a layer's factors that are converted at a time: 8 MiB
_ROUNDING_ALLOWANCE = 2.0**-52  # twice the relative error of one operation in float64
_MAX_CPU_ROWS = 32  # with more input rows per example, a CPU is faster at multiplying out in float32
_MIN_CPU_SAVING = 4  # a CPU also needs the factors to be this many times smaller than the gradient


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
        squares = (_squared_row_norms(self.values[:, columns].double()) for columns in self._slices())
        return reduce(Tensor.add_, squares)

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
        examples, size = self.values.shape
        return _split(size, count_chunk(self.values.device, _FLOAT64_CHUNK) // examples)


@dataclass(frozen=True)
class Validity:
    """A gradient without coordinates. Its norm is NaN where `is_valid` is false, so those examples count as 0."""

    is_valid: Tensor

    def squared_norms(self) -> Tensor:
        return torch.where(self.is_valid, 0.0, torch.nan).double()

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        pass

    def blank(self, examples: Tensor) -> "Validity":
        return self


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
        return _split(len(self.values), count_chunk(self.values.device, _FLOAT64_CHUNK) // self.values[0].numel())


@dataclass(frozen=True)
class Product:
    """A weight's gradient Σ_t δ_t x_tᵀ and its bias's gradient Σ_t δ_t, as factors that `to_dense` multiplies.

    The sums run over an example's T input rows, such as its tokens or image patches.

    Attributes:
        deltas: δ, shape (examples, T, out).
        layer_inputs: the layer's inputs, with the examples on the first axis.
        rows: turns these inputs into x, shape (examples, T, in).
        input_width: the length of one row of x.
        channels_last: whether the weight is a kernel, and x has the order of `view_channels_last`.
    """

    weight: str
    bias: str | None
    deltas: Tensor
    layer_inputs: Tensor
    rows: Callable[[Tensor], Tensor]
    input_width: int
    channels_last: bool = False

    def to_dense(self, examples: slice) -> list[Dense]:
        """Compute the explicit gradients of the weight and the bias, for a slice of the examples."""
        deltas = self.deltas[examples]
        weight_gradients = torch.bmm(deltas.transpose(1, 2), self.rows(self.layer_inputs[examples]))
        gradients = [Dense(self.weight, weight_gradients.flatten(1), self.channels_last)]
        if self.bias is not None:
            gradients.append(Dense(self.bias, deltas.sum(1)))
        return gradients


@dataclass(frozen=True)
class Factored:
    """A `Product` that is never multiplied out for single examples, and is computed in float64.

    Its squared norm is Σ_s Σ_t (δ_s·δ_t)(x_s·x_t), and the weighted sum over all examples is one matrix product (Bu et
    al., "Differentially Private Optimization on Large Model at Small Cost", 2023).

    A coordinator can choose weights for which the terms δ_t x_tᵀ cancel, so that rounding decides both results. Their
    errors grow with the *gross norm* Σ_t ‖δ_t‖‖x_t‖. So the squared norm is raised by a bound on its error, and the
    norm counts as at least the gross norm divided by `MAX_CANCELLATION`. `rounding_margin` then covers the sum's error.
    """

    product: Product

    def squared_norms(self) -> Tensor:
        return torch.cat([self._bound_squares(examples) for examples in self._slices()])

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        product = self.product
        total = sums[product.weight]
        for examples in self._slices():
            deltas = (product.deltas[examples] * factors[examples, None, None]).flatten(0, 1)
            rows = self._convert_rows(examples).flatten(0, 1)
            if product.deltas.shape[1] == 1 and not product.channels_last:
                total.view(len(total), -1).addmm_(deltas.T, rows)
            else:  # `addmm_` may round the whole total once for every term
                ordered = view_channels_last(total) if product.channels_last else total
                ordered += (deltas.T @ rows).view(ordered.shape)
            if product.bias is not None:
                sums[product.bias].view(len(total)).add_(deltas.sum(0))  # broadcasting would exceed the norm

    def blank(self, examples: Tensor) -> "Factored":
        deltas = _zero_examples(self.product.deltas, examples)
        layer_inputs = _zero_examples(self.product.layer_inputs, examples)
        return Factored(replace(self.product, deltas=deltas, layer_inputs=layer_inputs))

    def _bound_squares(self, examples: slice) -> Tensor:
        _, row_count, output_width = self.product.deltas.shape
        row_products = _multiply_rows(self._convert_rows(examples))
        if self.product.bias is not None:
            row_products += 1  # a bias is a weight on the constant input 1
        terms = row_products.mul_(_multiply_rows(self.product.deltas[examples].double()))  # (examples, T, T)
        if row_count == 1:  # nothing can cancel
            return terms.flatten()
        gross_squares = terms.diagonal(dim1=1, dim2=2).sqrt().sum(1).square_()
        roundings = self.product.input_width + output_width + row_count**2 + 2  # the most that a value passes through
        squares = terms.sum((1, 2)).add_(gross_squares, alpha=roundings * _ROUNDING_ALLOWANCE)
        return squares.maximum(gross_squares / MAX_CANCELLATION**2)

    def _convert_rows(self, examples: slice) -> Tensor:
        rows = self.product.rows(self.product.layer_inputs[examples])
        return rows.to(torch.float64, memory_format=torch.contiguous_format)

    def _slices(self) -> list[slice]:
        examples, row_count, output_width = self.product.deltas.shape
        example_size = row_count * (output_width + self.product.input_width)
        fitting = count_chunk(self.product.deltas.device, _FACTOR_CHUNK) // example_size
        return _split(examples, min(fitting, MAX_PRODUCT_TERMS // row_count))


def may_cancel(gradients: Sequence[Gradient | Product]) -> bool:
    """Return whether a sum adds several terms of one example separately. Only shapes decide that."""
    return any(isinstance(gradient, Factored) and gradient.product.deltas.shape[1] > 1 for gradient in gradients)


def linear_gradient(weight: str, bias: str | None, layer_inputs: Tensor, delta: Tensor) -> Factored | Product:
    """Return a linear layer's gradient from `layer_inputs`, shape (examples, …, in), and δ, (examples, …, out)."""
    inputs = _flatten_middle_axes(layer_inputs)
    deltas = _flatten_middle_axes(delta)
    return _choose_form(Product(weight, bias, deltas, inputs, lambda rows: rows, input_width=inputs.shape[2]))


def convolution_gradient(
    unfold: Callable[[Tensor], Tensor],
    patch_size: int,
    weight: str,
    bias: str | None,
    layer_inputs: Tensor,
    delta: Tensor,
    *,
    channels_last: bool = False,
) -> Factored | Product:
    """Return a convolution's gradient from `layer_inputs` and δ, both of shape (examples, images, channels, …).

    The axis "images" is the batch that the layer sees for one example. It usually has the length 1.

    Args:
        unfold: cuts each image into T patches, and returns the shape (images, `patch_size`, T).
        channels_last: whether a patch's elements have the order (row, column, channel).
    """

    def extract_patches(images: Tensor) -> Tensor:
        all_images = images.flatten(0, 1)  # (examples·images, channels, …)
        patches = unfold(all_images).transpose(1, 2)  # (examples·images, T, elements per patch)
        return patches.reshape(len(images), -1, patches.shape[2])  # (examples, images·T, elements per patch)

    deltas_by_image = delta.flatten(3).transpose(2, 3)  # (examples, images, T, channels)
    deltas = deltas_by_image.flatten(1, 2)  # (examples, images·T, channels)
    return _choose_form(Product(weight, bias, deltas, layer_inputs, extract_patches, patch_size, channels_last))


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
    sorted_indices, order = indices.sort(stable=True)
    first_lookups = order.gather(1, torch.searchsorted(sorted_indices.contiguous(), indices.contiguous()))
    destinations = first_lookups[:, :, None].expand_as(values)
    merged = torch.zeros_like(values).scatter_add_(1, destinations, values)
    return LookupGradient(weight, indices, merged)


def add_clipped(sums: Sums, gradients: Sequence[Gradient | Product], present: Tensor, target: float) -> int:
    """Clip each example's gradient to the norm `target`, over all parameters jointly, and add it to `sums`.

    An empty slot or a non-finite gradient is added as 0 rather than skipped, so the order of summation never changes.

    Args:
        gradients: the gradients of all parameters, for the same examples.
        present: which slots (positions in the batch) hold an example instead of padding: shape (examples,), on the CPU.

    Returns:
        The number of examples that were added as 0 because their gradient is not finite.
    """
    products = [gradient for gradient in gradients if isinstance(gradient, Product)]
    others = [gradient for gradient in gradients if not isinstance(gradient, Product)]
    device = next(iter(sums.values())).device
    squares = torch.zeros(len(present), dtype=torch.float64, device=device)
    for gradient in others:
        squares += gradient.squared_norms()

    # A `Product` must be multiplied out before its norm is known. To limit memory, do so for one chunk of examples at a
    # time. The other gradients are added at the end, when every example's clipping factor is known.
    factors = present.double().to(device, non_blocking=True)
    product_size = 1  # per example: the gradients, and the input rows, which for a convolution can be far larger
    for product in products:
        _, row_count, output_width = product.deltas.shape
        product_size += (output_width + row_count) * product.input_width
    for chunk in _split(len(present), count_chunk(device, _PRODUCT_CHUNK, element_bytes=2) // product_size):
        dense_gradients = []
        for product in products:
            dense_gradients += product.to_dense(chunk)
        for dense in dense_gradients:
            squares[chunk] += dense.squared_norms()
        norms = squares[chunk].sqrt()
        finite = norms.isfinite()
        factors[chunk] *= torch.where(finite, (target / norms).clamp_(max=1), 0.0)
        add_finite(sums, dense_gradients, finite, factors[chunk])

    squares = squares.cpu()  # the only time that a pass waits for a GPU
    finite = squares.isfinite()
    add_finite(sums, others, finite, factors)
    add_to_tally(sums, squares, present, target)
    return int((present & ~finite).sum())


def add_to_tally(sums: Sums, squared_norms: Tensor, present: Tensor, clip_norm: float) -> None:
    """Add the norms of the slots that hold an example to the tally of self-tuning, if `sums` has one."""
    if TALLY in sums:
        tally = tally_norms(squared_norms.sqrt()[present].numpy(), clip_norm)
        sums[TALLY].add_(torch.from_numpy(tally).to(sums[TALLY], non_blocking=True))


def _choose_form(product: Product) -> Factored | Product:
    """Return the cheaper form. Only shapes, the dtype and the kind of device decide, so no example's values can."""
    _, row_count, output_width = product.deltas.shape
    if row_count == 1:
        return Factored(product)
    if product.deltas.dtype == torch.float64:  # the terms of its norm could underflow
        return product
    factor_size = row_count * (output_width + product.input_width)
    weight_size = output_width * product.input_width
    if product.deltas.is_cpu:
        is_faster = row_count <= _MAX_CPU_ROWS and _MIN_CPU_SAVING * factor_size <= weight_size
    else:
        is_faster = has_fast_float64(product.deltas.device) and factor_size <= weight_size
    return Factored(product) if is_faster and 0 < row_count <= MAX_PRODUCT_TERMS else product


def _split(length: int, size: int) -> list[slice]:
    """Return slices of at most `size` indices, but at least one, that cover `length`. There is always a first slice."""
    size = max(1, size)
    return [slice(start, start + size) for start in range(0, max(1, length), size)]


def _multiply_rows(rows: Tensor) -> Tensor:
    """Return the dot products of each example's rows: from shape (examples, T, width) to (examples, T, T)."""
    if rows.shape[1] > 1:
        return rows @ rows.mT
    # In a float64 model, one factor's square can underflow although the product is large.
    return _squared_row_norms(rows[:, 0]).clamp_(min=_SMALLEST_FACTOR_SQUARE)[:, None, None]


def _squared_row_norms(rows: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(rows, dim=1)  # `rows.square()` would take as much memory again
    return norms.square()


def _flatten_middle_axes(tensor: Tensor) -> Tensor:
    return tensor.reshape(len(tensor), -1, tensor.shape[-1])


def add_finite(sums: Sums, gradients: Sequence[Gradient], finite: Tensor, factors: Tensor) -> None:
    """Add the gradients that are `finite` to `sums`, each times its factor; both have shape (examples,)."""
    may_skip_blanking = finite.is_cpu and finite.all()  # reading from a GPU would cost more than blanking
    non_finite = None if may_skip_blanking else ~finite.to(factors.device)
    for gradient in gradients:
        if non_finite is not None:  # a factor of 0 is not enough, because 0·NaN is NaN
            gradient = gradient.blank(non_finite)
        gradient.add_to(sums, factors)


def _zero_examples(values: Tensor, examples: Tensor) -> Tensor:
    trailing_axes = (1,) * (values.ndim - 1)
    mask = examples.reshape(-1, *trailing_axes)
    return torch.where(mask, 0.0, values)
