"""Validate survival predictions: compare the predicted risk up to a horizon with the Kaplan-Meier estimate.

Each site calls `SurvivalSums.measure`, and the coordinator calls `report` on the total. A *risk group* has the rows
whose predicted risk lies between two neighbouring thresholds. Counts are floats, so `count < 0.5` tests for zero.
"""

import math
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from fedbucket.learners.evaluation.figures import TOO_FEW, TOO_WIDE
from fedbucket.learners.results.few_events import estimate_share, widen_auc
from fedbucket.learners.results.intervals import (
    Estimate,
    Z,
    estimate_from_bounds,
    estimate_from_sd,
    estimate_ratio,
    find_selection_factor,
)
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State, Total
from fedbucket.table_models.evaluation.concordance import count_concordant
from fedbucket.table_models.validation.outcomes import (
    FEW_SURVIVORS,
    Figure,
    Findings,
    OutcomeSums,
    PredictionGroup,
    compare_events,
)
from fedbucket.table_models.validation.predictions import event_of
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# The number of time intervals up to the horizon, with and without differential privacy.
_NOISED_INTERVALS = 3
_EXACT_INTERVALS = 2048
# The weights of the two parts of a row's vector. Their squares add up to 1, so the vector's norm is at most 1.
_COUNTS_WEIGHT = math.sqrt(0.9)
_RISKS_WEIGHT = math.sqrt(0.1)
_PAIR_UNIT = 2.0**20  # pair counts are divided by this, so that secure aggregation cannot overflow
_VARIANCE_UNIT = _PAIR_UNIT**1.5  # the pairs grow with rows², and their variance with rows³
_SIGNIFICANT_SDS = 3.5  # each interval's survivors must exceed this many standard deviations of noise
_MAX_WIDTH = 0.6  # a predicted risk or a risk group is withheld if its confidence interval is wider than this
_PRIOR_EVENTS = 3.0  # the weight of the prior in `_count_effective_rows`, in events
_NOT_FOLLOWED = "nobody is followed up to the horizon"


class _Risk(NamedTuple):
    """A Kaplan-Meier risk, and the uncensored sample that would estimate it equally precisely.

    Attributes:
        events: the events in that sample. Their `error` covers the privacy noise, but not sampling.
        rows: the size of that sample.
    """

    risk: Estimate
    events: Estimate
    rows: float


class SurvivalSums(OutcomeSums):
    """The sums for a survival outcome.

    A sum has these parts, in order:

    1. For each risk group: the events per time interval, the censorings per interval, and the number of rows that
       reach the horizon.
    2. For each risk group: the sum of its predictions, as offsets from the middle of the group.
    3. Only without differential privacy: the numbers of concordant and of comparable pairs, and a variance.
    """

    def __init__(self, table: Table, is_noised: bool) -> None:
        super().__init__(table, is_noised)
        self._intervals = _NOISED_INTERVALS if is_noised else _EXACT_INTERVALS
        self._group_edges = np.array([0.0, *self.section.thresholds, 1.0])
        self._middles = (self._group_edges[1:] + self._group_edges[:-1]) / 2
        self._radii = np.maximum(np.diff(self._group_edges) / 2, 1e-12)  # above 0, as offsets are divided by them
        self._shape = (len(self._middles), 2 * self._intervals + 1)  # (risk groups, cells per group)
        concordance_size = 0 if is_noised else 3  # the length of the result of `count_pairs`
        self.size = math.prod(self._shape) + len(self._middles) + concordance_size

    def measure(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        """Return the sum of the only round, with the parts that the class's docstring lists."""
        risks = np.clip(np.nan_to_num(predictions[:, 0]), 0, 1)
        horizon = float(self.section.horizon or 1)  # never None here: the settings require it with `time`
        times = rows.values[str(self.section.time)]
        has_event = rows.values[self.table.target] == event_of(self.table)

        groups = np.searchsorted(self._group_edges[1:-1], risks, "right")
        interval_edges = np.linspace(0, horizon, self._intervals + 1)
        intervals = np.searchsorted(interval_edges[1:-1], times)
        reaches_horizon = (times > horizon) | ((times == horizon) & ~has_event)
        # A group's cells are its events by interval, its censored rows by interval, and the rows at the horizon.
        cells_before_horizon = np.where(has_event, intervals, self._intervals + intervals)
        cells = np.where(reaches_horizon, 2 * self._intervals, cells_before_horizon)
        cells_per_group = self._shape[1]
        flat_indices = groups * cells_per_group + cells
        counts = np.bincount(flat_indices, weights=rows.weights, minlength=math.prod(self._shape))

        # A prediction is sent as its offset from the middle of its risk group, scaled to −1…1.
        offsets = np.clip((risks - self._middles[groups]) / self._radii[groups], -1, 1)
        sums = [
            _COUNTS_WEIGHT * counts,
            _RISKS_WEIGHT * np.bincount(groups, weights=offsets * rows.weights, minlength=len(self._middles)),
        ]
        if self.is_noised:
            return np.concatenate(sums)
        return np.concatenate([*sums, self.count_pairs(risks, rows)])

    def count_pairs(self, risks: Floats, rows: Columns) -> Floats:
        """Return the concordance part of a sum without noise. It depends only on the ranking of `risks`."""
        has_event = rows.values[self.table.target] == event_of(self.table)
        concordant, pairs, variance = count_concordant(risks, rows.values[str(self.section.time)], has_event)
        return np.array([concordant / _PAIR_UNIT, pairs / _PAIR_UNIT, variance / _VARIANCE_UNIT])

    def report(self, state: State, total: Total) -> Findings:
        """Return the observed and predicted risk, their ratio, the calibration and, without noise, the concordance."""
        part_ends = np.cumsum([math.prod(self._shape), len(self._middles)])
        cells, offsets, concordance_sums = np.split(total.values, part_ends)
        counts = (cells / _COUNTS_WEIGHT).reshape(self._shape)
        noise_sd = total.noise_sd / _COUNTS_WEIGHT
        group_offsets = self._radii * offsets / _RISKS_WEIGHT  # undo the scaling and the weight of `measure`

        # Adding up the risk groups also adds up the variances of their noise.
        observed = self._estimate_risk(counts.sum(axis=0), noise_sd * math.sqrt(len(counts)))
        # The mean prediction is (Σ group's middle × group's rows + Σ offsets) / all rows.
        offset_sd = float(np.linalg.norm(self._radii)) * total.noise_sd / _RISKS_WEIGHT
        offset = estimate_from_sd(float(group_offsets.sum()), offset_sd)
        variances = np.full(counts.shape, noise_sd**2)
        expected = estimate_ratio(
            above=self._middles[:, None],  # each count's weight in the numerator
            below=np.ones(counts.shape),  # and in the denominator
            counts=counts,
            variances=variances,
            added=offset,
            sampled=True,  # include the sampling error
        )
        ratio, poolable = _compare_risks(observed, expected)
        figures: dict[str, Figure] = {
            "observed_risk": observed if isinstance(observed, str) else observed.risk,
            "predicted_risk": _unless_wide(expected.within(0, 1), _MAX_WIDTH) if expected else TOO_FEW,
            "observed_over_expected": ratio,
        }
        if not self.is_noised:
            units = [_PAIR_UNIT, _PAIR_UNIT, _VARIANCE_UNIT]
            concordant, comparable, variance = (concordance_sums * units).tolist()
            events = float(counts[:, : self._intervals].sum())
            figures["concordance"] = _estimate_concordance(
                concordant, comparable, variance, events, float(counts.sum())
            )

        rows = estimate_from_sd(float(counts.sum()), noise_sd * math.sqrt(counts.size))
        return Findings(rows, figures, self._list_risk_groups(counts, group_offsets, noise_sd), poolable=poolable)

    def _list_risk_groups(self, counts: Floats, offsets: Floats, noise_sd: float) -> tuple[PredictionGroup, ...]:
        """Return the points of the calibration curve whose observed risk is precise enough."""
        groups = []
        for index, (low, high) in enumerate(pairwise(self._group_edges.tolist())):
            observed = self._estimate_risk(counts[index], noise_sd)
            if isinstance(observed, str) or _unless_wide(observed.risk, _MAX_WIDTH) == TOO_WIDE:
                continue
            rows = counts[index].sum()
            predicted = np.clip((low + high) / 2 + offsets[index] / rows, low, high)
            groups.append(PredictionGroup(low, high, float(rows), float(predicted), observed.risk))
        return tuple(groups)

    def _estimate_risk(self, counts: Floats, noise_sd: float) -> _Risk | str:
        """Return the Kaplan-Meier risk at the horizon, or the reason why it is withheld.

        The privacy noise is propagated by the delta method. A private study has only a few long intervals, so a
        censored row counts as at risk for half of its interval.

        Args:
            counts: the events per interval, the censorings per interval, and the rows that reach the horizon.
            noise_sd: the standard deviation of each count's noise.
        """
        events = counts[: self._intervals]
        censored = counts[self._intervals : -1]
        reached = float(counts[-1])
        censoring_discount = 0.5 if self.is_noised else 0.0
        exits_from_here_on = np.cumsum((events + censored)[::-1])[::-1]
        at_risk = exits_from_here_on + reached - censoring_discount * censored
        survivors = at_risk - events

        if at_risk[0] < 0.5:  # there are no rows
            return TOO_FEW
        if self.is_noised and survivors.min() <= _SIGNIFICANT_SDS * noise_sd:
            # Noise hides the survivors. Report whether that is because most rows have the event, or rows are few.
            noise_threshold = _SIGNIFICANT_SDS * noise_sd * math.sqrt(len(events))
            has_mostly_events = events.sum() > max(at_risk[0] / 2, noise_threshold)
            return FEW_SURVIVORS if has_mostly_events else TOO_FEW
        # If no row reaches the horizon, the risk is known only if survival has already fallen to 0.
        if not self.is_noised and reached < 0.5:
            last = np.flatnonzero(at_risk > 0.5)[-1]
            if events[last] > at_risk[last] - 0.5:  # the last rows at risk all had the event
                return _risk_with_interval(risk=1.0, rows=float(events.sum()), extra_sd=0.0)
            return _NOT_FOLLOWED

        survival = float(np.prod(1 - events / at_risk))
        error = 0.0
        if self.is_noised:
            greenwood_terms = events / (at_risk * survivors)
            cumulative = np.cumsum(greenwood_terms)
            # The derivatives of log(survival) = Σ log(survivors / at_risk) with respect to `events`, `censored` and
            # `reached`. One more row adds 1 / survivors − 1 / at_risk, the Greenwood term, for each interval that it
            # survives. `cumulative` also has the whole term of the row's last interval, so subtract the excess.
            by_event = cumulative - 1 / survivors  # the row is at risk in that interval, but is not a survivor
            by_censored = cumulative - censoring_discount * greenwood_terms  # the row counts for half of that interval
            by_reached = cumulative[-1:]  # the row survives every interval
            slopes = survival * np.concatenate([by_event, by_censored, by_reached])
            # A risk is reported only if the survivors clearly exceed the noise. Widen the error for that selection.
            selection_factor = find_selection_factor(float(survivors.min()) / noise_sd)
            noise_error = selection_factor * noise_sd * float(np.linalg.norm(slopes))
            # The order of events and censorings within an interval is unknown, so the discount of ½ could be 0 or 1.
            # The resulting range of log(survival) is taken as four standard deviations, two on each side.
            log_survival_range = float(np.abs(greenwood_terms * censored).sum())
            ordering_error = survival * log_survival_range / 4
            error = math.hypot(noise_error, ordering_error)
        effective_rows = _count_effective_rows(np.maximum(events, 0), at_risk)
        return _risk_with_interval(1 - survival, effective_rows, error)


def _count_effective_rows(events: Floats, at_risk: Floats) -> float:
    """Return the size of an uncensored sample whose binomial variance equals Greenwood's variance.

    Greenwood's variance depends on when the events occur, so it is unreliable if events are few. The result is
    therefore averaged with a prior in which events are equally likely at all times.
    """
    survivals = np.cumprod(1 - events / at_risk)
    # Without censoring, at_risk / (survival at the interval's start) is the sample size in every interval. Censoring
    # lowers this ratio over time. The prior is its harmonic mean over the intervals.
    survivals_at_start = np.append(1.0, survivals[:-1])
    prior_rows = 1 / float(np.mean(survivals_at_start / at_risk))
    event_count = float(events.sum())
    greenwood = float((events / (at_risk * (at_risk - events))).sum())
    if event_count < 0.5:  # without events, Greenwood's variance is 0 and implies no sample size
        return prior_rows
    # Solve S(1 − S) / rows = S²·greenwood for the rows, where S is the survival at the horizon.
    observed_rows = float((1 - survivals[-1]) / (survivals[-1] * greenwood))
    return (event_count * observed_rows + _PRIOR_EVENTS * prior_rows) / (event_count + _PRIOR_EVENTS)


def _risk_with_interval(risk: float, rows: float, extra_sd: float) -> _Risk | str:
    """Return a risk with Wilson's interval for `rows` rows, widened by `extra_sd`: the error not due to sampling."""
    risk = min(max(risk, 0.0), 1.0)
    exact_events = estimate_from_sd(risk * rows, 0.0)
    exact_non_events = estimate_from_sd((1 - risk) * rows, 0.0)
    sampled = estimate_share(exact_events, exact_non_events)
    if sampled is None:
        return TOO_FEW
    low, high = sampled.ends
    below = math.hypot(low - risk, Z * extra_sd)
    above = math.hypot(high - risk, Z * extra_sd)
    estimate = estimate_from_bounds(risk, max(risk - below, 0.0), min(risk + above, 1.0))
    return _Risk(estimate, estimate_from_sd(risk * rows, extra_sd * rows), rows)


def _unless_wide(estimate: Estimate, widest: float) -> Figure:
    if estimate.width <= widest:
        return estimate
    return TOO_WIDE


def _compare_risks(observed: _Risk | str, expected: Estimate | None) -> tuple[Figure, dict[str, Estimate]]:
    """Return the ratio of observed to expected risk, and its approximation for pooling over sites."""
    if isinstance(observed, str):
        return observed, {}
    if expected is None:
        return TOO_FEW, {}
    rows = observed.rows
    low, high = expected.ends
    expected_events = estimate_from_bounds(rows * expected.value, rows * low, rows * high)
    return compare_events(observed.events, expected_events, rows)


def _estimate_concordance(concordant: float, pairs: float, variance: float, events: float, rows: float) -> Figure:
    """Return Harrell's concordance.

    Args:
        events, rows: the counts of the Kaplan-Meier estimate, which are used to widen the interval if events are few.
            Both are 0 at a site that gave only the concordance.
    """
    if pairs < 0.5:
        return "no pair of rows can be compared"
    # Add the largest variance of a single pair, so that a perfect ranking does not look certain.
    concordant_sd = math.sqrt(max(variance, 0) + 0.25)
    concordance = estimate_from_sd(concordant / pairs, concordant_sd / pairs).within(0, 1)
    if rows < 0.5:  # there are no Kaplan-Meier counts by which to widen the interval
        return concordance
    # Widen the interval like that of an AUC with events × non_events = pairs. `events` stops at the horizon, but the
    # pairs include later events. An event is in at most `rows` pairs, so there are at least pairs / rows events in all.
    all_events = max(events, pairs / rows)
    implied_non_events = pairs / all_events
    # An AUC is also uncertain if non-events are few. The concordance is not, because it compares events with later
    # events too. So count at least as many non-events as events.
    non_events = max(implied_non_events, all_events)
    return widen_auc(concordance, all_events, non_events)
