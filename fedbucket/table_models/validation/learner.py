"""The rounds of a validation study. All of them read all included rows, so none is marked as held out.

The *locating* round finds where the predictions or their errors lie. The *measuring* round computes the sums for the
results. The rounds depend on the outcome:

- Classes: locate, then measure.
- A numeric outcome: three range rounds, locate, then measure.
- Survival: only measure.

A *pinned* model is a fitted model to validate, whose SHA-256 is in the settings. For such a model, the study also
counts the rows with an *unfamiliar* input: an unlisted category, an outlier or an unexpected missing value.
"""

import math
from collections.abc import Iterator
from copy import copy
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import SHARES, TOO_FEW
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.intervals import divide_sums, estimate_from_sd
from fedbucket.learners.state_view import Scalar, StateView, TensorField
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.sums import FIT, State, SumRound, Total
from fedbucket.table_models.sums.learner import StudyParameters, SumLearner
from fedbucket.table_models.sums.ranges import RangeFinder
from fedbucket.table_models.validation.classes import ClassSums
from fedbucket.table_models.validation.outcomes import Findings, OutcomeSums
from fedbucket.table_models.validation.predictions import (
    PINNED_MODEL_KEY,
    find_complete,
    find_unfamiliar,
    open_pinned,
    pack_file,
    predict,
    score_rows,
    section_of,
)
from fedbucket.table_models.validation.survival import SurvivalSums
from fedbucket.table_models.validation.values import MIN_SCALE, TARGET, ValueSums
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_RANGE_SHARE = 0.15  # the share of the budget for learning the range of a numeric outcome
_DECILE_SPAN = 2.5  # a normal distribution's first and last decile are about this many standard deviations apart
_MIN_RELATIVE_SCALE = 1e-3  # the smallest scale of a numeric outcome, as a share of its median
# With a pinned model, a row adds both to the outcome's sums and to the count of unfamiliar inputs. The two parts get
# these weights. Their squares add up to 1, so the row's norm stays at most 1, as differential privacy requires.
_MEASURED_WEIGHT = math.sqrt(0.97)
_UNFAMILIAR_WEIGHT = math.sqrt(0.03)
_NONE_TO_COMPARE = "there are too few rows, or one of the outcomes never occurs"
_TOTALS_KEY = "validation.totals"
_NOISE_SD_KEY = "validation.noise_sd"


class _ValidationState(StateView):
    totals = TensorField(_TOTALS_KEY)  # the last round's total, with one row per group
    noise_sd = Scalar(_NOISE_SD_KEY)


def _choose_sums(table: Table, is_noised: bool, ranges: RangeFinder | None) -> OutcomeSums:
    if section_of(table).time:
        return SurvivalSums(table, is_noised)
    if table.classes:
        return ClassSums(table, is_noised)
    return ValueSums(table, is_noised, ranges)


def _find_rows_without_nan(outputs: Floats) -> NDArray[np.intp]:
    has_nan = np.isnan(outputs).any(axis=1)
    return np.flatnonzero(~has_nan)


class ValidationLearner(SumLearner):
    """Measures given predictions, with a separate sum for each group of `validation.by`.

    A row adds to only one group's sum, so the groups cost no further privacy budget.

    Attributes:
        groups: each group's level index in the column `validation.by`; [0] without that setting.
    """

    # The reason shown when a table cannot be summed block by block, that is, when `adds_up` is false.
    needs_all_rows = "the exact concordance of survival times does not add up over blocks, unlike a private validation"

    def __init__(self, study: StudyParameters) -> None:
        super().__init__(study)
        table = study.table
        self._section = section_of(table)
        self._is_private = study.noise_sd > 0
        target = table.columns[table.target]
        self._ranges: RangeFinder | None = None
        if not isinstance(target, Category):
            self._ranges = RangeFinder(study, {table.target: target}, _RANGE_SHARE)
        self._sums = _choose_sums(table, is_noised=self._is_private, ranges=self._ranges)
        self.adds_up = self._is_private or not isinstance(self._sums, SurvivalSums)
        self.groups = [0] if self._section.by is None else table.possible_levels(self._section.by)
        self._client = ""  # set by `for_site`, so that a pinned model can apply that site's effect
        self._group_sum_size = self._sums.size
        if self._section.model is not None:
            self._group_sum_size += 1  # the count of rows with an unfamiliar input

    def for_site(self, client: str) -> SumLearner:
        site_learner = copy(self)
        site_learner._client = client
        return site_learner

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        if self._ranges:
            rounds = [SumRound("ranges", self._ranges.size, share) for share in self._ranges.shares]
        else:
            rounds = []
        if self._sums.locating_size:  # 0 for survival, which has no locating round
            remaining_share = 1 - math.fsum(planned.share for planned in rounds)
            locating_share, _ = SHARES
            rounds.append(SumRound("locate", self._sums.locating_size, locating_share * remaining_share))
        remaining_share = 1 - math.fsum(planned.share for planned in rounds)
        measuring_round = SumRound(FIT, len(self.groups) * self._group_sum_size, remaining_share)
        return (*rounds, measuring_round)

    def initial_state(self) -> State:
        state = dict(self._sums.initial_state())
        if self._ranges:
            state |= self._ranges.initial_state()
        state |= {_TOTALS_KEY: np.zeros((len(self.groups), self._group_sum_size)), _NOISE_SD_KEY: np.zeros(1)}
        if self._section.model is not None:
            # Zeros of the right size. `ValidationKind.initial_model` replaces them with the model's file.
            state[PINNED_MODEL_KEY] = pack_file(bytes(self._section.model.size))
        return state

    def divide(self, rows: Columns) -> Iterator[Columns]:
        """Yield the chunks to sum.

        A study without noise has a single chunk, because the concordance and a baseline hazard need all rows at once.
        A site without rows gets one empty chunk, so that it checks the model like every other site.
        """
        if self._is_private and len(rows):
            return rows.chunks()
        return iter([rows])

    def select_scored(self, state: State, rows: Columns) -> Columns:
        """Return the rows that the pinned model can score. For example, a logarithm needs a positive argument."""
        if self._section.model is None or not len(rows):
            return rows
        outputs = score_rows(self._open_model(state), rows, self._is_private)  # shape (n, outputs)
        return rows.take(_find_rows_without_nan(outputs))

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        """Return a round's sum over the complete rows. The last round has one sum per group, concatenated."""
        table = self.study.table
        kind = self.plan[round_].kind
        rows = rows.take(find_complete(table, rows))
        if self._ranges is not None and kind == "ranges":
            return self._ranges.sum_rows(state, rows)

        predictions = predict(table, state, rows, self._is_private, self._client)  # shape (n, 1) or (n, classes)
        predicted_rows = _find_rows_without_nan(predictions)
        # A Cox model predicts no risks at a site without a baseline hazard. Without noise, the rows are still ranked.
        if isinstance(self._sums, SurvivalSums) and not self._is_private and not len(predicted_rows):
            return self._sum_concordance_only(self._sums, state, self.select_scored(state, rows))
        rows = rows.take(predicted_rows)
        predictions = predictions[predicted_rows]
        if kind == "locate":
            return self._sums.locate(state, predictions, rows)
        group_masks = self._list_group_masks(rows)
        return np.concatenate(
            [self._measure(state, predictions[in_group], rows.take(in_group)) for in_group in group_masks]
        )

    def _list_group_masks(self, rows: Columns) -> list[NDArray[np.bool_]]:
        if self._section.by is None:
            levels = np.zeros(len(rows))
        else:
            levels = rows.values[self._section.by]
        return [levels == level for level in self.groups]

    def _open_model(self, state: State) -> TableModel:
        return open_pinned(self.study.table, state, self._is_private).at_site(self._client)

    def _sum_concordance_only(self, sums: SurvivalSums, state: State, rows: Columns) -> Floats:
        """Return an exact sum that has only the concordance's counts.

        This is for a site without a baseline hazard, where a Cox model gives no risks. The hazard ratios still rank the
        rows, which is all that the concordance needs.
        """
        totals = np.zeros((len(self.groups), self._group_sum_size))
        if len(rows):
            hazards = score_rows(self._open_model(state), rows, is_private=False)[:, 0]
            for group, in_group in enumerate(self._list_group_masks(rows)):
                pairs = sums.count_pairs(hazards[in_group], rows.take(in_group))
                # The counts of pairs are the last elements of a survival sum. They are weighted as in `_measure`,
                # because `report` divides the sums of a pinned model by that weight.
                totals[group, sums.size - len(pairs) : sums.size] = _MEASURED_WEIGHT * pairs
        return totals.ravel()

    def _measure(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        measured = self._sums.measure(state, predictions, rows)
        if self._section.model is None:
            return measured
        is_unfamiliar = np.zeros(len(rows), bool)
        for is_unfamiliar_in_column in find_unfamiliar(self._open_model(state), rows).values():
            is_unfamiliar |= is_unfamiliar_in_column
        unfamiliar_count = rows.weights @ is_unfamiliar
        return np.append(_MEASURED_WEIGHT * measured, _UNFAMILIAR_WEIGHT * unfamiliar_count)

    def step(self, round_: int, state: State, total: Total | None) -> State:
        kind = self.plan[round_].kind
        if total is None:  # the round closed without a sum
            return {}
        if self._ranges is not None and kind == "ranges":
            updates = self._ranges.step(state, total)
            distribution = self._ranges.distributions(updates)[self.study.table.target]
            low, median, high = distribution.quantiles(np.array([0.1, 0.5, 0.9])).tolist()
            # If most outcomes are equal, fall back on a small share of the median, or on a tiny positive scale.
            scale = max((high - low) / _DECILE_SPAN, _MIN_RELATIVE_SCALE * abs(median), MIN_SCALE)
            return {**updates, TARGET: np.array([median, scale])}
        if kind == "locate":
            return self._sums.read_location(state, total)
        return {_TOTALS_KEY: total.values.reshape(len(self.groups), -1), _NOISE_SD_KEY: np.array([total.noise_sd])}

    def report_part(self, overall: Findings, state: State, group: int | None = None) -> Findings:
        """Return the findings of a site, given its own `state`, or of a group.

        A private figure of a numeric outcome is withheld if the `overall` one is. A part has less evidence of a long
        tail than all rows have, so it would pass the same checks mainly by chance.
        """
        findings = self.report(state, group)
        if not self._is_private or not isinstance(self._sums, ValueSums):
            return findings
        withheld = {name: figure for name, figure in overall.figures.items() if isinstance(figure, str)}
        return findings._replace(figures={**findings.figures, **withheld})

    def report(self, state: State, group: int | None = None) -> Findings:
        """Return the findings of the group with this index in `groups`, or of all rows."""
        stored = _ValidationState(state)
        totals = stored.totals if group is None else stored.totals[[group]]  # shape (groups, size of one sum)
        values = totals.sum(axis=0)
        noise_sd = stored.noise_sd * math.sqrt(len(totals))  # each group's sum has independent noise
        with np.errstate(all="ignore"):
            weight = 1.0 if self._section.model is None else _MEASURED_WEIGHT
            outcome_total = Total(values[: self._sums.size] / weight, noise_sd / weight)
            findings = self._sums.report(state, outcome_total)

        if not noise_sd:  # `TOO_FEW` blames the noise, so an exact study needs another reason
            reworded = {name: _NONE_TO_COMPARE for name, figure in findings.figures.items() if figure == TOO_FEW}
            findings = findings._replace(figures={**findings.figures, **reworded})
        if self._section.model is None:
            return findings

        unfamiliar_count = float(values[-1] / _UNFAMILIAR_WEIGHT)  # `_measure` appends it to the outcome's sums
        unfamiliar_rows = estimate_from_sd(unfamiliar_count, noise_sd / _UNFAMILIAR_WEIGHT)
        share = divide_sums(unfamiliar_rows, findings.rows)
        if share is not None:
            share = share.within(0, 1)
        return findings._replace(unfamiliar=share)
