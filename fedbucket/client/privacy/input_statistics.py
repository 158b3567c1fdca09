"""Describe the inputs of an example's layers by a vector of norm at most 1 (`protocol.centres`, `protocol.scales`)."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.bounded_step import BIN_EDGES
from fedbucket.protocol.added_scaling import HUGE_VALUE, TINY_VALUE, FirstLook, Size, is_for_targets
from fedbucket.protocol.centres import INDICATOR_WEIGHT, OFFSET_WEIGHT, Centres
from fedbucket.protocol.level import FAR_KNOT, NEAR_WEIGHT, RESIDUAL_BINS, SIZE_WEIGHT, Level
from fedbucket.protocol.scales import BINS, KNOTS, MISSING_BIN, ONE_BIN, ZERO_BIN, ScaleSearch

Values = NDArray[np.float64]


@np.errstate(all="ignore")  # no value may cause an error
def describe_offsets(
    centres: Centres, mean_inputs: Mapping[str, Any], slots: int, xp: Any = np, device: object = "cpu"
) -> Any:
    """Return each slot's statistics, shape (slots, centres.size). A row has NaN if an offset's length is not finite.

    Args:
        mean_inputs: by layer, each slot's input averaged over its positions: shape (slots, width), float64. A layer
            that is missing here gets zeros.
        xp, device: the library of the arrays, NumPy or torch, and their device.
    """
    parts = []
    for layer in centres.layers:
        if layer.name in mean_inputs:
            offsets = mean_inputs[layer.name] - xp.asarray(layer.centre, dtype=xp.float64, device=device)
            parts += _describe_layer(offsets, layer.radius, xp)
        else:
            parts.append(xp.zeros((slots, layer.size), dtype=xp.float64, device=device))
    return xp.concat(parts, axis=1) / math.sqrt(len(centres.layers))


def _describe_layer(offsets: Any, radius: float, xp: Any) -> list[Any]:
    lengths = xp.sqrt(xp.square(offsets).sum(axis=1, keepdims=True))
    lengths = xp.where(xp.isinf(lengths), math.nan, lengths)
    clipped = offsets / lengths.clip(min=radius)
    is_inside = xp.asarray(lengths < radius, dtype=xp.float64)
    return [OFFSET_WEIGHT * clipped, INDICATOR_WEIGHT * is_inside, INDICATOR_WEIGHT * (1 - is_inside)]


@np.errstate(all="ignore")
def count_bins(search: ScaleSearch, *parts: Values) -> Values:
    """Return each example's histograms, averaged over its positions and divided by √columns: shape (…, search.size).

    Args:
        parts: the values at each of the search's layers, shape (…, positions, features). Infinity counts as missing.
    """
    indices = np.array([column.index for column in search.measured])
    centres = np.array([column.centre for column in search.measured])
    examples = parts[0].shape[:-2]
    histograms = np.zeros((*examples, len(indices), BINS))
    for part in parts:
        is_own = (indices >= 0) & (indices < part.shape[-1])
        histograms[..., is_own, :] = _count_columns(part[..., indices[is_own]], centres[is_own])
        indices = indices - part.shape[-1]
    vectors = histograms.reshape(*examples, search.size)
    vectors /= math.sqrt(len(indices))
    # Rounding errors grow with the number of positions, which is private, so no fixed margin could cover them.
    vectors /= np.sqrt(np.square(vectors).sum(axis=-1, keepdims=True)).clip(min=1.0)
    return vectors


def _count_columns(values: Values, centres: Values) -> Values:
    """Return the shares in each bin, shape (…, columns, BINS), of values of shape (…, positions, columns)."""
    *examples, positions, columns = values.shape
    offsets = np.nan_to_num(values - centres).clip(KNOTS[0], KNOTS[-1])
    upper = np.searchsorted(KNOTS, offsets).clip(min=1)
    lower = upper - 1
    upper_share = (offsets - KNOTS[lower]) / (KNOTS[upper] - KNOTS[lower])

    own_bins = {ZERO_BIN: values == 0, ONE_BIN: values == 1, MISSING_BIN: ~np.isfinite(values)}
    for own_bin, is_member in own_bins.items():
        upper[is_member] = own_bin
        upper_share[is_member] = 1.0

    histograms = math.prod(examples) * columns
    bins = BINS * np.arange(histograms).reshape(*examples, 1, columns) + np.stack([upper, lower])
    shares = np.stack([upper_share, 1 - upper_share]) / max(1, positions)
    counts = np.bincount(bins.ravel(), shares.ravel(), minlength=histograms * BINS)
    return counts.astype(np.float64, copy=False).reshape(*examples, columns, BINS)


@np.errstate(all="ignore")
def describe_residuals(level: Level, residuals: Values, targets: Values, slopes: Values) -> Values:
    """Return each slot's vector of a level round (`protocol.level`): shape (slots, level.size).

    Args:
        residuals, targets, slopes: shape (slots, outputs). Unless all are finite, an output has no slope and no sums.
    """
    is_counted = np.isfinite(residuals) & np.isfinite(targets) & np.isfinite(slopes)
    if level.has_bounds:
        bounds = np.array([output.bound for output in level.outputs], dtype=np.float64)  # None becomes NaN
        is_counted &= np.isfinite(bounds)
        ratios = residuals / bounds
        far_shares = ((np.abs(ratios) - 1) / (FAR_KNOT - 1)).clip(0, 1)
        near = NEAR_WEIGHT * (1 - far_shares) * ratios.clip(-1, 1)
        sizes = SIZE_WEIGHT * (1 - far_shares) * (np.abs(targets - level.zero) / bounds).clip(max=1)
        vectors: Values = np.stack([near, far_shares * np.sign(residuals), sizes], axis=-1)
        vectors[~is_counted] = 0.0
    else:
        bins = np.eye(RESIDUAL_BINS)
        weights = np.where(is_counted, slopes, 0.0).clip(0, 1)[..., None]
        vectors = weights * bins[np.searchsorted(BIN_EDGES, np.abs(residuals))] + (1 - weights) * bins[-1]
    return vectors.reshape(len(residuals), -1) / math.sqrt(len(level.outputs))


def classify_sizes(look: FirstLook, parts: Sequence[Values]) -> Values:
    """Return each slot's `Size` classes, one-hot and divided by √layers: shape (slots, look.size).

    Args:
        parts: the values at each of the layers, shape (slots, positions, features). An example is in no class of a
            layer at which all its values are missing.
    """
    classes = []
    for layer, part in zip(look.layers, parts, strict=True):
        magnitudes = np.abs(part).reshape(len(part), -1)
        is_missing = ~np.isfinite(magnitudes)
        magnitudes[is_missing] = 0.0 if is_for_targets(layer) else np.inf
        is_tiny = (magnitudes > 0) & (magnitudes < TINY_VALUE / max(1, magnitudes.shape[1]))
        sizes = np.full(len(part), Size.USUAL)
        sizes[is_tiny.any(axis=1)] = Size.TINY
        sizes[(magnitudes > look.large_value).any(axis=1)] = Size.LARGE
        sizes[(magnitudes > HUGE_VALUE).any(axis=1)] = Size.HUGE
        has_values = ~is_missing.all(axis=1, keepdims=True)
        classes.append(np.eye(len(Size))[sizes] * has_values)
    return np.hstack(classes) / math.sqrt(len(classes))
