"""The section `[table.validation]`: which predictions a validation study compares with the outcome, and how.

A validation study fits nothing. Its predictions come from a model file that is *pinned* by its digest, from a column of
the table, or from the formula of a published risk score.
"""

from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Annotated, Any, Literal

from pydantic import Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import FederationName, Identifier, Sha256, Text, absent_unless_used
from fedbucket.protocol.settings.tables.cohort import MAX_GROUPS

UNCLIPPED_VERSION = 2
LARGEST_MODEL = 2**25  # bytes

Number = Annotated[float, Field(ge=-1e12, le=1e12)]
Risk = Annotated[float, Field(gt=0, lt=1)]
Steps = Annotated[tuple[tuple[Number, Number], ...], Field(min_length=1, max_length=200)]
"""A step function, as (lower bound, value) pairs. Each value holds from its bound up to the next bound."""


class PinnedModel(Document):
    """A fedbucket model file, sent inside the initial global model. A client uses it only if the digest matches."""

    kind: Text
    sha256: Sha256
    size: Annotated[int, Field(ge=1, le=LARGEST_MODEL)]
    study: FederationName | None = Field(None, exclude_if=absent_unless_used)
    """The study that the file names as its origin."""
    trained_at: tuple[Identifier, ...] | None = Field(None, exclude_if=absent_unless_used)
    """The clients of the study that fitted the model; None if they are not known."""
    required: tuple[Text, ...] = Field((), exclude_if=lambda names: not names)
    """The inputs that a row must have. A row that lacks one is left out, as such rows were left out of the fit."""

    @property
    def in_words(self) -> str:
        """A phrase with the model's kind, its study and the start of its digest."""
        origin = f" of {self.study}" if self.study else ""
        return f"the {self.kind} model{origin} (SHA-256 {self.sha256[:12]})"


class Score(Document):
    """A published score: the link applied to the intercept plus each column's contribution."""

    link: Literal["logit", "identity", "log", "cox", "table"]
    intercept: Number = 0.0
    coefficients: dict[Text, Number | dict[str, Number]] = Field({})
    """By column: the slope of a numeric column, or the value of each level of a category. Unlisted levels add 0."""
    points: dict[Text, Steps] = Field({})
    """By numeric column: the points that it adds, as a step function. A value below the first bound adds 0."""
    baseline_survival: Risk | None = Field(None, exclude_if=absent_unless_used)
    """With "cox": S₀ at the horizon. The risk is 1 − S₀^exp(total)."""
    risks: Steps | None = Field(None, exclude_if=absent_unless_used)
    """With "table": the prediction as a step function of the total. The first step also covers all lower totals."""

    @property
    def kinds(self) -> dict[str, str]:
        """The kind that each of the score's columns must have."""
        kinds = dict.fromkeys(self.points, "numeric")
        for name, coefficient in self.coefficients.items():
            kinds[name] = "category" if isinstance(coefficient, dict) else "numeric"
        return kinds

    def contradictions(self) -> Iterator[str]:
        """Yield the conflicts within the score, each with the name of its setting first."""
        if not self.kinds:
            yield "coefficients: expected at least one column here or in points"
        for name, link in (("baseline_survival", "cox"), ("risks", "table")):
            is_set = getattr(self, name) is not None
            is_required = self.link == link
            is_missing = is_required and not is_set
            is_unexpected = is_set and not is_required
            if is_missing or is_unexpected:
                yield f'{name}: is required with link = "{link}", and not allowed otherwise'

        for name, steps in self.points.items():
            if not _has_increasing_bounds(steps):
                yield f"points.{name}: expected increasing bounds"
        if self.risks and not _has_increasing_bounds(self.risks):
            yield "risks: expected increasing bounds"
        for name in self.points:
            if self.kinds[name] == "category":  # `coefficients` has a value per level for the same column
                yield f"points.{name}: expected a numeric column: give a category's points as coefficients"


def _has_increasing_bounds(steps: Steps) -> bool:
    bounds = [bound for bound, _ in steps]
    return all(lower < upper for lower, upper in pairwise(bounds))


class Validation(Document):
    """Exactly one of `model`, `column` and `score` gives the predictions."""

    version: Literal[1, 2] = Field(1, exclude_if=lambda version: version == 1)
    """From version 2 on, a private validation clips no error within a numeric outcome's agreed range."""
    model: PinnedModel | None = Field(None, exclude_if=absent_unless_used)
    column: Text | None = Field(None, exclude_if=absent_unless_used)
    """A numeric column with each row's predicted risk, from 0 to 1, or predicted value."""
    score: Score | None = Field(None, exclude_if=absent_unless_used)
    event: Text | None = Field(None, exclude_if=absent_unless_used)
    """The class whose risk is predicted, for a target with two classes; None selects the second class."""
    time: Text | None = Field(None, exclude_if=absent_unless_used)
    """For survival: the numeric column with the time to the event or to censoring."""
    horizon: Annotated[float, Field(ge=1e-9, le=1e12)] | None = Field(None, exclude_if=absent_unless_used)
    """For survival: the time up to which the risk is predicted."""
    thresholds: Annotated[tuple[Risk, ...], Field(max_length=9)] = (0.1, 0.2, 0.5)
    """The cut-offs at or above which a predicted risk counts as positive. For survival, they separate risk groups."""
    by: Text | None = Field(None, exclude_if=absent_unless_used)
    """The categorical column by whose levels the results are also broken down."""

    @property
    def kinds(self) -> dict[str, str]:
        """The kind that each named column must have. A pinned model's inputs are checked when it is loaded."""
        kinds = {name: "numeric" for name in (self.column, self.time) if name}
        if self.by:
            kinds[self.by] = "category"
        if self.score:
            kinds.update(self.score.kinds)
        return kinds

    def contradictions(self, columns: Mapping[str, Any], target: str) -> Iterator[str]:
        """Yield the conflicts with the table's columns, each with the name of its setting first."""
        classes = getattr(columns[target], "levels", ())  # empty for a numeric target
        sources = [source for source in (self.model, self.column, self.score) if source is not None]
        if len(sources) != 1:
            yield "model: expected exactly one of model, column and score"
        yield from self._column_conflicts(columns, target)
        yield from self._outcome_conflicts(target, classes)
        if list(self.thresholds) != sorted(set(self.thresholds)):
            yield "thresholds: expected increasing risks"
        if self.score is not None:
            yield from (f"score.{mistake}" for mistake in self.score.contradictions())
            yield from self._unknown_levels(self.score, columns)

    def _column_conflicts(self, columns: Mapping[str, Any], target: str) -> Iterator[str]:
        for name, kind in self.kinds.items():
            if name == target or getattr(columns.get(name), "kind", None) != kind:
                setting = self._setting_of(name)
                yield f'{setting}: expected a column of kind "{kind}" other than the target, got {name!r}'
        if self.model:
            unknown = [name for name in self.model.required if name not in columns]
            if unknown:
                yield f"model.required: expected names of [table.columns], got {unknown[0]!r}"
        if self.by:
            if self.kinds[self.by] != "category":  # in `kinds`, the score's use of a column overrides `by`
                yield f'by: expected a column of kind "category", but the score uses {self.by!r} as a number'
            groups = getattr(columns.get(self.by), "levels", ())
            if len(groups) > MAX_GROUPS:
                yield f"by: expected at most {MAX_GROUPS} levels in {self.by!r}"

    def _outcome_conflicts(self, target: str, classes: tuple[str, ...]) -> Iterator[str]:
        has_time = self.time is not None
        has_horizon = self.horizon is not None
        lacks_horizon = has_time and not has_horizon
        lacks_time = has_horizon and not has_time
        if lacks_horizon or lacks_time:
            yield "horizon: expected both time and horizon, or neither"

        # A column or a score gives one number per row. Only a model file can predict more than two classes.
        classifies_by_one_number = bool(classes) and self.model is None
        predicts_one_risk = has_time or self.event is not None or classifies_by_one_number
        if predicts_one_risk and len(classes) != 2:
            yield f"event: a predicted risk needs a target with two classes, and {target!r} has {len(classes)}"
        elif self.event not in (None, *classes):
            yield f"event: expected one of {', '.join(map(repr, classes))}, got {self.event!r}"

    def _setting_of(self, column: str) -> str:
        """Return which setting refers to `column`: "column", "time", "by" or "score"."""
        for name in ("column", "time", "by"):
            if getattr(self, name) == column:
                return name
        return "score"

    def _unknown_levels(self, score: Score, columns: Mapping[str, Any]) -> Iterator[str]:
        for name, coefficient in score.coefficients.items():
            levels = getattr(columns.get(name), "levels", None)
            if not isinstance(coefficient, dict) or not levels:
                continue
            unknown = sorted(coefficient.keys() - set(levels))
            if unknown:
                yield f"score.coefficients.{name}: expected one of {', '.join(levels)}, got {unknown[0]!r}"
