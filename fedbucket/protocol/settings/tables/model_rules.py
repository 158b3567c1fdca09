"""`ModelRules` checks the settings of one value of `table.model`, and counts its rounds."""

from collections.abc import Iterator

from fedbucket.protocol.settings.federation_fields import FederationFields
from fedbucket.protocol.settings.tables.columns import Category
from fedbucket.protocol.settings.tables.model_entry import RANGE_ROUNDS
from fedbucket.protocol.settings.tables.table import Table


class ModelRules:
    """The rules that follow from a model's `ModelEntry`. A model with special rules or rounds has a subclass."""

    def fixed_rounds(self, table: Table) -> int | None:
        """Return the only value that the setting `rounds` may have; None if the user may choose it."""
        return 1 if table.entry.is_report else None

    def count_range_rounds(self, table: Table) -> int:
        """Return how many first rounds learn the distributions of numbers and dates."""
        has_numbers = any(not isinstance(column, Category) for column in table.columns.values())
        if table.entry.learns_ranges and has_numbers:
            return RANGE_ROUNDS
        return 0

    def count_extra_rounds(self, table: Table, is_private: bool) -> int:
        """Return the number of rounds that a study has on top of the setting `rounds`."""
        return self.count_range_rounds(table) + table.entry.other_rounds

    def find_section_conflicts(self, table: Table) -> Iterator[str]:
        """Yield the conflicts of this model's section, given a valid target. Each message starts with a setting."""
        yield from ()

    def find_study_conflicts(self, settings: FederationFields, table: Table) -> Iterator[str]:
        """Yield the conflicts with the settings outside `[table]`. Each message starts with a setting."""
        yield from ()
