"""Cox's partial likelihood of one site's rows. The model is stratified by site, with a baseline hazard per site.

The likelihood sums over risk sets, so one row's effect on it has no useful bound. It is therefore used only without
differential privacy. Ties are handled as in Efron (1977) or Breslow (1974). Score residuals follow Therneau and
Grambsch, "Modeling Survival Data" (2000), section 4.5.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.table_models.evaluation.concordance import count_concordant
from fedbucket.tables.rows.encoding import Floats

_LOG_SPAN = 600.0  # the widest range of log hazards in one stratum, so that no hazard rounds to 0


class PartialLikelihood(NamedTuple):
    """The log partial likelihood, the information matrix, and the rows' score residuals, which sum to the gradient."""

    value: float
    information: Floats
    scores: Floats


def partial_likelihood(
    matrix: Floats, times: Floats, events: Floats, weights: Floats, efron: bool
) -> PartialLikelihood:
    """Return the partial likelihood at the coefficients `weights`, for inputs of shape (n, terms)."""
    event_rows = np.flatnonzero(events)
    if not len(event_rows):
        return PartialLikelihood(0.0, np.zeros((len(weights), len(weights))), np.zeros_like(matrix))
    matrix = matrix - matrix.mean(axis=0)  # centring leaves the likelihood unchanged, and reduces cancellation error
    linear = matrix @ weights
    # Only ratios of hazards matter, so the largest hazard is scaled to 1, which prevents overflow.
    log_hazards = np.maximum(linear - linear.max(), -_LOG_SPAN)
    hazards = np.exp(log_hazards)

    # Sort the events by time, and group the tied ones. `group` has each event's index in `event_times`.
    event_rows = event_rows[np.argsort(times[event_rows], kind="stable")]
    event_times, group, group_sizes = np.unique(times[event_rows], return_inverse=True, return_counts=True)
    group_starts = np.cumsum(group_sizes) - group_sizes
    # Efron's correction: the share of each event's tied group that has already left the risk set. Breslow uses 0.
    departed = np.zeros(len(event_rows))
    if efron:
        earlier_in_group = np.arange(len(event_rows)) - group_starts[group]
        departed = earlier_in_group / group_sizes[group]
    # Number the event times from 1, and find the last at which each row is at risk: 0 if it was censored before all.
    last_time_number = np.searchsorted(event_times, times, "right")

    def sum_ties(by_event: Floats) -> Floats:
        return np.add.reduceat(by_event, group_starts)

    # Sum the hazard (S₀, column 0) and the hazard times the inputs (S₁) over each event's risk set.
    weighted = np.column_stack([hazards, hazards[:, None] * matrix])
    by_last_time = _sum_by(last_time_number, weighted, len(event_times) + 1)
    at_risk = _sum_from_end(by_last_time[1:])  # the rows with the number 0 are in no risk set
    tied_totals = sum_ties(weighted[event_rows])
    totals = at_risk[group] - departed[:, None] * tied_totals[group]
    s0 = totals[:, :1]
    s1 = totals[:, 1:]
    means = s1 / s0  # x̄, the hazard-weighted mean of the inputs in each event's risk set
    # Each event multiplies the likelihood by its row's hazard, divided by S₀.
    log_numerator = log_hazards[event_rows].sum()
    log_denominator = np.log(s0[:, 0]).sum()
    log_likelihood = float(log_numerator - log_denominator)

    # Accumulate the baseline hazard dΛ = 1 / S₀ (column 0) and x̄·dΛ over each row's time at risk.
    increments = np.column_stack([np.ones(len(event_rows)), means]) / s0
    before_first_event = np.zeros(increments.shape[1])
    by_time = np.vstack([before_first_event, np.cumsum(sum_ties(increments), axis=0)])
    cumulative = by_time[last_time_number]
    # At its own event time, a row is at risk only with the weight 1 − departed, so subtract the excess.
    cumulative[event_rows] -= sum_ties(departed[:, None] * increments)[group]
    expected = hazards[:, None] * cumulative
    expected_events = expected[:, :1]  # Σ hazard·dΛ
    expected_means = expected[:, 1:]  # Σ x̄·hazard·dΛ

    # A row's score residual is x − x̄ at its own event, if any, minus Σ (x − x̄)·hazard·dΛ over its time at risk.
    scores = expected_means - expected_events * matrix
    group_means = sum_ties(means) / group_sizes[:, None]
    scores[event_rows] += matrix[event_rows] - group_means[group]
    # Each event adds the inputs' covariance in its risk set: the hazard-weighted mean of xxᵀ, minus x̄x̄ᵀ.
    information = matrix.T @ (expected_events * matrix) - means.T @ means
    return PartialLikelihood(log_likelihood, information, scores)


def baseline_hazard(linear: Floats, times: Floats, events: Floats, horizon: float) -> float:
    """Return Breslow's cumulative hazard at `horizon` of a row whose linear predictor is 0."""
    order = np.argsort(times)
    hazards = np.exp(linear[order])
    hazard_at_risk = _sum_from_end(hazards)
    event_times = times[(events > 0) & (times <= horizon)]
    first_at_risk = np.searchsorted(times[order], event_times)
    return float((1 / hazard_at_risk[first_at_risk]).sum())


def concordance(risks: Floats, times: Floats, events: Floats) -> float:
    """Return Harrell's C: the share of comparable pairs in which the row with the earlier event has the higher risk.

    Returns NaN if no pair of rows is comparable.
    """
    concordant_pairs, pairs, _ = count_concordant(risks, times, events)
    return concordant_pairs / pairs if pairs else float("nan")


def _sum_from_end(values: Floats) -> Floats:
    """Return, for each row of `values`, the sum of that row and all later rows."""
    return np.cumsum(values[::-1], axis=0)[::-1]


def _sum_by(groups: NDArray[np.intp], values: Floats, count: int) -> Floats:
    """Sum the rows of `values` within each of `count` groups, giving shape (count, columns)."""
    return np.column_stack([np.bincount(groups, weights=column, minlength=count) for column in values.T])
