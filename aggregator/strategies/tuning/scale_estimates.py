"""Estimate a column's centre and scale from one noised histogram (`protocol.scales`).

Noise at a large knot would ruin any mean, so only *windows* of neighbouring knots that stand out from it count. The
first histogram shows a column's size. Each further one lies around the last centre, which resolves 2010 ± 3.
"""

import math
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.aggregator.strategies.stripes import Values
from fedbucket.protocol.scales import KNOTS, MAGNITUDES, MISSING_BIN, ONE_BIN, ZERO_BIN, Column, Status

# The standard deviations of its noise from which a window counts:
_CLEAR_IF_FAR = 6.5  # far from all that is known of the column, where a false window would erase it
_CLEAR_ANYWHERE = 5.0
_CLEAR_IF_PLAUSIBLE = 3.5  # near the column's last scale
_CLEAR_IF_ADJACENT = 2.5  # just below a window that counts
_PLAUSIBLE_FACTORS = (1 / 300, 10)
_ADJACENT_FACTOR = 1 / 30
_MAX_WIDTH = 4  # magnitudes in a window
_MIN_NOISE_SD = 2e-4  # even without noise, one value in a thousand must not decide the scale

_SPLIT_INFLATION = 1.2  # splitting values between knots multiplies their mean square by about this
_MAX_CENTRE_SHARE = 0.5  # of the mean square; the squared mean of equal values has at least 0.75
_MAX_SHRINKAGE = 2  # a scale is final once another histogram has shrunk it by less
_MIN_INDICATOR_SHARE = 0.6
_MAX_SHORTFALL = 1.5  # standard deviations of the noise
_SHARP_NOISE_SD = 0.012  # with less noise, no large part of a column can hide
_BLURRED_NOISE_SD = 0.025  # with more noise, a tenth of a column can hide
_HIDDEN_TAIL_FACTOR = 1.3  # with that much noise, the visible windows lack the tails
_MIN_SHARING_COLUMNS = 8
_MAX_ONES = 0.25  # relative to their other values; columns with more are indicators, and share no scale
_ALIKE_FACTOR = 3  # noise alone often makes a scale wrong by a factor of 2
_MIN_ALIKE_COLUMNS = 16
_MAX_UNSEEN_SCALE = 10  # a larger one would bury a rare indicator that the noise has hidden


class Estimate(NamedTuple):
    """A column after a histogram, and whether it needs no further one."""

    column: Column
    is_final: bool


def estimate_column(column: Column, shares: Values, noise_sd: float) -> Estimate:
    """Return the column's new estimate, from the shares of its bins, each with the noise `noise_sd`."""
    noise_sd = max(noise_sd, _MIN_NOISE_SD)
    knot_shares = _select_knots(shares[:ZERO_BIN], noise_sd, column.scale)
    if not knot_shares.any():
        return _judge_empty_knots(column, shares, noise_sd)

    zeros_and_ones = _keep_clear(shares[[ZERO_BIN, ONE_BIN]], noise_sd)
    if column.scale is not None and abs(column.centre) > _PLAUSIBLE_FACTORS[1] * column.scale:
        zeros_and_ones[zeros_and_ones < _CLEAR_ANYWHERE * noise_sd] = 0
    weights = np.concatenate([knot_shares, zeros_and_ones])
    offsets = np.concatenate([KNOTS, [-column.centre, 1 - column.centre]])
    mean = math.fsum(weights * offsets) / math.fsum(weights)
    mean_square = math.fsum(weights * offsets * offsets) / math.fsum(weights)
    centre = column.centre + mean

    if mean * mean >= _MAX_CENTRE_SHARE * mean_square:  # the values lie to one side, so their spread is still unknown
        return Estimate(Column(index=column.index, centre=centre, scale=math.sqrt(mean_square)), is_final=False)
    scale = math.sqrt((mean_square - mean * mean) / _SPLIT_INFLATION)
    if noise_sd > _BLURRED_NOISE_SD:
        scale *= _HIDDEN_TAIL_FACTOR
    is_final = column.status == Status.FITTED and _MAX_SHRINKAGE * scale > (column.scale or 0)
    return Estimate(Column(index=column.index, centre=centre, scale=scale, status=Status.FITTED), is_final)


def estimate_shared_scale(histograms: Sequence[Values], noise_sd: float) -> Column | None:
    """Return one estimate for many columns that are too faint to be seen singly, such as pixels; None if none fits."""
    if len(histograms) < _MIN_SHARING_COLUMNS:
        return None
    shares = np.mean(histograms, axis=0)
    pooled_noise_sd = max(noise_sd / math.sqrt(len(histograms)), _MIN_NOISE_SD)
    visible_share = _select_knots(shares[:ZERO_BIN], pooled_noise_sd, scale=None).sum()
    if visible_share == 0 or shares[ONE_BIN] > _MAX_ONES * visible_share:
        return None
    return estimate_column(Column(index=0), shares, pooled_noise_sd).column


def equalise_scales(scales: Values, statuses: Values) -> tuple[Values, Values]:
    """Return a layer's scales and statuses, with one scale for its alike columns if most are so, as pixels are.

    Their differences are then mostly noise, and a scale that is too small blows its column up.
    """
    is_fitted = statuses == Status.FITTED
    if not is_fitted.any():
        return scales, statuses
    typical = np.median(scales[is_fitted])
    is_not_larger = scales < typical * _ALIKE_FACTOR
    is_alike = is_fitted & is_not_larger & (scales > typical / _ALIKE_FACTOR)
    if is_alike.sum() < max(_MIN_ALIKE_COLUMNS, len(scales) / 2):
        return scales, statuses
    if typical <= _MAX_UNSEEN_SCALE:
        is_alike |= np.isin(statuses, (Status.UNKNOWN, Status.SHARED)) & is_not_larger
    return np.where(is_alike, typical, scales), np.where(is_alike, Status.FITTED, statuses)


def _judge_empty_knots(column: Column, shares: Values, noise_sd: float) -> Estimate:
    """Tell an indicator from a column whose values the noise hides."""
    zeros, ones, missing = _keep_clear(shares[[ZERO_BIN, ONE_BIN, MISSING_BIN]], noise_sd).tolist()
    if ones:
        is_explained = zeros + ones + missing > _MIN_INDICATOR_SHARE
    elif noise_sd > _BLURRED_NOISE_SD:  # an amount that is mostly 0 would look like a rare indicator
        is_explained = False
    else:
        is_explained = zeros + shares[ONE_BIN] + missing > 1 - _MAX_SHORTFALL * noise_sd
    could_hide_values = noise_sd > _SHARP_NOISE_SD and not is_explained
    if column.scale is not None or max(zeros, ones) < _CLEAR_ANYWHERE * noise_sd or could_hide_values:
        return Estimate(column, is_final=False)
    indicator = Column(index=column.index, centre=ones / (zeros + ones), status=Status.INDICATOR)
    return Estimate(indicator, is_final=True)


def _keep_clear(shares: Values, noise_sd: float) -> Values:
    return np.where(shares > _CLEAR_IF_PLAUSIBLE * noise_sd, shares, 0.0)


def _select_knots(shares: Values, noise_sd: float, scale: float | None) -> Values:
    """Return the shares within the windows that count, and 0 elsewhere. The clearest window is taken first."""
    windows = _list_windows()
    thresholds = np.full(len(windows.sizes), _CLEAR_ANYWHERE)
    low, high = _PLAUSIBLE_FACTORS
    if scale is not None:
        thresholds[windows.largest > high * scale] = _CLEAR_IF_FAR
        thresholds[(windows.largest >= low * scale) & (windows.largest <= high * scale)] = _CLEAR_IF_PLAUSIBLE

    remaining = np.append(shares, 0.0)  # the last element pads the windows
    selected = np.zeros_like(remaining)
    while True:
        scores = remaining[windows.knots].sum(axis=1) / (noise_sd * np.sqrt(windows.sizes))
        is_clear = scores > thresholds
        if not is_clear.any():
            return selected[:-1].clip(min=0)
        best = np.where(is_clear, scores, 0.0).argmax()
        knots = windows.knots[best]
        selected[knots] += remaining[knots]
        remaining[knots] = 0
        ratios = windows.largest / windows.largest[best]
        if scale is None:
            scale = windows.largest[best]
            thresholds[ratios > high] = _CLEAR_IF_FAR
        thresholds[(ratios >= _ADJACENT_FACTOR) & (ratios <= 1)] = _CLEAR_IF_ADJACENT


class _Windows(NamedTuple):
    """All runs of neighbouring magnitudes, on either side of the centre or on both.

    Attributes:
        knots: each window's indices, padded with len(KNOTS).
        sizes, largest: each window's number of knots, and its largest magnitude.
    """

    knots: NDArray[np.int64]
    sizes: NDArray[np.int64]
    largest: Values


@cache
def _list_windows() -> _Windows:
    middle = len(MAGNITUDES)
    windows = []
    for width in range(1, _MAX_WIDTH + 1):
        for first in range(1, middle - width + 2):
            distances = range(first, first + width)
            above = [middle + distance for distance in distances]
            below = [middle - distance for distance in distances]
            windows += [above, below, above + below]
    padded = [window + [len(KNOTS)] * (2 * _MAX_WIDTH - len(window)) for window in windows]
    largest = [abs(KNOTS[window[-1]]) for window in windows]
    return _Windows(np.array(padded), np.array([len(window) for window in windows]), np.array(largest))
