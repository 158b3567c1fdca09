"""Calibration of the scores, by one factor and one bias per class.

Clipped residuals make the scores too sharp, and understate a rare class. The factor brings the mean confidence to the
accuracy, and each bias brings a class's mean probability to its frequency. Kalman gains damp both by the noise.
"""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.sums import State, Total
from fedbucket.tables.rows.encoding import Floats

# Weights in a row's vector. Its gap has a square of at most 1, its residual of 2, and its slopes of 1/8.
_GAP = math.sqrt(0.3)
_RESIDUAL = math.sqrt(0.55 / 2)
_SLOPE = math.sqrt(0.15 * 8)
_FIRST_SCALE = 0.6
_FIRST_VARIANCE, _DRIFT = 0.25, 0.02  # of the factor's logarithm
_BIAS_VARIANCE = 0.25
_LONGEST_STEP = 1.0


def size(classes: int) -> int:
    """Return the number of elements in a round's sum."""
    return 1 + 2 * classes


def initial_state(classes: int) -> State:
    """Return the tensors before the first round."""
    return {
        "model.log_scale": np.array([math.log(_FIRST_SCALE)]),
        "model.bias": np.zeros(classes),
        "calibrate.variance": np.array([_FIRST_VARIANCE]),
    }


def sum_rows(risks: Floats, targets: NDArray[Any], weights: Floats) -> Floats:
    """Return the sums of confidence minus correctness and, by class, of the residuals and their slopes in the bias."""
    gaps = risks.max(axis=1) - (risks.argmax(axis=1) == targets)
    residuals = risks - (np.arange(risks.shape[1]) == targets[:, None])
    contributions: Floats = np.column_stack([_GAP * gaps, _RESIDUAL * residuals, _SLOPE * risks * (1 - risks)])
    return weights @ contributions


def step(state: State, total: Total, rows: float) -> State:
    """Return the factor and the biases after a round over about so many rows."""
    gap = total.values[0] / _GAP
    (residuals, slopes) = total.values[1:].reshape(2, -1) / [[_RESIDUAL], [_SLOPE]]
    classes = len(slopes)
    variance = max(float(state["calibrate.variance"][0]), _DRIFT)
    slopes = np.maximum(slopes, 0) + total.noise_sd / _SLOPE + 1
    noise = (total.noise_sd / _RESIDUAL) ** 2 + slopes  # the second term is the sampling variance
    shifts = (residuals - residuals.mean()) * slopes / (slopes**2 + noise / _BIAS_VARIANCE) * (classes - 1) / classes
    sharpening = 0.2 * rows  # the rise of the summed confidence with the factor's logarithm
    gain = variance / (variance + (total.noise_sd / _GAP / sharpening) ** 2)
    return {
        "model.log_scale": state["model.log_scale"] - np.clip(gain * gap / sharpening, -_LONGEST_STEP, _LONGEST_STEP),
        "model.bias": state["model.bias"] - np.clip(shifts, -_LONGEST_STEP, _LONGEST_STEP),
        "calibrate.variance": np.array([variance * (1 - gain) + _DRIFT]),
    }
