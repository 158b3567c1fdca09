"""The calibration rounds of the classifier on embeddings. `HeadLearner` runs them after the fit.

The fit clips residuals, which makes the classifier overconfident and lowers a rare class's probability. Calibration
multiplies all scores by one factor, whose logarithm is stored as `log_scale`, and adds one bias per class.

A row's *confidence* is its largest probability. The factor makes the mean confidence match the accuracy. Each bias
makes a class's mean probability match its frequency.

Both updates are scaled by a Kalman gain, so they move less when the noise is large.
"""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.sums import State, Total
from fedbucket.table_models.encoder.state import HeadState
from fedbucket.tables.rows.encoding import Floats

# These weights keep a row's vector (see `sum_rows`) within norm 1. Let q = Σp² over the row's probabilities p.
# Unweighted, the squared norms are at most 1 for the confidence gap, 1 + q for the residuals, and (1 − q)/4 for the
# slopes p·(1 − p), which add up to 1 − q and are each at most 1/4. Weighted, the squared norms add up to at most
# 0.3 + 0.275·(1 + q) + 1.2·(1 − q)/4 ≤ 0.875.
_GAP_WEIGHT = math.sqrt(0.3)
_RESIDUAL_WEIGHT = math.sqrt(0.275)
_SLOPE_WEIGHT = math.sqrt(1.2)
_FIRST_FACTOR = 0.6  # the factor before the first calibration round
_FIRST_VARIANCE = 0.25  # the initial variance of the factor's logarithm
_DRIFT_VARIANCE = 0.02  # the Kalman filter's process noise: each round adds it to the variance of that logarithm
_CONFIDENCE_SLOPE = 0.2  # the assumed derivative of a row's confidence with respect to the factor's logarithm
_BIAS_VARIANCE = 0.25  # the prior variance of a bias's error
_LONGEST_STEP = 1.0  # limits one round's change of a bias, and of the factor's logarithm


def size(classes: int) -> int:
    """Return the number of elements in a round's sum."""
    return 1 + 2 * classes  # the confidence gap, and each class's residual and slope


def initial_state(classes: int) -> State:
    """Return the tensors before the first round."""
    return {
        "model.log_scale": np.array([math.log(_FIRST_FACTOR)]),
        "model.bias": np.zeros(classes),
        "calibrate.variance": np.array([_FIRST_VARIANCE]),
    }


def sum_rows(risks: Floats, targets: NDArray[Any], weights: Floats) -> Floats:
    """Return the rows' weighted sum for a calibration round, shape (1 + 2·classes,).

    The first element is the confidence gap: the largest probability, minus 1 if that class is the true one. The
    residuals of all classes follow, and then their slopes: each residual's derivative with respect to its class's bias.

    Args:
        risks: the predicted class probabilities, shape (n, classes).
    """
    is_correct = risks.argmax(axis=1) == targets
    one_hot_targets = np.arange(risks.shape[1]) == targets[:, None]
    gaps = risks.max(axis=1) - is_correct
    residuals = risks - one_hot_targets
    contributions: Floats = np.column_stack(
        [_GAP_WEIGHT * gaps, _RESIDUAL_WEIGHT * residuals, _SLOPE_WEIGHT * risks * (1 - risks)]
    )
    sums: Floats = weights @ contributions
    return sums


def step(state: State, total: Total, rows: float) -> State:
    """Return the updated factor and biases. `rows` is the estimated number of rows in `total`."""
    current = HeadState(state)
    gap = total.values[0] / _GAP_WEIGHT
    variance = max(current.log_scale_variance, _DRIFT_VARIANCE)  # only a guard: no step stores a smaller variance
    # A Kalman update. The measurement is gap / gap_slope, which estimates the error in the factor's logarithm.
    gap_slope = _CONFIDENCE_SLOPE * rows
    gap_noise_sd = total.noise_sd / _GAP_WEIGHT
    measurement_variance = (gap_noise_sd / gap_slope) ** 2
    gain = variance / (variance + measurement_variance)
    log_scale_step = np.clip(gain * gap / gap_slope, -_LONGEST_STEP, _LONGEST_STEP)
    return {
        "model.log_scale": np.array([current.log_scale - log_scale_step]),
        "model.bias": current.bias - _compute_bias_steps(total),
        "calibrate.variance": np.array([variance * (1 - gain) + _DRIFT_VARIANCE]),
    }


def _compute_bias_steps(total: Total) -> Floats:
    """Return a damped Newton step for each class's bias, shape (classes,)."""
    residual_sums, slope_sums = total.values[1:].reshape(2, -1)
    classes = len(slope_sums)
    residuals = residual_sums / _RESIDUAL_WEIGHT
    # Overstate each slope by its noise's standard deviation plus 1. A slope that is too small would lengthen the step.
    slopes = np.maximum(slope_sums / _SLOPE_WEIGHT, 0) + total.noise_sd / _SLOPE_WEIGHT + 1
    # Add the privacy noise and the sampling variance. The latter is Σ p·(1 − p), the same sum as the slope.
    residual_variances = (total.noise_sd / _RESIDUAL_WEIGHT) ** 2 + slopes
    centred_residuals = residuals - residuals.mean()  # without noise, the classes' residuals add up to 0
    # The Newton step, residual / slope, times the Kalman gain for a measurement of variance residual_variance / slope².
    damped_steps = centred_residuals * slopes / (slopes**2 + residual_variances / _BIAS_VARIANCE)
    # All biases move at once, and lowering one class raises the others. Shorten the steps, or they would overshoot.
    steps: Floats = damped_steps * (classes - 1) / classes
    return np.clip(steps, -_LONGEST_STEP, _LONGEST_STEP)
