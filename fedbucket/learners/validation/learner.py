"""The rounds of a validation study. All of them read all included rows, so none is marked as held out.

classes: locate → measure        values: ranges × 3 → locate → measure        survival: measure
"""

import math
from collections.abc import Iterator
from copy import copy
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import SHARES, TOO_FEW
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.intervals import estimate_ratio
from fedbucket.learners.sums.learner import Study, SumLearner
from fedbucket.learners.sums.ranges import RangeFinder
from fedbucket.learners.validation.classes import ClassSums
from fedbucket.learners.validation.outcomes import Findings, OutcomeSums
from fedbucket.learners.validation.predictions import (
    PINNED,
    find_complete,
    find_unfamiliar,
    open_pinned,
    pack_file,
    predict,
    score_rows,
    section_of,
)
from fedbucket.learners.validation.survival import SurvivalSums
from fedbucket.learners.validation.values import TARGET, ValueSums
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.sums import FIT, State, SumRound, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_RANGE_SHARE = 0.15
_MEASURED, _UNFAMILIAR = np.sqrt([0.97, 0.03]).tolist()  # weights in a row's vector, for a pinned model
_NONE_TO_COMPARE = "too few rows, or none with one of the outcomes"
_TOTALS = "validation.totals"
_NOISE = "validation.noise_sd"


def _choose_sums(table: Table, is_noised: bool) -> OutcomeSums:
    if section_of(table).time:
        return SurvivalSums(table, is_noised)
    if table.classes:
        return ClassSums(table, is_noised)
    return ValueSums(table, is_noised)


class ValidationLearner(SumLearner):
    """A row is in one group of `validation.by`, so groups do not raise the sensitivity.

    Attributes:
        groups: the level that each group has; a single group without that setting.
    """

    needs_all_rows = "the exact concordance of survival times does not add up over blocks, unlike a private validation"

    def __init__(self, study: Study) -> None:
        super().__init__(study)
        table = study.table
        self._section = section_of(table)
        self._sums = _choose_sums(table, is_noised=study.noise_sd > 0)
        self.adds_up = study.noise_sd > 0 or not isinstance(self._sums, SurvivalSums)
        self.groups = [0] if self._section.by is None else table.possible_levels(self._section.by)
        self._client = ""
        self._size = self._sums.size
        if self._section.model is not None:
            self._size += 1  # the count of rows with an unfamiliar input
        target = table.columns[table.target]
        self._ranges: RangeFinder | None = None
        if not isinstance(target, Category):
            self._ranges = RangeFinder(study, {table.target: target}, _RANGE_SHARE)

    def for_site(self, client: str) -> SumLearner:
        own = copy(self)
        own._client = client
        return own

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        if self._ranges:
            rounds = [SumRound("ranges", self._ranges.size, share) for share in self._ranges.shares]
        else:
            rounds = []
        if self._sums.locating_size:
            left = 1 - math.fsum(planned.share for planned in rounds)
            rounds.append(SumRound("locate", self._sums.locating_size, SHARES[0] * left))
        left = 1 - math.fsum(planned.share for planned in rounds)
        return (*rounds, SumRound(FIT, len(self.groups) * self._size, left))

    def initial_state(self) -> State:
        state = dict(self._sums.initial_state())
        if self._ranges:
            state |= self._ranges.initial_state()
        state |= {_TOTALS: np.zeros((len(self.groups), self._size)), _NOISE: np.zeros(1)}
        if self._section.model is not None:
            state[PINNED] = pack_file(bytes(self._section.model.size))
        return state

    def divide(self, rows: Columns) -> Iterator[Columns]:
        """Yield one chunk without privacy, for pairs and a baseline hazard. An empty site also checks the model."""
        if self.study.noise_sd and len(rows):
            return rows.chunks()
        return iter([rows])

    def select_scored(self, state: State, rows: Columns) -> Columns:
        """Return the rows that the pinned model scores, which needs a logarithm's argument above 0, for example."""
        if self._section.model is None or not len(rows):
            return rows
        model = self._open_model(state)
        return rows.take(np.flatnonzero(~np.isnan(score_rows(model, rows, self.study.noise_sd > 0)).any(axis=1)))

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        table = self.study.table
        kind = self.plan[round_].kind
        rows = rows.take(find_complete(table, rows))
        if self._ranges is not None and kind == "ranges":
            return self._ranges.sum_rows(state, rows)
        predictions = predict(table, state, rows, self.study.noise_sd > 0, self._client)
        is_predicted = np.flatnonzero(~np.isnan(predictions).any(axis=1))
        if isinstance(self._sums, SurvivalSums) and not self.study.noise_sd and not len(is_predicted):
            return self._compare_only(self._sums, state, self.select_scored(state, rows))
        rows = rows.take(is_predicted)
        predictions = predictions[is_predicted]
        if kind == "locate":
            return self._sums.locate(state, predictions, rows)
        members = self._list_members(rows)
        return np.concatenate([self._measure(state, predictions[each], rows.take(each)) for each in members])

    def _list_members(self, rows: Columns) -> list[NDArray[np.bool_]]:
        if self._section.by is None:
            levels = np.zeros(len(rows))
        else:
            levels = rows.values[self._section.by]
        return [levels == level for level in self.groups]

    def _open_model(self, state: State) -> TableModel:
        return open_pinned(self.study.table, state, self.study.noise_sd > 0).at_site(self._client)

    def _compare_only(self, sums: SurvivalSums, state: State, rows: Columns) -> Floats:
        """Return the exact sum of a site at which a Cox model gives no risk. The concordance needs only its ranks."""
        totals = np.zeros((len(self.groups), self._size))
        if len(rows):
            hazards = score_rows(self._open_model(state), rows, is_private=False)[:, 0]
            for place, members in enumerate(self._list_members(rows)):
                pairs = sums.count_pairs(hazards[members], rows.take(members))
                totals[place, sums.size - len(pairs) : sums.size] = _MEASURED * pairs
        return totals.ravel()

    def _measure(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        measured = self._sums.measure(state, predictions, rows)
        if self._section.model is None:
            return measured
        is_unfamiliar = np.any([np.zeros(len(rows), bool), *find_unfamiliar(self._open_model(state), rows).values()], 0)
        return np.append(_MEASURED * measured, _UNFAMILIAR * (rows.weights @ is_unfamiliar))

    def step(self, round_: int, state: State, total: Total | None) -> State:
        kind = self.plan[round_].kind
        if total is None:
            return {}
        if self._ranges is not None and kind == "ranges":
            changed = self._ranges.step(state, total)
            distribution = self._ranges.distributions(changed)[self.study.table.target]
            low, median, high = distribution.quantiles(np.array([0.1, 0.5, 0.9])).tolist()
            scale = max((high - low) / 2.5, 1e-3 * abs(median), 1e-12)
            return {**changed, TARGET: np.array([median, scale])}
        if kind == "locate":
            return self._sums.read_location(state, total)
        return {_TOTALS: total.values.reshape(len(self.groups), -1), _NOISE: np.array([total.noise_sd])}

    def report(self, state: State, group: int | None = None) -> Findings:
        """Return the findings of the group at this place in `groups`, or of all rows."""
        totals = state[_TOTALS] if group is None else state[_TOTALS][[group]]
        values = totals.sum(axis=0)
        noise_sd = float(state[_NOISE][0]) * math.sqrt(len(totals))
        with np.errstate(all="ignore"):
            weight = 1.0 if self._section.model is None else _MEASURED
            findings = self._sums.report(state, Total(values[: self._sums.size] / weight, noise_sd / weight))
        if not noise_sd:
            figures = {name: _NONE_TO_COMPARE if each == TOO_FEW else each for name, each in findings.figures.items()}
            findings = findings._replace(figures=figures)
        if self._section.model is None:
            return findings
        counts = np.array([values[-1] / _UNFAMILIAR, findings.rows.value])
        variances = np.square([noise_sd / _UNFAMILIAR, findings.rows.error])
        share = estimate_ratio(np.array([1.0, 0]), np.array([0.0, 1]), counts, variances)
        return findings._replace(unfamiliar=None if share is None else share.within(0, 1))
