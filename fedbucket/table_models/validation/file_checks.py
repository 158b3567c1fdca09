"""Check whether a site's table suits a validation study. The findings have no noise, and stay at the site.

The study's predictions come from a fitted model, from a column, or from a published formula (a *score*). An input is
*unfamiliar* to a model if it is unexpectedly missing, an unlisted category, or far outside the range seen in training.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.settings import Numeric, Table
from fedbucket.table_models.evaluation.error_sums import LARGEST_VALUE
from fedbucket.table_models.validation.extremes import ExtremeOutcomes
from fedbucket.table_models.validation.predictions import (
    event_of,
    find_complete,
    find_unfamiliar,
    find_valid_cells,
    predict_from_column_or_score,
    section_of,
)
from fedbucket.table_models.validation.results import MAX_UNFAMILIAR
from fedbucket.tables.checks.fitness import FREQUENT
from fedbucket.tables.rows.columns import Columns
from fedbucket.wording import count, join_first_few

# A validation scales errors by the distance between the outcome's first and last decile. That distance is 0 once 90 %
# of the outcomes are 0, so the remark starts at a slightly smaller share.
_MAX_ZERO_SHARE = 0.85
_MAX_LOST_VARIANCE = 0.05  # outcomes outside the range get a remark if clipping them removes more of the variance
_IMPLAUSIBLE_RATIO = 10.0  # if expected and observed events differ by this factor, a column may have the wrong unit


class Remark(NamedTuple):
    """A finding about a column. The column's name followed by `text` makes a sentence."""

    column: str
    text: str


class _RangeExcess:
    """Counts the outcomes outside the agreed range, and measures how much of the variance lies there."""

    def __init__(self, table: Table) -> None:
        outcome = table.columns[table.target]
        self._range = outcome.range if isinstance(outcome, Numeric) else None
        self.outside = 0
        self._rows = 0
        self._sums = np.zeros(2)  # of the outcomes as they are, and clipped to the range
        self._squares = np.zeros(2)

    def add(self, outcomes: NDArray[Any]) -> None:
        if self._range is None:
            return
        low, high = self._range
        clipped = np.clip(outcomes, low, high)
        self.outside += int(np.count_nonzero(clipped != outcomes))
        self._rows += len(outcomes)
        distances = np.clip(np.array([outcomes, clipped]) - low, -LARGEST_VALUE, LARGEST_VALUE)
        self._sums += distances.sum(axis=1)
        self._squares += np.square(distances).sum(axis=1)

    def matters(self) -> bool:
        if not self.outside:
            return False
        whole, clipped = self._squares - self._sums**2 / self._rows
        return bool(clipped <= (1 - _MAX_LOST_VARIANCE) * whole)


class ExclusionCounts:
    """Counts the rows that a validation leaves out, and collects signs that a column has the wrong unit.

    Args:
        model: the model to validate; None if its file is not available, or if a score or a column is validated.
        is_private: whether the study has differential privacy, whose noise hides a few clipped outcomes.

    Attributes:
        rows: the number of rows added so far.
        complete: how many of those rows have a usable prediction.
    """

    def __init__(self, table: Table, model: TableModel | None = None, is_private: bool = False) -> None:
        self._is_private = is_private
        self._extremes = ExtremeOutcomes()
        self._table = table
        self._model = model
        self.rows = 0
        self.complete = 0
        self._invalid_risks = 0
        self._zero_outcomes = 0
        self._excess = _RangeExcess(table)
        self._observed_events = 0
        self._expected_events = 0.0
        self._invalid = Counter[str]()
        self._unfamiliar = Counter[str]()

    def add(self, rows: Columns) -> None:
        """Count more rows."""
        table = self._table
        has_valid_inputs = np.ones(len(rows), np.bool_)
        for name, is_valid in find_valid_cells(table, rows).items():
            has_valid_inputs &= is_valid
            self._invalid[name] += int(np.count_nonzero(~is_valid))
        is_complete = find_complete(table, rows)
        complete = rows.take(is_complete)
        self.rows += len(rows)
        self.complete += len(complete)
        # If a row with valid inputs is still unusable, its predicted risk is not valid.
        self._invalid_risks += int(np.count_nonzero(has_valid_inputs & ~is_complete))
        self._zero_outcomes += int(np.count_nonzero(complete.values[table.target] == 0))
        self._excess.add(complete.values[table.target])
        if self._is_private and not table.classes:
            self._extremes.add(complete.values[table.target])

        if self._model is not None:
            for name, is_unfamiliar in find_unfamiliar(self._model, complete).items():
                self._unfamiliar[name] += int(np.count_nonzero(is_unfamiliar))
        elif _can_compare_events(table):
            self._observed_events += int(np.count_nonzero(complete.values[table.target] == event_of(table)))
            self._expected_events += float(predict_from_column_or_score(table, complete).sum())

    def list_remarks(self) -> Iterator[Remark]:
        """Yield the remarks on the rows so far."""
        for name, invalid_count in self._invalid.items():
            if invalid_count:
                yield Remark(name, f"is missing, unlisted or not valid in {self._describe_left_out(invalid_count)}")
        if self._invalid_risks:
            yield _describe_invalid_risks(self._table, self._describe_left_out(self._invalid_risks))
        for name, unfamiliar_count in self._unfamiliar.items():
            if unfamiliar_count > MAX_UNFAMILIAR * self.complete:
                where = f"{unfamiliar_count:,} of {count(self.complete, 'row')}"
                yield Remark(name, f"is missing, unlisted or far outside the model's range in {where}: check its unit")
        yield from _compare_events(self._table, self._observed_events, self._expected_events)
        if self._excess.matters():
            where = f"{self._excess.outside:,} of {count(self.complete, 'row')}"
            remedy = "widen its `range`, or a private validation's errors may be withheld or too low"
            yield Remark(self._table.target, f"is outside the agreed range in {where}: {remedy}")
        yield from self._check_outcome_scale()

    def _check_outcome_scale(self) -> Iterator[Remark]:
        """Yield a remark if a numeric outcome without a range is 0 too often, or has a few extreme values."""
        outcome = self._table.columns[self._table.target]
        if not isinstance(outcome, Numeric) or outcome.range is not None:
            return
        if self._zero_outcomes > _MAX_ZERO_SHARE * self.complete:
            where = f"over {100 * _MAX_ZERO_SHARE:.0f} % of the rows"
            remedy = "give it a `range` in the study's settings, or every figure may be withheld"
            yield Remark(self._table.target, f"is 0 in {where}: {remedy}")
        elif self._extremes.count_dominant():
            effect = "which a private validation clips, so r² and the errors can look far too good"
            remedy = "correct them, or give it a `range` in the study's settings that covers them"
            yield Remark(self._table.target, f"has a few extreme values, {effect}: {remedy}")

    def _describe_left_out(self, rows: int) -> str:
        return f"{rows:,} of {count(self.rows, 'row')}, which are left out"


def _can_compare_events(table: Table) -> bool:
    """Return whether a column or a score predicts a categorical outcome that has no time to event."""
    if not table.classes:
        return False
    section = section_of(table)
    return section.model is None and section.time is None


def _list_sources(table: Table) -> list[str]:
    """Return the columns from which the predictions come: a score's inputs, or the validated column."""
    section = section_of(table)
    if section.score:
        return sorted(section.score.kinds.keys())  # `kinds` maps each input's name to its type
    return [str(section.column)]


def _describe_invalid_risks(table: Table, left_out: str) -> Remark:
    first_column = _list_sources(table)[0]
    if section_of(table).score is None:
        remedy = f"percentages need `factor = 0.01` in [file.columns.{first_column}] of that site's client.toml"
        return Remark(first_column, f"is not a risk from 0 to 1 in {left_out}: {remedy}")
    return Remark(first_column, f"and the rest of the score give no risk from 0 to 1 in {left_out}: check the units")


def _compare_events(table: Table, observed: int, expected: float) -> Iterator[Remark]:
    """Yield a remark if the two numbers of events differ implausibly.

    If both are below `FREQUENT`, there are too few events to judge. Both are 0 unless `_can_compare_events` holds.
    """
    smaller, larger = sorted([observed, expected])
    if larger >= max(FREQUENT, _IMPLAUSIBLE_RATIO * smaller):
        sources = join_first_few([repr(name) for name in _list_sources(table)])
        mismatch = f"has {count(observed, 'event')} where the predictions expect {expected:,.0f}"
        yield Remark(
            table.target, f"{mismatch}: unless the model really is this poor, check the unit and coding of {sources}"
        )
