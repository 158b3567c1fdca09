"""The `[table]` section: what the columns of everybody's table mean, for the task that needs no code.

Rows are encoded by this section alone (`fedbucket/tables/encoding.py`), so that no row bears on another one.
"""

from collections.abc import Iterator
from datetime import date
from typing import Annotated, Any, Literal

from pydantic import Field

from fedbucket.exchange.documents import Document
from fedbucket.exchange.settings.fields import Text, absent_unless_used

_MODELS = {"classification": ("additive", "logistic", "mlp"), "regression": ("additive", "linear", "mlp")}
SUM_MODELS = ("additive", "statistics")

RANGE_ROUNDS = 3  # histograms that zoom in on the numeric columns
EVALUATION_ROUNDS = 2


class Numeric(Document):
    """A column of numbers."""

    kind: Literal["numeric"]
    range: tuple[float, float] | None = Field(None, exclude_if=absent_unless_used)
    """The least and the largest value that count; what lies outside counts as the nearer of the two. The additive model
    learns a range that is left out."""
    missing: float | Literal["column"] | None = None
    """What an empty cell counts as: a number, or "column" for a weight of its own; None is the middle of the range."""
    unit: Text | None = Field(None, exclude_if=absent_unless_used)
    """The agreed unit, which `check` prints beside a site's quartiles."""
    plausible: tuple[float, float] | None = Field(None, exclude_if=absent_unless_used)
    """Where most values are expected. `check` fails if most lie outside. It does not affect the model."""


class Category(Document):
    """A column of words, or of numbers that stand for words."""

    kind: Literal["category"]
    levels: Annotated[tuple[str, ...], Field(min_length=1)]
    """The words that count; all others, and empty cells, count as one more. "" is the level of empty cells."""


class Date(Document):
    """A column of dates."""

    kind: Literal["date"]
    range: tuple[date, date] | None = Field(None, exclude_if=absent_unless_used)
    """The first and the last date that count. The additive model learns a range that is left out."""
    format: Text | None = None
    """How the dates are written, as in Python: "%d.%m.%Y"; None is 2026-12-31, with or without a time."""
    missing: Literal["column"] | None = None
    """As of a number."""


Column = Annotated[Numeric | Category | Date, Field(discriminator="kind")]


class Table(Document):
    """What the parties agree on of their tables."""

    version: Literal[1, 2] = Field(1, exclude_if=lambda version: version == 1)
    """How rows are read and split. Version 2 normalises cells, follows the `[file]` section of each client,
    and divides identical rows between training and the held-out set."""
    task: Literal["classification", "regression"]
    target: Text
    """The column that the model is to tell from the others."""
    model: Literal["additive", "logistic", "linear", "mlp", "statistics"]
    """The "additive" model fits one curve per column by Newton steps. "logistic" and "linear" are one linear layer, and
    "mlp" adds a hidden layer of 16 units. "statistics" fits nothing and releases histograms."""
    person: Text | None = Field(None, exclude_if=absent_unless_used)
    """The column that identifies a person. It is never an input, a person is held out as a whole, and rows without it
    are left out. With privacy.unit = "person", ε holds for all rows of a person together."""
    ignore: tuple[str, ...] = ()
    """Columns that the model never sees, though files may have them: identifiers, free text."""
    learned: tuple[str, ...] = ()
    """Columns whose range or levels were taken from somebody's data, and are not agreed yet."""
    columns: dict[Text, Column]

    @property
    def features(self) -> dict[str, Any]:
        """The columns that the model sees, by name, in the order of their names."""
        return {name: self.columns[name] for name in sorted(self.columns) if name != self.target}

    @property
    def classes(self) -> tuple[str, ...]:
        """The levels of the target; empty for a regression."""
        target = self.columns[self.target]
        return target.levels if isinstance(target, Category) else ()

    @property
    def read_columns(self) -> list[str]:
        """The columns that a client's file must have."""
        return sorted(self.columns) + ([self.person] if self.person else [])

    @property
    def uses_sums(self) -> bool:
        """Whether clients upload bounded sums over their rows (`exchange.sums`) instead of trained weights."""
        return self.model in SUM_MODELS

    @property
    def range_rounds(self) -> int:
        """How many first rounds learn the distributions of numbers and dates."""
        numbers = [column for column in self.columns.values() if not isinstance(column, Category)]
        if self.model == "statistics":
            numbers = [column for column in numbers if column.range is None]
        return RANGE_ROUNDS if self.uses_sums and numbers else 0

    @property
    def extra_rounds(self) -> int:
        """How many rounds a federation has besides those of the setting `rounds`."""
        return self.range_rounds + (1 + EVALUATION_ROUNDS if self.model == "additive" else 0)

    def contradictions(self) -> Iterator[str]:
        """Yield what does not fit together; the properties above are of a table without any."""
        for name, column in self.columns.items():
            if isinstance(column, Numeric) and column.plausible and not _rises(*column.plausible):
                yield f"table.columns.{name}.plausible: expected the minimum first, then a larger maximum"
            if isinstance(column, Category):
                if len(set(column.levels)) < len(column.levels):
                    yield f"table.columns.{name}.levels: expected every level once"
            elif column.range is None:
                if not self.uses_sums:
                    yield f'table.columns.{name}.range: is missing: "{self.model}" needs it, only "additive" learns it'
            elif not _rises(*column.range):
                yield f"table.columns.{name}.range: expected the minimum first, then a larger maximum"
        if unknown := [name for name in self.learned if name not in self.columns]:
            yield f"table.learned: expected names of [table.columns], got {', '.join(unknown)}"
        if twice := [name for name in self.ignore if name in self.columns]:
            yield f"table.ignore: expected names that are not in [table.columns], got {', '.join(twice)}"
        if self.person is not None and self.person in self.columns:
            yield f"table.person: {self.person!r} identifies persons and cannot be an input: remove it from the columns"
        if self.person is not None and self.version == 1:
            yield "table.person: needs table.version = 2"
        if self.target not in self.columns:
            yield f"table.target: expected one of [table.columns], got {self.target!r}"
        elif not self.features:
            yield "table.columns: expected at least one column besides the target"
        else:
            yield from self._unfit_task()

    def _unfit_task(self) -> Iterator[str]:
        kind = self.columns[self.target].kind
        if kind != (expected := "category" if self.task == "classification" else "numeric"):
            yield f'table.target: a {self.task} takes a column of kind "{expected}", {self.target!r} is of "{kind}"'
        elif self.classes and len(self.classes) < 2:
            yield f"table.columns.{self.target}.levels: expected two classes or more, got only {self.classes[0]!r}"
        if self.model not in (*_MODELS[self.task], "statistics"):
            yield f"table.model: expected one of {', '.join(_MODELS[self.task])} for a {self.task}, got {self.model!r}"


def _rises(low: Any, high: Any) -> bool:
    return bool(low < high)
