"""The flow of rows: how many enter a result, and how many are left out for each reason.

The counts are appended to the sums of the fitting rounds, so they need no round and no budget of their own, and secure
aggregation shows only their totals. A row that is left out adds nothing else to such a round, and adds 1 to the count
of its reason. A row that is used adds w to the count of those, and √(1 − w²) times its usual contribution. Either way
its vector has an L2 norm of at most 1. With persons as the unit, the same holds for a person.

A row that is left out while the model is fitted may be held out once its outcome arrives. Under the secret hold-out
rule it therefore counts with the weight √0.1, and evaluation sums are multiplied by √0.9: it costs at most 0.1 of the
training total and 0.9 of the evaluation's.
"""

import math
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import cached_property

import numpy as np

from fedbucket.learners.results.intervals import Estimate, around
from fedbucket.learners.sums.learner import ROW_NORM, SumLearner
from fedbucket.protocol.absences import purpose_of
from fedbucket.protocol.sums import State, SumRound, Total
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.left_out import LeftOut

FATES = (*LeftOut._fields, "incomplete", "used")
FLOW = "flow.counts"  # shape (2, fates): the counts, and the standard deviation of their noise
FLOW_COVERAGE = "flow.coverage"  # the share of the declared rows whose clients the counts are from; 0 before any
_USED_SHARE = (0.005, 0.03)  # the least and the most of w²
_USED_PRECISION = 0.02  # standard deviation of the count of used rows, relative to the declared ones
_LEFT_OUT_SHARE = 0.1  # the squared weight of a left-out row under the secret hold-out rule


class FlowCountingLearner(SumLearner):
    """Another learner, whose fitting rounds also count the flow of rows. Without such rounds, its last one does.

    Args:
        usable_rows: returns those of some rows that the learner's fit uses, each judged by its own cells.
        counts_used: False for a learner that counts these itself. Under privacy their count is then 0.
    """

    def __init__(self, learner: SumLearner, usable_rows: Callable[[Columns], Columns], counts_used: bool) -> None:
        super().__init__(learner.study)
        self.adds_up = learner.adds_up
        self.needs_all_rows = learner.needs_all_rows
        self.learner = learner
        self._usable_rows = usable_rows
        self._counting = {each for each in range(len(learner.plan)) if purpose_of(learner.plan, each) == "fitting"}
        self._weights = np.ones(len(FATES))
        self._kept = 1.0
        self._norm = 1.0
        if self.study.noise_sd:
            wanted = (self.study.noise_sd / (_USED_PRECISION * self.study.rows)) ** 2
            share = float(np.clip(wanted, *_USED_SHARE)) if counts_used else 0.0
            self._weights[-1] = math.sqrt(share)
            self._kept = math.sqrt(1 - share)
            self._norm = ROW_NORM
        self._evaluated = 1.0  # the weight of a held-out row
        table = self.study.table
        if self.study.noise_sd and table.holdout == "secret" and any(each.held_out for each in learner.plan):
            self._evaluated = math.sqrt(1 - _LEFT_OUT_SHARE)
            self._weights[: len(LeftOut._fields)] = math.sqrt(_LEFT_OUT_SHARE)
            if table.encoder is not None and table.person is None:  # a missing image has no set until it arrives
                self._weights[FATES.index("incomplete")] = math.sqrt(_LEFT_OUT_SHARE)

    def for_site(self, client: str) -> SumLearner:
        own = copy(self)
        own.learner = self.learner.for_site(client)
        return own

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        return tuple(
            replace(planned, size=planned.size + len(FATES), undeclared=len(FATES))
            if round_ in self._counting
            else planned
            for round_, planned in enumerate(self.learner.plan)
        )

    def initial_state(self) -> State:
        return {**self.learner.initial_state(), FLOW: np.zeros((2, len(FATES))), FLOW_COVERAGE: np.zeros(1)}

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        state = _without_flow(self.sanitize(state))
        if self.plan[round_].held_out:
            return self._evaluated * self.learner.row_sum(round_, state, split)
        if round_ not in self._counting:
            return self.learner.row_sum(round_, state, split)
        usable = self.learner.select_scored(state, self._usable_rows(split.training))
        used = self._count_units(usable)
        counts = np.array([*split.left_out, self._count_units(split.training) - used, used])
        if self.study.noise_sd:
            counts[FATES.index("malformed")] = 0  # one record can have any number of lines
            split = Split(usable, split.held_out)  # the bound needs the other rows to add nothing
        return np.append(self._kept * self.learner.row_sum(round_, state, split), self._norm * self._weights * counts)

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        own, counts = np.split(total, [self.learner.plan[round_].size])
        return np.append(self.learner.finish_sum(round_, own), counts)

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        state = self.sanitize(state)
        if total is not None and round_ in self._counting:
            state = {**state, **self.step(round_, state, total)}
            total = replace(
                total, values=total.values[: -len(FATES)] / self._kept, noise_sd=total.noise_sd / self._kept
            )
        elif total is not None and self.plan[round_].held_out:
            total = replace(total, values=total.values / self._evaluated, noise_sd=total.noise_sd / self._evaluated)
        return self.sanitize({**state, **self.learner.advance(round_, _without_flow(state), total)})

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        return self.row_sum(round_, state, Split(rows, rows))

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Return the newest counts. Those of rounds in which all clients answered are averaged, to lower the noise."""
        if total is None:
            return {}
        units = 1 / np.where(self._weights > 0, self._norm * self._weights, np.inf)
        counts = np.clip(total.values[-len(FATES) :], -1e30, 1e30) * units
        sds = total.noise_sd * units
        earlier, earlier_sds = state[FLOW]
        if total.noise_sd and total.coverage == state[FLOW_COVERAGE][0] == 1:
            weight = earlier_sds[0] ** 2 / (earlier_sds[0] ** 2 + sds[0] ** 2)
            counts = earlier + weight * (counts - earlier)
            sds = math.sqrt(weight) * sds
        return {FLOW: np.array([counts, sds]), FLOW_COVERAGE: np.array([total.coverage])}

    def _count_units(self, rows: Columns) -> float:
        """Return the number of rows or, if they are the protected unit, of persons."""
        if self.study.noise_sd and rows.persons is not None:
            return int(np.count_nonzero(np.bincount(rows.persons)))
        return float(rows.weights.sum())


def read_flow(state: State) -> dict[str, Estimate] | None:
    """Return the count of each of `FATES` in the newest fitting round; None if there was none, or none is counted."""
    if FLOW not in state or not state[FLOW_COVERAGE][0]:
        return None
    return {fate: around(*pair).within(0) for fate, pair in zip(FATES, state[FLOW].T.tolist(), strict=True)}


def _without_flow(state: State) -> State:
    return {name: tensor for name, tensor in state.items() if name not in (FLOW, FLOW_COVERAGE)}
