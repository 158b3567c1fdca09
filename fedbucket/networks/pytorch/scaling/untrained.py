"""Recognise a model that has never been trained, so that a study may change its start without erasing anything."""

import math

import torch
from torch import Tensor, nn

_ROUNDING = 1.01  # enough for weights of 16 bits
_DEVIATIONS = 4.5  # by which the moments of a table that PyTorch has drawn may differ from their expected values
_EDGE_MARGIN = 2.0  # of the largest singular value, which hardly ever exceeds √rows + √columns by more
_MAX_ROWS = 2048  # whose singular values are computed
_NORMAL_MOMENTS = {1: (0, 1), 2: (1, 2), 3: (0, 15), 4: (3, 96)}  # each power's mean and variance


@torch.no_grad()
def is_untrained(model: nn.Module) -> bool:
    """Return whether nothing is frozen, and the layers look as if they had just been created.

    PyTorch draws a layer's values within ±1/√inputs, and other schemes fill its bias with a constant. Training soon
    breaks both. A layer with other weights and no bias shows nothing.
    """
    if not all(weight.requires_grad for weight in model.parameters()):
        return False
    verdicts = [_is_new(layer) for layer in model.modules()]
    return True in verdicts and False not in verdicts


@torch.no_grad()
def is_standard_normal(table: Tensor) -> bool:
    """Return whether an embedding looks like PyTorch's independent initial values, apart from a padding row."""
    values = table[table.any(dim=1)].cpu().double()
    largest_singular_value = torch.linalg.matrix_norm(values[:_MAX_ROWS], ord=2)
    if largest_singular_value > sum(map(math.sqrt, values[:_MAX_ROWS].shape)) + _EDGE_MARGIN:  # related rows
        return False
    return all(
        abs(values.pow(power).mean().item() - mean) < _DEVIATIONS * math.sqrt(variance / values.numel())
        for power, (mean, variance) in _NORMAL_MOMENTS.items()
    )


def _is_new(layer: nn.Module) -> bool | None:
    """Return whether a layer's own weights are untrained; None if they do not show it."""
    weights = dict(layer.named_parameters(recurse=False))
    if isinstance(layer, nn.RNNBase):
        return all(_is_within(weight, layer.hidden_size) for weight in weights.values()) or None
    if isinstance(layer, nn.BatchNorm1d | nn.BatchNorm2d | nn.BatchNorm3d | nn.GroupNorm | nn.LayerNorm):
        return all(map(_is_constant, weights.values())) if weights else None
    if not isinstance(layer, nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d) or not layer.weight.numel():
        return None
    inputs = layer.weight[0].numel()
    has_initial_weight = _is_within(layer.weight, inputs)
    if layer.bias is None:
        return has_initial_weight or None
    if layer.bias.numel() == 1 and layer.bias.any():  # it may have been set to the outcome's log odds or mean
        return True if has_initial_weight and _is_within(layer.bias, inputs) else None
    return _is_constant(layer.bias) or (has_initial_weight and _is_within(layer.bias, inputs))


def _is_within(weight: Tensor, inputs: int) -> bool:
    return bool(weight.abs().max() <= _ROUNDING / math.sqrt(inputs))


def _is_constant(weight: Tensor) -> bool:
    return bool(weight.min() == weight.max())
