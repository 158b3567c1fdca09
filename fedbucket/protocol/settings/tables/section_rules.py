"""Check the sections, and count the rounds, of `table.model = "encoder"` and `"validation"`."""

from collections.abc import Iterator

from fedbucket.protocol.settings.tables.model_entry import RANGE_ROUNDS
from fedbucket.protocol.settings.tables.model_rules import ModelRules
from fedbucket.protocol.settings.tables.table import Table

# One round finds the range in which the predictions lie. A survival study does not need this round.
_LOCATING_ROUNDS = 1


class EncoderRules(ModelRules):
    """A classifier on the embeddings of a pretrained encoder."""

    def find_section_conflicts(self, table: Table) -> Iterator[str]:
        assert table.encoder is not None, "the table has this section"
        if table.version == 1:
            yield "table.encoder: needs table.version = 2"
        if table.encoder.column in (*table.columns, *table.ignore, table.person):
            yield f"table.encoder.column: expected a column with no other use, got {table.encoder.column!r}"
        yield from (f"table.encoder.{mistake}" for mistake in table.encoder.contradictions())


class ValidationRules(ModelRules):
    """A validation study. It learns the range of a numeric outcome, but not the ranges of the inputs."""

    def count_range_rounds(self, table: Table) -> int:
        if table.task == "regression":
            return RANGE_ROUNDS
        return 0

    def count_extra_rounds(self, table: Table, is_private: bool) -> int:
        is_survival = table.validation is not None and table.validation.time is not None
        if is_survival:
            return self.count_range_rounds(table)
        return self.count_range_rounds(table) + _LOCATING_ROUNDS

    def find_section_conflicts(self, table: Table) -> Iterator[str]:
        assert table.validation is not None, "the table has this section"
        for conflict in table.validation.contradictions(table.columns, table.target):
            yield f"table.validation.{conflict}"
