"""The registry of the values of `table.model`, each with its section and its properties.

`rules` maps the same names to each model's special rules, and `learners.kinds` to the code that fits it.
"""

from typing import TYPE_CHECKING, Literal

from pydantic import Field, create_model

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import absent_unless_used
from fedbucket.protocol.settings.tables.encoder import CALIBRATION_ROUNDS, PREPARATION_ROUNDS, Encoder
from fedbucket.protocol.settings.tables.model_entry import EVALUATION_ROUNDS, ModelEntry
from fedbucket.protocol.settings.tables.regression import Glm, Survival
from fedbucket.protocol.settings.tables.validation import Validation

NEWEST_METHOD = 2  # the highest value of `table.method` that changes every model from sums
CLASS_LEVEL_METHOD = 3  # the one that adds level rounds to a private additive classifier
NEWEST_RANGE_METHOD = 2  # the highest value of `table.range_method`
RANGE_SEARCH_MODELS = ("additive", "statistics", "glm", "survival")  # the models that read `table.range_method`
NEWEST_SOLVER = 2  # the highest value of `table.solver`
COUNTS_EPSILON = 0.5  # the default ε of a study that only counts rows
STATISTICS_EPSILON = 1.0  # the default ε of descriptive statistics
VALIDATION_EPSILON = 2.0  # the default ε of a validation study
BINNING_ROUNDS = 2  # the rounds in which boosted trees find their bins
_MARGINAL_ROUNDS = 1  # the round in which the additive model counts each input's marginal distribution

MODELS: dict[str, ModelEntry] = {
    "additive": ModelEntry(learns_ranges=True, other_rounds=_MARGINAL_ROUNDS + EVALUATION_ROUNDS),
    "logistic": ModelEntry(tasks=("classification",), uses_sums=False),
    "linear": ModelEntry(tasks=("regression",), uses_sums=False),
    "mlp": ModelEntry(uses_sums=False),
    "statistics": ModelEntry(
        learns_ranges=True, is_report=True, is_descriptive=True, default_epsilon=STATISTICS_EPSILON
    ),
    "counts": ModelEntry(
        is_report=True, is_descriptive=True, groups_persons=True, oldest_method=2, default_epsilon=COUNTS_EPSILON
    ),
    "validation": ModelEntry(
        is_report=True, section=Validation, section_kept_by=(), oldest_method=2, default_epsilon=VALIDATION_EPSILON
    ),
    "trees": ModelEntry(other_rounds=BINNING_ROUNDS + EVALUATION_ROUNDS, has_privacy=False),
    "encoder": ModelEntry(
        tasks=("classification",),
        other_rounds=PREPARATION_ROUNDS + CALIBRATION_ROUNDS + EVALUATION_ROUNDS,
        section=Encoder,
        section_kept_by=("statistics",),
    ),
    "glm": ModelEntry(section=Glm, uses_all_rows=True, groups_persons=True, is_regression=True),
    "survival": ModelEntry(
        tasks=("classification",), section=Survival, uses_all_rows=True, groups_persons=True, is_regression=True
    ),
}
SUM_MODELS = tuple(name for name, entry in MODELS.items() if entry.uses_sums)
REPORTS = tuple(name for name, entry in MODELS.items() if entry.is_report)  # these publish figures, not a model
REGRESSIONS = tuple(name for name, entry in MODELS.items() if entry.is_regression)
SECTIONS = {name: entry.section for name, entry in MODELS.items() if entry.section is not None}

if TYPE_CHECKING:
    ModelName = str

    class ModelSections(Document):
        """The sections that code accesses as attributes, for type checkers. At run time, `SECTIONS` defines them."""

        glm: Glm | None = None
        survival: Survival | None = None
        encoder: Encoder | None = None
        validation: Validation | None = None

else:
    ModelName = Literal[tuple(MODELS)]
    # One optional field per section, in the form that `create_model` takes: (type, default).
    _SECTION_FIELDS = {
        name: (section | None, Field(None, exclude_if=absent_unless_used)) for name, section in SECTIONS.items()
    }
    ModelSections = create_model("ModelSections", __base__=Document, **_SECTION_FIELDS)


def allows_section(model: str, section: str) -> bool:
    """Return whether a table with this `model` may have `[table.SECTION]`.

    A section is named after its model, but some other models may keep it. For example, a statistics study may keep
    `[table.glm]`, to describe the rows that the regression would use.
    """
    return model == section or model in MODELS[section].section_kept_by
