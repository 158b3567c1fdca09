"""Check the settings, and count the extra rounds, of an additive model with `table.link = "log"`.

The log link is for a target that is an *amount*: a non-negative number, such as a cost or a count. An *exposure*, such
as the time at risk, is a column to which the expected amount is proportional.
"""

from __future__ import annotations

from collections.abc import Iterator

from fedbucket.protocol.settings.tables.cohort import Criterion, bound_value
from fedbucket.protocol.settings.tables.columns import Numeric
from fedbucket.protocol.settings.tables.model_rules import ModelRules
from fedbucket.protocol.settings.tables.table import Table

# One round counts the amounts by order of magnitude, and two rounds set the overall scale of the predictions.
_LOG_LINK_ROUNDS = 3
_CLASS_LEVEL_ROUNDS = 2


class AdditiveRules(ModelRules):
    """The additive model, which has further rounds under the log link, and for classes under privacy."""

    def count_extra_rounds(self, table: Table, is_private: bool) -> int:
        rounds = super().count_extra_rounds(table, is_private)
        if table.has_log_link:
            return rounds + _LOG_LINK_ROUNDS
        if is_private and table.has_class_levels:
            return rounds + _CLASS_LEVEL_ROUNDS
        return rounds


def admits_only_positive(criterion: Criterion | None) -> bool:
    """Return whether an inclusion criterion leaves out 0 and all negative numbers."""
    if criterion is None:
        return False
    if criterion.above is not None:
        return bound_value(criterion.above) >= 0
    return criterion.at_least is not None and bound_value(criterion.at_least) > 0


def find_amount_conflicts(table: Table) -> Iterator[str]:
    """Yield the conflicts of `link` and `exposure_column`. A study that fits no model ignores both settings."""
    if table.entry.is_report:
        return
    if table.link == "log":
        if table.model != "additive":
            yield f'table.link: "log" needs the additive model, got {table.model}'
        elif table.classes:
            yield f'table.link: "log" needs a numeric target, and {table.target!r} has classes'
        elif table.method == 1:
            yield 'table.link: "log" needs method = 2'
    exposure = table.exposure_column
    if exposure is None:
        return
    if table.link != "log":
        yield "table.exposure_column: needs the log link"
    elif not isinstance(table.features.get(exposure), Numeric):
        yield f"table.exposure_column: expected a numeric column other than the target, got {exposure!r}"
    elif not admits_only_positive(table.include.get(exposure)):
        yield f"table.include.{exposure}: an exposure must be positive: add the criterion `above = 0`"
