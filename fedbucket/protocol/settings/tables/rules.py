"""The registry of the table models that have special rules or rounds."""

from collections.abc import Mapping

from fedbucket.protocol.settings.tables.amounts import AdditiveRules
from fedbucket.protocol.settings.tables.model_rules import ModelRules
from fedbucket.protocol.settings.tables.regression_rules import GlmRules, SurvivalRules
from fedbucket.protocol.settings.tables.section_rules import EncoderRules, ValidationRules
from fedbucket.protocol.settings.tables.statistics import StatisticsRules
from fedbucket.protocol.settings.tables.table import Table

RULES: Mapping[str, ModelRules] = {
    "additive": AdditiveRules(),
    "statistics": StatisticsRules(),
    "validation": ValidationRules(),
    "encoder": EncoderRules(),
    "glm": GlmRules(),
    "survival": SurvivalRules(),
}


def rules_of(table: Table, model: str | None = None) -> ModelRules:
    """Return the rules of the table's model, or of another `model` whose section the table keeps."""
    return RULES.get(model or table.model, ModelRules())


def count_range_rounds(table: Table) -> int:
    """Return the number of initial rounds that learn the distributions of numbers and dates."""
    return rules_of(table).count_range_rounds(table)


def count_extra_rounds(table: Table, *, is_private: bool) -> int:
    """Return the number of rounds that a study has on top of the setting `rounds`, without those of interactions."""
    return rules_of(table).count_extra_rounds(table, is_private)
