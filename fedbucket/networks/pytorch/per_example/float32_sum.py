"""Clip and sum large gradients in float32, one example at a time. Conversion to float64 would dominate the run time.

`clipped_sum` uses this in place of `gradients.add_clipped` where `is_supported` allows. It concerns only `Product`
gradients, which must be multiplied out from a layer's inputs and its output gradients δ. A *slot* is an example's
position in the sum. Removing an example leaves its slot empty, and moves no other example.

The rounding error is bounded, and the clip norm C is reduced by the fraction `SLACK` to cover it. With float32's unit
roundoff u = 2⁻²⁴ (Higham, "Accuracy and Stability of Numerical Algorithms", 2002, sections 3.1 and 4.2):

- A norm is taken over 256 coordinates at a time, and is underestimated by a relative error of less than 131·u.
- The examples of 16 slots are added in float32 before they enter the float64 sum. The error of such a group's sum is
  less than 18·u·16·C. Neighbouring data sets differ in one group, and all other groups have the same bits. So rounding
  moves the two sums apart by less than 2·18·16·u·C = 576·u·C.
- Underflow loses less than 2⁻¹²⁶ per coordinate or per square. That is less than u·C for any supported C.

Together these errors stay below 710·u·C, and `SLACK` allows for 1024·u·C.
"""

from collections.abc import Sequence
from math import ceil, isfinite, isinf, sqrt

import numpy as np
import torch
from torch import Tensor

from fedbucket.networks.pytorch.per_example.gradients import (
    Gradient,
    Product,
    Sums,
    add_finite,
    add_to_tally,
    view_channels_last,
)

SLACK = 2.0**-14  # 1024·u

_COORDINATES_PER_NORM = 256
_SLOTS_PER_GROUP = 16
_WEIGHT_COUNT_RANGE = (2**17, 2**36)  # with fewer weights, the Python loop over examples is slower than using float64
_CLIP_NORM_RANGE = (2.0**-20, 2.0**20)  # in this range, underflow is negligible and no sum overflows
_OVERFLOW_SCALE = 2.0**70  # after division by this, any 256 finite float32 numbers have a finite sum of squares


def is_supported(sums: Sums, gradients: Sequence[Gradient | Product], target: float) -> bool:
    """Return whether `add_clipped` supports these gradients and the clip norm `target`.

    The result depends only on shapes and settings, so no example can change how the others are summed.
    """
    products = [gradient for gradient in gradients if isinstance(gradient, Product)]
    for product in products:
        is_float32 = product.deltas.dtype == product.layer_inputs.dtype == torch.float32
        if not (product.deltas.is_cpu and is_float32):
            return False

    weight_count = sum(sums[product.weight].numel() for product in products)
    min_weights, max_weights = _WEIGHT_COUNT_RANGE
    min_norm, max_norm = _CLIP_NORM_RANGE
    return min_weights <= weight_count <= max_weights and min_norm <= target <= max_norm


def add_clipped(sums: Sums, gradients: Sequence[Gradient | Product], present: Tensor, target: float) -> int:
    """Clip each example's gradient to the norm target·(1 − SLACK), and add it to `sums`.

    Empty slots are skipped. Each gradient is computed and added separately, so no example can affect another's.

    Args:
        present: for each slot of the micro-batch, whether it holds an example.

    Returns:
        The number of examples that were left out because their gradient is not finite.
    """
    products = [gradient for gradient in gradients if isinstance(gradient, Product)]
    others = [gradient for gradient in gradients if not isinstance(gradient, Product)]
    clip_factors = torch.zeros(len(present), dtype=torch.float64)
    # These start with the other gradients' part. The loop over the slots adds each example's `Product` gradients.
    squared_norms = torch.zeros_like(clip_factors)
    for gradient in others:
        squared_norms += gradient.squared_norms()

    group = _GroupSum(sums, products)
    max_norm = target * (1 - SLACK)
    for slots in torch.split(torch.arange(len(present)), _SLOTS_PER_GROUP):
        occupied_slots = slots[present[slots]]
        for slot in occupied_slots.tolist():
            total_squared_norm, factor = group.add(slot, float(squared_norms[slot]), max_norm)
            squared_norms[slot] = total_squared_norm
            clip_factors[slot] = factor
        group.flush()

    finite = squared_norms.isfinite()
    add_finite(sums, others, finite, clip_factors)  # clips the other gradients by the same factors, and adds them
    add_to_tally(sums, squared_norms, present, max_norm)
    return int((present & ~finite).sum())


class _GroupSum:
    """Sums the clipped `Product` gradients of a group of slots in float32.

    It has two buffers of shape (blocks, 256): the current example's gradient, and the group's sum. Each parameter
    occupies whole blocks, padded with zeros.
    """

    def __init__(self, sums: Sums, products: Sequence[Product]) -> None:
        self._layers = []
        self._sums = {}
        for product in products:
            deltas_by_slot = product.deltas.mT.unbind()  # each of shape (out, T), for an example's T input rows
            inputs_by_slot = product.layer_inputs[:, None].unbind()  # each keeps an examples axis of length 1
            self._layers.append((product, deltas_by_slot, inputs_by_slot))
            if product.channels_last:
                self._sums[product.weight] = view_channels_last(sums[product.weight])
            else:
                output_width = product.deltas.shape[2]
                self._sums[product.weight] = sums[product.weight].view(output_width, -1)
        for product in products:
            if product.bias is not None:
                self._sums[product.bias] = sums[product.bias].view(-1)

        parameter_sizes = [total.numel() for total in self._sums.values()]
        self._block_counts = [ceil(size / _COORDINATES_PER_NORM) for size in parameter_sizes]
        shape = (sum(self._block_counts), _COORDINATES_PER_NORM)
        self._gradient, self._group_sum = torch.zeros((2, *shape), dtype=torch.float32, device="cpu")
        self._gradient_parts = self._view_by_parameter(self._gradient)
        self._group_sum_parts = self._view_by_parameter(self._group_sum)

    def add(self, slot: int, other_squared_norm: float, max_norm: float) -> tuple[float, float]:
        """Add one example's clipped gradient, if it is finite. Return its total squared norm and its clipping factor.

        Args:
            other_squared_norm: the example's squared gradient norm in all other parameters.
        """
        for product, deltas_by_slot, inputs_by_slot in self._layers:
            # The weight's gradient is δᵀ·input_rows. `rows` turns a batch of inputs into the shape (examples, T, in),
            # and this batch holds a single example.
            input_rows = product.rows(inputs_by_slot[slot])[0]
            torch.mm(deltas_by_slot[slot], input_rows, out=self._gradient_parts[product.weight].flatten(1))
            if product.bias is not None:
                torch.sum(deltas_by_slot[slot], dim=1, out=self._gradient_parts[product.bias])

        squared_norm = self._squared_norm()
        scale = 1.0
        if isinf(squared_norm):  # the gradient may be finite although its squares overflow, so scale it down and retry
            self._gradient /= _OVERFLOW_SCALE
            squared_norm = self._squared_norm()
            scale = _OVERFLOW_SCALE
        total_squared_norm = other_squared_norm + squared_norm * scale**2
        if not isfinite(total_squared_norm):
            return total_squared_norm, 0.0

        factor = max_norm / max(max_norm, sqrt(total_squared_norm))
        self._group_sum.add_(self._gradient, alpha=factor * scale)
        return total_squared_norm, factor

    def flush(self) -> None:
        """Add the group's sum to the float64 sums, and start a new group."""
        for name, total in self._sums.items():
            part = self._group_sum_parts[name]
            np.add(total.numpy(), part.numpy(), out=total.numpy())  # torch would first copy `part` to float64
        self._group_sum.zero_()

    def _squared_norm(self) -> float:
        block_norms = torch.linalg.vector_norm(self._gradient, dim=1)  # from shape (blocks, coordinates) to (blocks,)
        return float(block_norms.double().square_().sum())

    def _view_by_parameter(self, buffer: Tensor) -> dict[str, Tensor]:
        views = {}
        blocks_by_parameter = buffer.split_with_sizes(self._block_counts)
        for (name, total), blocks in zip(self._sums.items(), blocks_by_parameter, strict=True):
            unpadded = blocks.view(-1)[: total.numel()]
            views[name] = unpadded.view(total.shape)
        return views
