"""The `[table]` section: the agreed schema of all clients' tables, for the built-in table models.

A row's encoding depends only on this section (`fedbucket/tables/rows/encoding.py`), so that no row affects another.
A *level* is one of the values of a categorical column, and an *exact* fit is one without differential privacy.
"""

import math
from typing import Any, Literal

from pydantic import Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Magnitude, Noun, Text, absent_unless_used
from fedbucket.protocol.settings.tables.cohort import Baseline, Criteria
from fedbucket.protocol.settings.tables.columns import Category, Column, Date, Numeric, without_labels
from fedbucket.protocol.settings.tables.model_entry import RANGE_ROUNDS, ModelEntry
from fedbucket.protocol.settings.tables.models import (
    CLASS_LEVEL_METHOD,
    MODELS,
    NEWEST_METHOD,
    REGRESSIONS,
    SECTIONS,
    ModelName,
    ModelSections,
)
from fedbucket.protocol.settings.tables.regression import LEVEL_VERSION, Family, Glm, Survival, source_column

__all__ = [
    "NEWEST_METHOD",
    "RANGE_ROUNDS",
    "REGRESSIONS",
    "Category",
    "Column",
    "Date",
    "Numeric",
    "Table",
]

MAX_SITE_EFFECTS = 200  # a limit for the additive model, whose curvature matrix grows by a row and a column per site
# A pattern is a combination of input values. `holdout = "inputs"` holds out a fifth of the patterns, each with all its
# rows. With fewer patterns than this, that is not a fair sample, and no rows are held out.
MIN_PATTERNS = 200


# `exclude_if` leaves a default value out of the serialised settings, so that a new field does not change their digest.
class Table(ModelSections):
    """The agreed schema of the clients' tables, and the model to fit, with that model's own section."""

    version: Literal[1, 2] = Field(1, exclude_if=lambda version: version == 1)
    """How rows are read and split. Version 2 normalises cells, follows the `[file]` section of each client,
    and divides identical rows between training and the held-out set."""
    method: Literal[1, 2, 3] = Field(1, exclude_if=lambda method: method == 1)
    """What a model that is fitted from sums measures about its rows. Method 2 counts the rows that are left out, places
    the bins of evaluations and statistics more robustly, and computes statistics on all rows. Method 3 also corrects a
    private additive classifier's predicted number of rows in each class."""
    holdout: Literal["divided", "inputs", "secret"] = Field("divided", exclude_if=lambda rule: rule == "divided")
    """The rule by which version 2 holds out rows (`tables.rows.holdout`).

    Models that are fitted from sums use "secret", which decides by a hash with each site's own key. PyTorch models use
    "divided". "inputs" is retired.
    """
    skip_empty_lines: bool = Field(default=False, exclude_if=lambda skips: not skips)
    """Whether a line without any value is no row. False is retired for sums."""
    made_up: bool = Field(default=False, exclude_if=lambda is_made_up: not is_made_up)
    """Whether the study is a rehearsal, which reads only made-up rows. A local run sets it if a site has such rows."""
    site_column: Text | None = Field(default=None, exclude_if=lambda name: name is None)
    """The column that names each row's site in a table to predict. A local run sets it from its local.toml."""
    task: Literal["classification", "regression"]
    target: Text
    """The column that the model predicts."""
    outcome_required: bool = Field(default=True, exclude_if=lambda is_required: is_required)
    """Whether statistics and counts leave out the rows without a target, as every other study does."""
    model: ModelName
    """The model to fit, or the figures to publish: a name in `MODELS`."""
    pairs: bool | Literal["auto"] = Field(default=False, exclude_if=lambda pairs: not pairs)
    """Whether the additive model has pairwise interactions. "auto" decides by the declared rows and the noise."""
    site_effects: bool = Field(default=False, exclude_if=lambda site_effects: not site_effects)
    """Whether the additive model has an effect per site. A regression has this setting in its own section."""
    link: Literal["identity", "log"] = Field("identity", exclude_if=lambda link: link == "identity")
    """With "log", the additive model's effects multiply, and a negative target counts as 0."""
    exposure_column: Text | None = Field(None, exclude_if=absent_unless_used)
    """The time or size to which predictions are proportional under the log link. Its logarithm is an offset."""
    never_negative: bool = Field(default=False, exclude_if=lambda never_negative: not never_negative)
    """Whether a prediction model gives 0 instead of a negative number. A GLM does not read it."""
    event_first: bool = Field(default=False, exclude_if=lambda event_first: not event_first)
    """Whether predictions list two classes in the reverse order of their levels. The fit does not read it."""
    solver: Literal[1, 2] = Field(1, exclude_if=lambda solver: solver == 1)
    """How the private additive model fits three classes or more. Solver 1 can diverge, and is retired."""
    range_method: Literal[1, 2] = Field(1, exclude_if=lambda method: method == 1)
    """How a private study learns ranges. Method 1 can miss the size of a column that is mostly 0 or missing."""
    rescale: bool = Field(default=False, exclude_if=lambda rescales: not rescales)
    """Retired: whether a private additive model of two classes was rescaled if its risks were too flat."""
    person: Text | None = Field(None, exclude_if=absent_unless_used)
    """The column that identifies a person. It is never an input, a person is held out as a whole, and rows without it
    are left out. With privacy.unit = "person", ε holds for all rows of a person together."""
    noun: Noun | None = Field(None, exclude_if=absent_unless_used)
    """What results call one row: "patient", or "child/children" with an irregular plural."""
    ignore: tuple[str, ...] = ()
    """Columns that the model never sees, though files may have them: identifiers, free text."""
    learned: tuple[str, ...] = ()
    """Columns whose range or levels were taken from a client's data, and are not agreed yet."""
    per_site: bool = Field(default=False, exclude_if=lambda per_site: not per_site)
    """Whether statistics, counts, a validation or an exact regression also publish each site's own figures."""
    include: Criteria = Field({}, exclude_if=lambda criteria: not criteria)
    """The inclusion criteria, by column. A row that fails one, or lacks its value, is left out."""
    baseline: Baseline | None = Field(None, exclude_if=absent_unless_used)
    """What a statistics study adds for its baseline table. Other models do not read it."""
    typical_sizes: dict[Text, Magnitude] = Field({}, exclude_if=lambda sizes: not sizes)
    """The rough size of the values other than 0, by numeric column. A site whose values differ eightfold gets a local
    warning, which stops a local run. No fit reads it."""
    columns: dict[Text, Column]

    @property
    def entry(self) -> ModelEntry:
        """The properties of the table's model."""
        return MODELS[self.model]

    @property
    def sections(self) -> dict[str, Document]:
        """The model sections that are present, such as `[table.glm]`, by name."""
        return {name: getattr(self, name) for name in SECTIONS if getattr(self, name) is not None}

    @property
    def outcome(self) -> str | None:
        """The target's name if rows without a target are left out; None if it is treated like any other column."""
        if self.outcome_required or not self.entry.is_descriptive:  # only statistics and counts are descriptive
            return self.target
        return None

    @property
    def features(self) -> dict[str, Any]:
        """The columns that the model sees, by name, sorted. Empty if the model reads an encoder's embeddings."""
        if self.encoder is not None:
            return {}
        names = self.columns.keys() - {self.target}
        if self.survival:
            names.discard(self.survival.time)
        section = self.glm or self.survival
        if self.is_regression and section is not None and section.inputs is not None:
            # An input may be computed from a column: the source of "log(age)" is "age".
            source_columns = [source_column(name, self.columns) for name in section.inputs]
            names &= {self.exposure, *source_columns}
        return {name: self.columns[name] for name in sorted(names)}

    @property
    def embedded(self) -> list[str]:
        """The column of texts or image paths that an encoder reads, if there is one."""
        return [self.encoder.column] if self.encoder else []

    @property
    def inputs(self) -> list[str]:
        """The names of the columns that a prediction needs."""
        return [*self.features, *self.embedded]

    @property
    def has_log_link(self) -> bool:
        """Whether the model is additive with the log link: its terms add up to the log of the mean target."""
        return self.model == "additive" and self.link == "log"

    @property
    def has_class_levels(self) -> bool:
        """Whether a private fit of this model ends with the rounds that correct each class's predicted total."""
        return self.model == "additive" and bool(self.classes) and self.method >= CLASS_LEVEL_METHOD

    @property
    def has_level_round(self) -> bool:
        """Whether a private fit of this model ends with the round that corrects a GLM's predicted total."""
        return (
            self.model == "glm" and self.family in ("binomial", "poisson") and self.regression.version >= LEVEL_VERSION
        )

    @property
    def has_solver_choice(self) -> bool:
        """Whether the setting `solver` affects a private fit of this model."""
        return self.model == "additive" and len(self.classes) > 2

    @property
    def can_rescale(self) -> bool:
        """Whether the setting `rescale` affects a private fit of this model. Method 1 evaluates with other bins."""
        return self.model == "additive" and len(self.classes) == 2 and self.method > 1 and self.holds_out_rows

    @property
    def has_only_curves(self) -> bool:
        """Whether the study estimates only survival curves: it has no inputs, and counts events in a single round."""
        return self.is_regression and self.survival is not None and self.survival.inputs == ()

    @property
    def is_regression(self) -> bool:
        """Whether the model is a GLM or a survival model, whose result is a table of coefficients.

        Such a model holds out no rows. This differs from `task == "regression"`, which means a numeric target.
        """
        return self.model in REGRESSIONS

    @property
    def holds_out_rows(self) -> bool:
        """Whether a fifth of the rows is held out from training. A GLM or survival study uses all rows."""
        if self.holdout == "inputs" and self.person is None and self.has_few_patterns:
            return False
        # A report, such as statistics, publishes figures instead of a model. From method 2 on, they cover all rows.
        if self.entry.is_report and self.method > 1:
            return False
        # The sections decide, and not `model`: a statistics study may keep `[table.glm]`, to describe the rows that the
        # regression would use.
        return not any(MODELS[name].uses_all_rows for name in self.sections)

    @property
    def needs_persons(self) -> bool:
        """Whether the sums group rows by person, instead of only weighting each person's rows."""
        return self.person is not None and self.entry.groups_persons

    @property
    def has_few_patterns(self) -> bool:
        """Whether all inputs are categorical, with fewer than `MIN_PATTERNS` combinations of levels."""
        columns = self.features.values()
        if self.encoder or not all(isinstance(column, Category) for column in columns):
            return False
        return math.prod(len(column.levels) for column in columns) < MIN_PATTERNS

    @property
    def divides_identical_rows(self) -> bool:
        """Whether the number of identical rows in the file affects whether a row is held out."""
        if not self.holds_out_rows or self.version == 1:  # version 1 keeps identical rows together
            return False
        return self.holdout == "divided" and self.person is None and self.encoder is None

    @property
    def regression(self) -> Glm | Survival:
        """The section `[table.glm]` or `[table.survival]`. One of the two must be present."""
        section = self.glm or self.survival
        assert section is not None, "the settings require the model's section"
        return section

    @property
    def family(self) -> Family | None:
        """The family of a generalised linear model."""
        return self.glm.family if self.glm else None

    @property
    def exposure(self) -> str | None:
        """The column with a Poisson GLM's exposure. The additive model uses `exposure_column` instead."""
        return self.glm.exposure if self.glm else None

    @property
    def positive_class(self) -> str:
        """The target's class whose odds or hazard a regression models. The target must have two classes."""
        if self.survival:
            return self.survival.event
        # It is the class other than the reference level, which by default is the first.
        reference = getattr(self.columns[self.target], "reference", None)
        if reference == self.classes[1]:
            return self.classes[0]
        return self.classes[1]

    def note_label(self, level: str) -> str:
        """Return the label of a class in parentheses, to follow its code; empty if it has none."""
        label = getattr(self.columns[self.target], "level_labels", {}).get(level)
        return f" ({label})" if label else ""

    @property
    def non_negative(self) -> list[str]:
        """The columns whose values must not be negative: survival times, exposures and counts."""
        names = []
        if self.survival:
            names.append(self.survival.time)
        if self.exposure is not None:
            names.append(self.exposure)
        if self.family == "poisson":
            names.append(self.target)
        return names

    @property
    def risk_column(self) -> str | None:
        """The column of predicted risks, from 0 to 1, that a validation study evaluates; None if there is none."""
        if self.validation and self.classes:
            return self.validation.column
        return None

    @property
    def unscaled(self) -> list[str]:
        """The numeric and date inputs without an agreed centre and scale."""
        numbers = {name: column for name, column in self.features.items() if not isinstance(column, Category)}
        return [name for name, column in numbers.items() if getattr(column, "scale", None) is None]

    @property
    def classes(self) -> tuple[str, ...]:
        """The levels of the target; empty for a numeric target."""
        target = self.columns[self.target]
        if isinstance(target, Category):
            return target.levels
        return ()

    @property
    def output_classes(self) -> tuple[str, ...]:
        """The classes in the order in which users get their probabilities."""
        if self.reverses_outputs:
            return self.classes[::-1]
        return self.classes

    @property
    def reverses_outputs(self) -> bool:
        """Whether predictions list the two classes in the reverse order of their levels (`event_first`)."""
        return self.event_first and len(self.classes) == 2

    @property
    def read_columns(self) -> list[str]:
        """The columns that a client's file must have."""
        names = sorted(self.columns) + self.embedded
        if self.person:
            names.append(self.person)
        return names

    @property
    def uses_sums(self) -> bool:
        """Whether clients upload bounded sums over their rows (`protocol.sums`) instead of trained weights."""
        return self.entry.uses_sums

    def has_site_effects(self, sites: int) -> bool:
        """Return whether the model has an effect per site, in a study with this number of `sites`."""
        if self.is_regression:
            return bool(self.regression.site_effects)
        return self.model == "additive" and self.site_effects and 1 < sites <= MAX_SITE_EFFECTS

    def without_labels(self) -> "Table":
        """Return the table without its noun, and its columns' labels and units. They do not affect a fit."""
        columns = {name: without_labels(column) for name, column in self.columns.items()}
        return self.model_copy(update={"noun": None, "columns": columns})

    def without_empty_lines(self) -> "Table":
        """Return the table as a new study reads it. Version 1 skips empty lines without the setting."""
        return self.model_copy(update={"skip_empty_lines": self.version > 1})

    def included_levels(self, name: str) -> list[int]:
        """Return the indices of a category's levels that the inclusion criteria admit."""
        column = self.columns[name]
        assert isinstance(column, Category), "only a category has levels"
        admitted = None  # all levels
        if name in self.include:
            admitted = self.include[name].one_of
        if admitted is None:
            return list(range(len(column.levels)))
        return [index for index, level in enumerate(column.levels) if level in admitted]

    def possible_levels(self, name: str) -> list[int]:
        """Return the indices of the levels that an included row can have in the categorical column `name`.

        These are the `included_levels`, and one extra index for all unlisted values, unless such rows are left out.
        """
        indices = self.included_levels(name)
        drops_unlisted_rows = name == self.outcome or name in self.include
        if not drops_unlisted_rows:
            unlisted_index = len(getattr(self.columns[name], "levels", ()))
            indices.append(unlisted_index)
        return indices
