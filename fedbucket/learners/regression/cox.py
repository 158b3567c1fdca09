"""Cox's partial likelihood of one site, which is one stratum.

Its sums run over risk sets, so one row's effect on them has no useful bound: it serves only fits without noise. Ties
follow Efron (1977) or Breslow (1974), and score residuals Therneau and Grambsch, "Modeling Survival Data" (2000), 4.5.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.concordance import count_concordant
from fedbucket.tables.rows.encoding import Floats

_LOG_SPAN = 600.0  # of the relative hazards in one stratum, so that none rounds to 0


class PartialLikelihood(NamedTuple):
    """The logarithm, the information matrix, and each row's score residual, which add up to the gradient."""

    value: float
    information: Floats
    scores: Floats


def partial_likelihood(
    matrix: Floats, times: Floats, events: Floats, weights: Floats, efron: bool
) -> PartialLikelihood:
    """Return the partial likelihood at the coefficients `weights`, for inputs of shape (n, terms)."""
    died = np.flatnonzero(events)
    if not len(died):
        return PartialLikelihood(0.0, np.zeros((len(weights), len(weights))), np.zeros_like(matrix))
    matrix = matrix - matrix.mean(axis=0)  # the likelihood is the same, and its differences cancel less
    linear = matrix @ weights
    linear = np.maximum(linear - linear.max(), -_LOG_SPAN)
    hazards = np.exp(linear)
    died = died[np.argsort(times[died], kind="stable")]
    moments, group, ties = np.unique(times[died], return_inverse=True, return_counts=True)
    starts = np.cumsum(ties) - ties
    fraction = np.zeros(len(died))  # of the tied events that have left the risk set
    if efron:
        fraction = (np.arange(len(died)) - starts[group]) / ties[group]
    passed = np.searchsorted(moments, times, "right")  # how many event times a row was at risk for

    weighted = np.column_stack([hazards, hazards[:, None] * matrix])
    at_risk = np.cumsum(_sum_by(passed, weighted, len(moments) + 1)[:0:-1], axis=0)[::-1]
    totals = at_risk[group] - fraction[:, None] * np.add.reduceat(weighted[died], starts)[group]
    means = totals[:, 1:] / totals[:, :1]

    steps = np.column_stack([np.ones(len(died)), means]) / totals[:, :1]  # of the cumulative hazard, and times the mean
    cumulative = np.vstack([np.zeros(steps.shape[1]), np.cumsum(np.add.reduceat(steps, starts), axis=0)])[passed]
    cumulative[died] -= np.add.reduceat(fraction[:, None] * steps, starts)[group]
    expected = hazards[:, None] * cumulative
    scores = expected[:, 1:] - expected[:, :1] * matrix
    scores[died] += matrix[died] - (np.add.reduceat(means, starts) / ties[:, None])[group]
    information = matrix.T @ (expected[:, :1] * matrix) - means.T @ means
    return PartialLikelihood(float(linear[died].sum() - np.log(totals[:, 0]).sum()), information, scores)


def baseline_hazard(linear: Floats, times: Floats, events: Floats, horizon: float) -> float:
    """Return Breslow's cumulative hazard at `horizon` of a row whose linear predictor is 0."""
    order = np.argsort(times)
    at_risk = np.cumsum(np.exp(linear[order])[::-1])[::-1]
    return float((1 / at_risk[np.searchsorted(times[order], times[(events > 0) & (times <= horizon)])]).sum())


def concordance(risks: Floats, times: Floats, events: Floats) -> float:
    """Return Harrell's C: how often the earlier event of two rows has the higher risk; NaN without such pairs."""
    agreeing, pairs, _ = count_concordant(risks, times, events)
    return agreeing / pairs if pairs else float("nan")


def _sum_by(groups: NDArray[np.intp], values: Floats, count: int) -> Floats:
    return np.column_stack([np.bincount(groups, column, count) for column in values.T])
