"""Limit how many numbers a constant prediction has.

It is fitted to the examples on which it is then measured. With one value per voxel, it would copy their masks.
"""

from collections.abc import Sequence

import torch
from torch import Size, Tensor

_FEW_VALUES = 16
_MAX_VALUES = 100  # of a vector, such as the findings in a radiograph
_EXAMPLES_PER_VALUE = 10  # needed for more than a few values
_MAX_COLOURS = 4


def choose_value_shapes(row_shapes: Sequence[tuple[Size, ...]], rows: int) -> tuple[Size, ...]:
    """Return the shape of the constant's values for each output tensor. It is 1 along an axis that shares one value.

    Args:
        row_shapes: for each batch, the shape of a row in each of its output tensors.
    """
    first = row_shapes[0]
    has_one_shape = len(set(row_shapes)) == 1
    values = sum(shape.numel() for shape in first)
    are_vectors = all(sum(size > 1 for size in shape) <= 1 and len(shape) <= 2 for shape in first)
    has_enough_rows = are_vectors and values <= min(_MAX_VALUES, rows // _EXAMPLES_PER_VALUE)
    if has_one_shape and (values <= _FEW_VALUES or has_enough_rows):
        return first
    return tuple(map(_keep_channels, zip(*row_shapes, strict=True)))


def _keep_channels(shapes: Sequence[Size]) -> Size:
    """Return a shape with one value per channel or, if a few channels cannot be told apart, with one value in all."""
    shape = shapes[0]
    axis = _find_channel_axis(shape)
    if axis is not None and (shape[axis] > _FEW_VALUES or any(other[axis] != shape[axis] for other in shapes)):
        axis = None
    return Size(size if index == axis else 1 for index, size in enumerate(shape))


def _find_channel_axis(shape: Size) -> int | None:
    """Return the axis of a row's channels, which come first or last."""
    if len(shape) < 2:
        return 0 if shape else None
    last = len(shape) - 1
    if len(shape) > 2:  # an image or a volume
        return last if shape[last] <= _MAX_COLOURS < shape[0] else 0
    if 2 * min(shape) > max(shape):  # an image without channels, and not a sequence
        return None
    return 0 if shape[0] < shape[last] else last


def average_values(batches: Sequence[Sequence[Tensor]], shapes: Sequence[Size]) -> Tensor:
    """Return the flat mean of some batches' tensors over their rows, and over the axes that share one value."""
    means = []
    for tensors, shape in zip(zip(*batches, strict=True), shapes, strict=True):
        sums = [tensor.double().sum_to_size(1, *shape).ravel() for tensor in tensors]
        count = sum(tensor.numel() for tensor in tensors) / max(1, shape.numel())
        means.append(torch.stack(sums).sum(dim=0) / count)
    return torch.cat(means)


def share_classes(labels: Tensor, classes: int) -> tuple[Tensor, bool]:
    """Return each class's share, and whether any is pooled: among many classes, the rare ones get their mean share."""
    counts = torch.bincount(labels, minlength=classes)
    shares = counts / len(labels)
    is_rare = counts < _EXAMPLES_PER_VALUE
    is_rare[counts.argmax()] = False  # it stays the majority class
    if classes <= _FEW_VALUES or not is_rare.any():
        return shares, False
    return shares.masked_fill(is_rare, shares[is_rare].mean()), True
