"""Count the rounds of `table.model = "statistics"`, a study that publishes descriptive statistics of each column."""

from __future__ import annotations

from fedbucket.protocol.settings.tables.columns import Category
from fedbucket.protocol.settings.tables.model_entry import RANGE_ROUNDS
from fedbucket.protocol.settings.tables.model_rules import ModelRules
from fedbucket.protocol.settings.tables.table import Table

QUANTILE_ROUNDS = 4  # the rounds in which exact statistics search for the quantiles, before the last round


class StatisticsRules(ModelRules):
    """The rules of a statistics study.

    With differential privacy, the first rounds estimate the ranges that the schema does not state. Without it, they
    search for the quantiles instead, unless the study uses the older method (`table.method = 1`).
    """

    def count_range_rounds(self, table: Table) -> int:
        numeric_columns = [column for column in table.columns.values() if not isinstance(column, Category)]
        if any(column.range is None for column in numeric_columns):
            return RANGE_ROUNDS
        return 0

    def count_extra_rounds(self, table: Table, is_private: bool) -> int:
        """Return the number of rounds that the study has on top of the setting `rounds`."""
        if is_private or table.method == 1:
            return self.count_range_rounds(table)
        has_numbers = any(not isinstance(column, Category) for column in table.columns.values())
        return QUANTILE_ROUNDS if has_numbers else 0
