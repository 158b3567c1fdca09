"""The *level rounds* of a private classifier, which move its intercepts until each class's risks add up to its rows.

A private fit floors its curvature and weights its rows, so it can predict a rare class far too often or too rarely. A
level round releases only two sums per class, which stay precise with a small part of the budget.
"""

import math

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import SumRound
from fedbucket.table_models.additive.nodes import terms_of
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

LEVEL = "level"
LAST_LEVEL = "level.last"  # the tensor with the last completed level round's noise, and its classes' mean variance
_ROUND_SHARES = (0.3, 0.7)  # the first round takes the long step, and the second the precise one
# With q = Σp², a row's residuals have a squared norm of at most 1 + q, and its variances p(1 − p) of at most
# (1 − q) / 4. These weights therefore keep the row's norm at most 1.
_RESIDUAL_WEIGHT = math.sqrt(0.5)
_VARIANCE_WEIGHT = math.sqrt(2)
_DAMPING_SDS = 2.0  # added to each variance, which shortens the step of a class that hardly stands out of the noise
_SMALLEST_VARIANCE = 1e-9  # prevents a division by 0
_FACTOR_LIMITS = (0.2, 5.0)  # how far one round may rescale a class's odds
_LARGEST_ERROR = 0.2  # relative to the rarer class's total


def plan_class_levels(classes: int, share: float) -> tuple[SumRound, ...]:
    """Return the rounds, which together spend `share` of the budget."""
    return tuple(SumRound(LEVEL, 2 * classes, share * part) for part in _ROUND_SHARES)


def sum_class_levels(probabilities: Floats, targets: NDArray[np.int64], weights: Floats) -> Floats:
    """Return each class's weighted sum of residuals, followed by its sum of variances.

    Args:
        probabilities: the predicted ones, shape (n, classes).
    """
    is_own_class = targets[:, None] == np.arange(probabilities.shape[1])
    residuals = weights @ (is_own_class - probabilities)
    variances = weights @ (probabilities * (1 - probabilities))
    return np.concatenate([_RESIDUAL_WEIGHT * residuals, _VARIANCE_WEIGHT * variances])


def step_class_levels(state: State, total: Total) -> State:
    """Return the intercepts after a level round. They also apply to sites that did not answer."""
    residual_sums, variance_sums = np.split(total.values, 2)
    residuals = residual_sums / _RESIDUAL_WEIGHT
    variances = np.maximum(variance_sums / _VARIANCE_WEIGHT, _SMALLEST_VARIANCE) + _DAMPING_SDS * total.noise_sd
    # Small risks grow in proportion to their odds, so a factor fits them better than Newton's step does.
    factors = np.clip(1 + residuals / variances, *_FACTOR_LIMITS)
    # Classes take their risk from each other, so two that share most of the variance each go half of the way.
    shifts = (1 - variances / variances.sum()) * np.log(factors)

    intercept = AdditiveState(state).intercept
    if len(intercept) == 1:  # the log-odds of the second of two classes
        shifts = np.diff(shifts)
    mean_variance = variance_sums.mean() / _VARIANCE_WEIGHT
    return {"model.intercept": intercept + shifts, LAST_LEVEL: np.array([total.noise_sd, mean_variance])}


def hides_rarer_class(table: Table, state: State) -> bool:
    """Return whether the noise hides the total of the rarer of two classes, on which every predicted risk depends."""
    if len(table.classes) != 2 or LAST_LEVEL not in state:
        return False
    target = terms_of(table)[-1]
    class_rows = AdditiveState(state).mass[target.nodes][:-1]  # the last node is for values that are not a class
    noise_sd, variance = state[LAST_LEVEL]
    # The variance is precise, but far below the class's rows if the predictions are sharp. The count is noisy.
    rarer_rows = max(variance, class_rows.min())
    # Both classes' residuals measure that total, so together they have the noise of one unweighted sum.
    return bool(noise_sd > _LARGEST_ERROR * rarer_rows)
