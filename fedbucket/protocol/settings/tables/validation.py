"""The section `[table.validation]`: which predictions a validation study compares with the outcome, and how."""

from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Identifier, Sha256, Text, absent_unless_used
from fedbucket.protocol.settings.tables.cohort import MAX_GROUPS
from fedbucket.protocol.settings.tables.model_entry import RANGE_ROUNDS, ModelEntry

if TYPE_CHECKING:
    from fedbucket.protocol.settings.tables.table import Table

LARGEST_MODEL = 2**25  # bytes
_LOCATING_ROUNDS = 1  # finds where the predictions lie; survival needs none

Number = Annotated[float, Field(ge=-1e12, le=1e12)]
Risk = Annotated[float, Field(gt=0, lt=1)]
Steps = Annotated[tuple[tuple[Number, Number], ...], Field(min_length=1, max_length=200)]
"""Pairs of a lower bound and the value that holds from there on."""


class PinnedModel(Document):
    """A model file of fedbucket. Global model 0 carries it, and a client uses it only if the digest matches."""

    kind: Text
    sha256: Sha256
    size: Annotated[int, Field(ge=1, le=LARGEST_MODEL)]
    trained_at: tuple[Identifier, ...] | None = Field(None, exclude_if=absent_unless_used)
    """The clients of the study that fitted it; None if they are not known."""
    required: tuple[Text, ...] = Field((), exclude_if=lambda names: not names)
    """The inputs without which a row is left out, as it was from the fit."""


class Score(Document):
    """A published score: the link applied to the intercept plus each column's contribution."""

    link: Literal["logit", "identity", "log", "cox", "table"]
    intercept: Number = 0.0
    coefficients: dict[Text, Number | dict[str, Number]] = Field({})
    """A number's slope, or a category's value by level. A level that is not listed adds 0."""
    points: dict[Text, Steps] = Field({})
    """What a number adds, in steps. Below the first bound it adds 0."""
    baseline_survival: Risk | None = Field(None, exclude_if=absent_unless_used)
    """With "cox": S₀ at the horizon. The risk is 1 − S₀^exp(total)."""
    risks: Steps | None = Field(None, exclude_if=absent_unless_used)
    """With "table": the prediction by total, in steps. Below the first bound it is the first one."""

    @property
    def kinds(self) -> dict[str, str]:
        """The kind that each of its columns must have."""
        slopes = {name: "category" if isinstance(own, dict) else "numeric" for name, own in self.coefficients.items()}
        return dict.fromkeys(self.points, "numeric") | slopes

    def contradictions(self) -> Iterator[str]:
        """Yield what does not fit together, each with the name of its setting first."""
        if not self.kinds:
            yield "coefficients: expected at least one column here or in points"
        for name, link in (("baseline_survival", "cox"), ("risks", "table")):
            if (getattr(self, name) is None) == (self.link == link):
                yield f'{name}: is required with link = "{link}", and not allowed otherwise'
        for name, steps in {
            **{f"points.{name}": own for name, own in self.points.items()},
            "risks": self.risks,
        }.items():
            if any(first[0] >= second[0] for first, second in pairwise(steps or ())):
                yield f"{name}: expected increasing bounds"
        for name in self.points.keys() & {name for name, kind in self.kinds.items() if kind == "category"}:
            yield f"points.{name}: expected a numeric column: give a category's points as coefficients"


class Validation(Document):
    """Exactly one of `model`, `column` and `score` gives the predictions."""

    model: PinnedModel | None = Field(None, exclude_if=absent_unless_used)
    column: Text | None = Field(None, exclude_if=absent_unless_used)
    """A numeric column with each row's predicted risk, from 0 to 1, or predicted value."""
    score: Score | None = Field(None, exclude_if=absent_unless_used)
    event: Text | None = Field(None, exclude_if=absent_unless_used)
    """Of two classes, the one whose risk is predicted; None takes the second."""
    time: Text | None = Field(None, exclude_if=absent_unless_used)
    """For survival: the numeric column with the time to the event or to censoring."""
    horizon: Annotated[float, Field(ge=1e-9, le=1e12)] | None = Field(None, exclude_if=absent_unless_used)
    """For survival: the time up to which the risk is predicted."""
    thresholds: Annotated[tuple[Risk, ...], Field(max_length=9)] = (0.1, 0.2, 0.5)
    """The risks from which a row counts as positive. For survival they divide the risk groups."""
    by: Text | None = Field(None, exclude_if=absent_unless_used)
    """The category whose levels get figures of their own."""

    @property
    def kinds(self) -> dict[str, str]:
        """The kind that each named column must have. A pinned model's inputs are checked when it is loaded."""
        numbers = dict.fromkeys(filter(None, (self.column, self.time)), "numeric")
        return numbers | ({self.by: "category"} if self.by else {}) | (self.score.kinds if self.score else {})

    def contradictions(self, columns: Mapping[str, Any], target: str) -> Iterator[str]:
        """Yield what does not fit the table's columns, each with the name of its setting first."""
        classes = getattr(columns[target], "levels", ())
        if sum(each is not None for each in (self.model, self.column, self.score)) != 1:
            yield "model: expected exactly one of model, column and score"
        for name, kind in self.kinds.items():
            if name == target or getattr(columns.get(name), "kind", None) != kind:
                yield f'{self._setting_of(name)}: expected a column of kind "{kind}" beside the target, got {name!r}'
        unknown = [name for name in (self.model.required if self.model else ()) if name not in columns]
        if unknown:
            yield f"model.required: expected names of [table.columns], got {unknown[0]!r}"
        if len(getattr(columns.get(self.by or ""), "levels", ())) > MAX_GROUPS:
            yield f"by: expected at most {MAX_GROUPS} levels in {self.by!r}"
        if (self.time is None) != (self.horizon is None):
            yield "horizon: expected both time and horizon, or neither"
        if len(classes) != 2 and (self.time or self.event or (classes and self.model is None)):
            yield f"event: a predicted risk needs a target with two classes, and {target!r} has {len(classes)}"
        elif self.event not in (None, *classes):
            yield f"event: expected one of {', '.join(map(repr, classes))}, got {self.event!r}"
        if list(self.thresholds) != sorted(set(self.thresholds)):
            yield "thresholds: expected increasing risks"
        if self.score is not None:
            yield from (f"score.{mistake}" for mistake in self.score.contradictions())
            yield from self._unknown_levels(self.score, columns)

    def _setting_of(self, column: str) -> str:
        return next((name for name in ("column", "time", "by") if getattr(self, name) == column), "score")

    def _unknown_levels(self, score: Score, columns: Mapping[str, Any]) -> Iterator[str]:
        for name, own in score.coefficients.items():
            levels = getattr(columns.get(name), "levels", None)
            if isinstance(own, dict) and levels and (unknown := sorted(own.keys() - set(levels))):
                yield f"score.coefficients.{name}: expected one of {', '.join(levels)}, got {unknown[0]!r}"


class ValidationEntry(ModelEntry):
    """A validation study. It learns the range of a numeric outcome, and of no input."""

    def count_range_rounds(self, table: "Table") -> int:
        if table.task == "regression":
            return RANGE_ROUNDS
        return 0

    def count_extra_rounds(self, table: "Table", is_private: bool) -> int:
        is_survival = table.validation is not None and table.validation.time is not None
        return self.count_range_rounds(table) + (0 if is_survival else _LOCATING_ROUNDS)

    def find_section_conflicts(self, table: "Table") -> Iterator[str]:
        assert table.validation is not None, "the table has this section"
        yield from (f"table.validation.{each}" for each in table.validation.contradictions(table.columns, table.target))
