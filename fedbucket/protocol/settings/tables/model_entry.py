"""`ModelEntry` describes one value of `table.model`. `settings.tables.models.MODELS` has one entry per model."""

from __future__ import annotations

from dataclasses import dataclass

from fedbucket.protocol.documents import Document

RANGE_ROUNDS = 3  # the first rounds, which locate each numeric column's values with successively finer histograms
EVALUATION_ROUNDS = 2  # the last rounds, which score a prediction model on the held-out rows
MODEL_EPSILON = 4.0  # the default ε of a study that fits a model


@dataclass(frozen=True)
class ModelEntry:
    """The properties of one value of `table.model`.

    Attributes:
        tasks: the values of `table.task` that the model supports.
        uses_sums: whether clients upload bounded sums over their rows instead of trained weights.
        learns_ranges: whether the first rounds learn the distributions of numbers and dates.
        other_rounds: the number of further rounds, such as those for evaluation. They come on top of the setting
            `rounds` and any rounds that learn ranges.
        has_privacy: whether the model can be fitted under differential privacy.
        is_report: whether the study publishes figures on all included rows, instead of a model.
        is_regression: whether the result is a table of coefficients.
        section: the class of the model's required section `[table.NAME]`; None if it has no section.
        section_kept_by: the other values of `table.model` with which this section is allowed. For example, a
            statistics study may keep `[table.glm]`, to describe the rows that the regression would use.
        is_descriptive: whether the study only describes the rows, so that inclusion criteria may leave a single class.
        uses_all_rows: whether a table with this model's section holds out no rows.
        groups_persons: whether the sums group rows by person, instead of only weighting each person's rows.
        oldest_method: the lowest `table.method` (the version of the statistical method) that supports the model.
        default_epsilon: the ε of a new study, unless the user sets one.
    """

    tasks: tuple[str, ...] = ("classification", "regression")
    uses_sums: bool = True
    learns_ranges: bool = False
    other_rounds: int = 0
    has_privacy: bool = True
    is_report: bool = False
    is_regression: bool = False
    section: type[Document] | None = None
    section_kept_by: tuple[str, ...] = ("statistics", "counts")
    is_descriptive: bool = False
    uses_all_rows: bool = False
    groups_persons: bool = False
    oldest_method: int = 1
    default_epsilon: float = MODEL_EPSILON
