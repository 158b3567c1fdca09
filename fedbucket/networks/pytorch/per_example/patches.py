"""Cut images into the patches that a convolution's kernel sees."""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

MIN_PATCHES = 16  # per image; with fewer, reordering the gradients costs more than `cut_patches` saves
_SHORT_RUN = 16  # elements; copying shorter runs of memory is slow

Sides = int | Sequence[int]
"""A length for the height and one for the width, or one length for both."""


def cut_patches(images: Tensor, kernel_size: Sides, stride: Sides, padding: Sides, dilation: Sides) -> Tensor:
    """Return the patches of `torch.nn.functional.unfold`, with their elements in the order (row, column, channel).

    In this order, a copy from a strided view moves long runs of memory.

    Args:
        images: shape (images, channels, height, width).

    Returns:
        Shape (images, elements per patch, patches).
    """
    windows = images.permute(0, 2, 3, 1)
    rows, columns = _both_sides(padding)
    if rows or columns:
        windows = functional.pad(windows, (0, 0, columns, columns, rows, rows))
    height, width = zip(_both_sides(kernel_size), _both_sides(stride), _both_sides(dilation), strict=True)
    strips = _slide(windows.contiguous(), 2, *width).permute(0, 2, 1, 4, 3)
    # The shape is now (images, output columns, rows, kernel columns, channels).
    if strips.shape[3:].numel() < _SHORT_RUN:
        strips = strips.contiguous()  # a patch then lies in one run of memory
    patches = _slide(strips, 2, *height).permute(0, 2, 1, 5, 3, 4).contiguous()
    return patches.flatten(3).flatten(1, 2).mT


def cut_segments(kernel_size: int, stride: Sides, padding: Sides, dilation: Sides, signals: Tensor) -> Tensor:
    """Return `cut_patches` of signals, shape (signals, channels, length), as images of one row."""
    return cut_patches(signals.unsqueeze(2), (1, kernel_size), stride, padding, dilation)


def put_channels_last(kernel: Tensor) -> Tensor:
    """Return a copy of a kernel, shape (output channels, input channels, height, width), with its channels last.

    The strides are set even for a single channel. PyTorch then lays out all activations in the same way, which makes
    its CPU operations, especially pooling, up to ten times faster.
    """
    channels_last = kernel.permute(0, 2, 3, 1).clone(memory_format=torch.contiguous_format)
    return channels_last.permute(0, 3, 1, 2)  # restore the order of the axes, without moving any value in memory


def _slide(images: Tensor, axis: int, size: int, step: int, spacing: int) -> Tensor:
    """Return a view of the windows along an axis, with each window's elements on a new last axis."""
    span = spacing * (size - 1) + 1
    return images.unfold(axis, span, step)[..., ::spacing]


def _both_sides(sides: Sides) -> tuple[int, int]:
    if isinstance(sides, Sequence):
        return sides[0], sides[-1]
    return sides, sides
