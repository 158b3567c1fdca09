"""The flow of rows: how many enter a result, and how many are left out for each reason.

The counts are appended to the sums of the fitting rounds, so they need no round and no budget of their own, and secure
aggregation shows only their totals. A left-out row adds 1 to the count of its reason, and nothing else. A used row adds
a small weight w to the count of used rows, and √(1 − w²) times its usual contribution to the fit. Either way, the row's
vector has an L2 norm of at most 1. If persons are the protected unit, the same holds for each person.

The fit and the evaluation each spend the whole budget, because they normally read different rows. But a row can be in
both. While its outcome is missing, the fitting rounds count it as left out. If the site then fills in the outcome, the
evaluation may read it as a held-out row. New studies (`table.holdout = "secret"`) therefore count a left-out row with
the weight √0.1 instead of 1, and multiply the evaluation's sums by √0.9. A row's privacy cost is proportional to the
square of its weight, so such a row spends at most 0.1 + 0.9 of the budget.
"""

import math
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import cached_property

import numpy as np

from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.state_view import Scalar, StateView
from fedbucket.protocol.absences import purpose_of
from fedbucket.protocol.sums import State, SumRound, Total
from fedbucket.table_models.sums.learner import ROW_NORM, SumLearner
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.left_out import LeftOut

# A row's fate is the reason why it was left out on reading, "incomplete" if the model cannot use it, or "used".
FATES = (*LeftOut._fields, "incomplete", "used")
FLOW = "flow.counts"  # shape (2, fates): the counts, and the standard deviation of their noise
# The share of the declared rows that the counted clients hold. It is 0 before the first count.
FLOW_COVERAGE = "flow.coverage"
_USED_SHARE_LIMITS = (0.005, 0.03)  # the range of w²
# The intended noise (standard deviation) in the count of used rows, as a share of the declared rows.
_USED_RELATIVE_NOISE = 0.02
_LEFT_OUT_SHARE = 0.1  # the share of the budget that counting a left-out row costs, with holdout = "secret"
_MAX_COUNT = 1e30  # keeps the counts finite, whatever a client sends


class FlowState(StateView):
    """The flow of rows in a global model."""

    coverage = Scalar(FLOW_COVERAGE)

    @property
    def counts(self) -> Floats:
        """The number of rows with each of `FATES`."""
        return self.tensors[FLOW][0, :]

    @property
    def noise_sds(self) -> Floats:
        """The standard deviation of each count's noise."""
        return self.tensors[FLOW][1, :]


class FlowCountingLearner(SumLearner):
    """Wraps a learner, and counts the flow of rows in its fitting rounds, or in its last round if it fits nothing.

    Args:
        usable_rows: selects the rows that the learner's fit uses. The decision on a row depends only on that row.
        counts_used: False for a learner that counts the used rows itself. With differential privacy, this wrapper then
            reports 0 used rows.
    """

    def __init__(self, learner: SumLearner, usable_rows: Callable[[Columns], Columns], counts_used: bool) -> None:
        super().__init__(learner.study)
        self.adds_up = learner.adds_up
        self.needs_all_rows = learner.needs_all_rows
        self.learner = learner
        self._usable_rows = usable_rows
        plan = learner.plan
        # If a study fits nothing, `purpose_of` gives "fitting" for its last round.
        self._counting_rounds = {round_ for round_ in range(len(plan)) if purpose_of(plan, round_) == "fitting"}

        self._count_weights = np.ones(len(FATES))
        self._fit_weight = 1.0  # √(1 − w²)
        self._held_out_weight = 1.0
        self._max_row_norm = 1.0  # with differential privacy, just below 1, as a margin for rounding
        if self.study.is_private:
            self._set_private_weights(counts_used)

    def _set_private_weights(self, counts_used: bool) -> None:
        """Set the weights that bound a row's contribution, as the module's docstring derives them."""
        used_share = 0.0
        if counts_used:
            # With the weight √share, the count's noise is about noise_sd / √share. Solve for the intended noise.
            needed_share = (self.study.noise_sd / (_USED_RELATIVE_NOISE * self.study.rows)) ** 2
            used_share = float(np.clip(needed_share, *_USED_SHARE_LIMITS))
        self._count_weights[FATES.index("used")] = math.sqrt(used_share)
        self._fit_weight = math.sqrt(1 - used_share)
        self._max_row_norm = ROW_NORM

        table = self.study.table
        if table.holdout == "secret" and any(planned.held_out for planned in self.learner.plan):
            self._held_out_weight = math.sqrt(1 - _LEFT_OUT_SHARE)
            for reason in LeftOut._fields:
                self._count_weights[FATES.index(reason)] = math.sqrt(_LEFT_OUT_SHARE)
            # In a study of images, a row without its image is "incomplete". It too may become a held-out row, once the
            # image arrives.
            if table.encoder is not None and table.person is None:
                self._count_weights[FATES.index("incomplete")] = math.sqrt(_LEFT_OUT_SHARE)

    def for_site(self, client: str) -> SumLearner:
        site_learner = copy(self)
        site_learner.learner = self.learner.for_site(client)
        return site_learner

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        rounds = list(self.learner.plan)
        for round_ in self._counting_rounds:
            planned = rounds[round_]
            # The parent checks an upload's norm against the number of rows that the site declared. That number may
            # omit the left-out rows, so `undeclared` exempts the counts from the check.
            rounds[round_] = replace(planned, size=planned.size + len(FATES), undeclared=len(FATES))
        return tuple(rounds)

    def initial_state(self) -> State:
        return {**self.learner.initial_state(), FLOW: np.zeros((2, len(FATES))), FLOW_COVERAGE: np.zeros(1)}

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        """Return the wrapped learner's weighted sum. A counting round appends the count of each of `FATES`."""
        state = _without_flow(self.sanitize(state))
        if self.plan[round_].held_out:
            return self._held_out_weight * self.learner.row_sum(round_, state, split)
        if round_ not in self._counting_rounds:
            return self.learner.row_sum(round_, state, split)

        # A study that validates an existing model also drops the rows that this model cannot score.
        usable = self.learner.select_scored(state, self._usable_rows(split.training))
        used = self._count_units(usable)
        incomplete = self._count_units(split.training) - used
        counts = np.array([*split.left_out, incomplete, used])
        if self.study.is_private:
            # "malformed" counts the skipped lines of the file. One record can span any number of lines, so the noise
            # could not hide its effect on this count. Send 0 instead.
            counts[FATES.index("malformed")] = 0
            split = Split(usable, split.held_out)  # the norm bound requires that unusable rows add nothing to the fit
        fit_sum = self._fit_weight * self.learner.row_sum(round_, state, split)
        return np.append(fit_sum, self._max_row_norm * self._count_weights * counts)

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        fit_size = self.learner.plan[round_].size
        fit_sum = total[:fit_size]
        counts = total[fit_size:]
        return np.append(self.learner.finish_sum(round_, fit_sum), counts)

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        state = self.sanitize(state)
        if total is not None and round_ in self._counting_rounds:
            state = {**state, **self.step(round_, state, total)}
            fit_total = replace(total, values=total.values[: -len(FATES)])
            total = _undo_weight(fit_total, self._fit_weight)
        elif total is not None and self.plan[round_].held_out:
            total = _undo_weight(total, self._held_out_weight)
        updates = self.learner.advance(round_, _without_flow(state), total)
        return self.sanitize({**state, **updates})

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        return self.row_sum(round_, state, Split(training=rows, held_out=rows))  # the round picks its part

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Return the updated counts.

        While all clients answer, the counts of successive rounds are averaged to lower the noise.
        """
        if total is None:
            return {}
        # Undo the weights. A count with the weight 0 holds only noise, so its scale is 0.
        is_counted = self._count_weights > 0
        scales = np.zeros(len(FATES))
        scales[is_counted] = 1 / (self._max_row_norm * self._count_weights[is_counted])
        counts = np.clip(total.values[-len(FATES) :], -_MAX_COUNT, _MAX_COUNT) * scales
        sds = total.noise_sd * scales

        previous = FlowState(state)
        if total.noise_sd and total.coverage == previous.coverage == 1:  # both counts include all sites
            # An inverse-variance mean. All fates have the same ratio of variances, so the first gives the weight.
            previous_variance = previous.noise_sds[0] ** 2
            weight = previous_variance / (previous_variance + sds[0] ** 2)
            counts = previous.counts + weight * (counts - previous.counts)
            sds = math.sqrt(weight) * sds  # the mean's variance is `weight` times that of the new count
        return {FLOW: np.array([counts, sds]), FLOW_COVERAGE: np.array([total.coverage])}

    def _count_units(self, rows: Columns) -> float:
        """Return the number of persons if differential privacy protects persons, and otherwise of rows."""
        if self.study.is_private and rows.persons is not None:
            rows_per_person = np.bincount(rows.persons)
            return int(np.count_nonzero(rows_per_person))
        return float(rows.weights.sum())  # the weights add up to 1 per row, or per person if persons are protected


def read_flow(state: State) -> dict[str, Estimate] | None:
    """Return the latest estimate of the number of rows with each of `FATES`.

    Returns None if the study does not count the flow of rows, or if no counting round has been completed.
    """
    flow = FlowState(state)
    if FLOW not in state or not flow.coverage:
        return None
    estimates = {}
    for fate, count, noise_sd in zip(FATES, flow.counts.tolist(), flow.noise_sds.tolist(), strict=True):
        estimates[fate] = estimate_from_sd(count, noise_sd).within(minimum=0)
    return estimates


def _undo_weight(total: Total, weight: float) -> Total:
    return replace(total, values=total.values / weight, noise_sd=total.noise_sd / weight)


def _without_flow(state: State) -> State:
    return {name: tensor for name, tensor in state.items() if name not in (FLOW, FLOW_COVERAGE)}
