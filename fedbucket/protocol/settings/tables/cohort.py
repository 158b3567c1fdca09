"""The sections `[table.include]` and `[table.baseline]`: inclusion criteria, and the table of baseline characteristics.

A *level* is one of the values of a categorical column.
"""

import operator
from collections.abc import Iterator, Mapping
from datetime import date
from typing import Annotated

from pydantic import AfterValidator, Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Text, absent_unless_used
from fedbucket.protocol.settings.tables.columns import Category, Column

COMPARISONS = {"at_least": operator.ge, "above": operator.gt, "at_most": operator.le, "below": operator.lt}
MAX_GROUPS = 20  # the maximum number of levels of a column by which results are grouped
_SIGNS = {"at_least": "≥", "above": ">", "at_most": "≤", "below": "<"}


class Criterion(Document):
    """What one column of a row must satisfy: bounds on a number or date, or a list of categories."""

    at_least: float | date | None = Field(None, exclude_if=absent_unless_used)
    above: float | date | None = Field(None, exclude_if=absent_unless_used)
    at_most: float | date | None = Field(None, exclude_if=absent_unless_used)
    below: float | date | None = Field(None, exclude_if=absent_unless_used)
    one_of: tuple[str, ...] | None = Field(None, exclude_if=absent_unless_used)

    @property
    def bounds(self) -> dict[str, float | date]:
        """The bounds that are set, by their name in `COMPARISONS`."""
        return {name: getattr(self, name) for name in COMPARISONS if getattr(self, name) is not None}

    def describe(self, column: str, labels: Mapping[str, str] | None = None) -> str:
        """Return the criterion as a condition, such as `age ≥ 18`. A level is followed by its label, if it has one."""
        if self.one_of is not None:
            endings = {level: f" ({label})" for level, label in (labels or {}).items()}
            levels = " or ".join(f"{level!r}{endings.get(level, '')}" for level in self.one_of)
            return f"{column} is {levels}"
        conditions = []
        for name, bound in self.bounds.items():
            value = str(bound).removesuffix(".0")
            conditions.append(f"{column} {_SIGNS[name]} {value}")
        return " and ".join(conditions)

    def contradictions(self, kind: str, levels: tuple[str, ...]) -> Iterator[str]:
        """Yield why the criterion does not fit a column of this kind, or why no value can meet it."""
        if kind == "category":
            yield from self._level_conflicts(levels)
        else:
            yield from self._bound_conflicts(kind)

    def _level_conflicts(self, levels: tuple[str, ...]) -> Iterator[str]:
        if self.bounds or not self.one_of:
            yield "expected one_of with at least one level, and no bounds: the column is a category"
            return
        unknown = [level for level in self.one_of if level not in levels]
        if unknown:
            yield f"expected levels of the column ({', '.join(map(repr, levels))}), got {unknown[0]!r}"

    def _bound_conflicts(self, kind: str) -> Iterator[str]:
        """Yield a message if the bounds have the wrong type, include two lower or upper bounds, or admit no value."""
        bound_type = date if kind == "date" else float
        has_right_type = all(isinstance(bound, bound_type) for bound in self.bounds.values())
        has_two_lower_bounds = self.at_least is not None and self.above is not None
        has_two_upper_bounds = self.at_most is not None and self.below is not None
        if self.one_of is not None or not has_right_type:
            values = 'dates such as "2026-12-31"' if kind == "date" else "numbers"
            yield f"expected at_least, above, at_most or below, with {values}"
        elif has_two_lower_bounds or has_two_upper_bounds:
            yield "expected at most one lower and one upper bound"
        elif len(self.bounds) == 2:
            low, high = map(bound_value, self.bounds.values())  # `COMPARISONS` lists the lower bounds first
            num_strict_bounds = sum(name in ("above", "below") for name in self.bounds)
            if kind == "date":  # dates are whole days, so each strict bound excludes one day
                admitted_days = high - low + 1 - num_strict_bounds
                is_empty = admitted_days < 1
            elif num_strict_bounds > 0:
                is_empty = low >= high
            else:
                is_empty = low > high
            if is_empty:
                yield f"no value meets {self.describe('it')}: expected the lower bound below the upper one"


def bound_value(bound: float | date) -> float:
    """Return a bound as a number that can be compared with parsed cells. A date becomes its ordinal day."""
    if isinstance(bound, date):
        return float(bound.toordinal())
    return bound


def describe_criteria(criteria: Mapping[str, Criterion], columns: Mapping[str, Column] | None = None) -> str:
    """Return all criteria as one phrase, with the level labels of any `columns`; empty if there are none."""
    labels = {name: column.level_labels for name, column in (columns or {}).items() if isinstance(column, Category)}
    return "; ".join(criteria[name].describe(name, labels.get(name)) for name in sorted(criteria))


def _drop_empty(criteria: dict[str, Criterion]) -> dict[str, Criterion]:
    """Leave out criteria without a condition, so that `--set table.include.age={}` removes the criterion on age.

    An empty list, `one_of = []`, is kept, so that `Criterion.contradictions` reports it.
    """
    return {name: criterion for name, criterion in criteria.items() if criterion.bounds or criterion.one_of is not None}


Criteria = Annotated[dict[Text, Criterion], AfterValidator(_drop_empty)]


class Baseline(Document):
    """Makes a statistics study measure means, and count by group."""

    by: Text | None = None
    """The category whose levels are the groups."""
