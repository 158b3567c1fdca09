"""The request for a baseline table or a count of eligible rows, on the schema of another study."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from fedbucket.exchange.errors import RequestError
from fedbucket.exchange.settings import Table
from fedbucket.exchange.settings.models import COUNTS_EPSILON, NEWEST_METHOD, STATISTICS_EPSILON
from fedbucket.learners.proposals.options import Option
from fedbucket.learners.proposals.request import ModelRequest, Scope
from fedbucket.learners.proposals.schema import build_table, change_model
from fedbucket.learners.statistics.missing_levels import add_missing_levels
from fedbucket.tables.normalising import match_name


@dataclass(frozen=True)
class StatisticsRequest(ModelRequest):
    """Descriptive statistics.

    Attributes:
        only_counts: count the eligible rows, and describe no column.
        by: the category whose levels divide the baseline table.
        per_site: whether each site's own figures are published too.
    """

    title: ClassVar[str] = "Baseline table (Table 1) and cohort counts"
    study_options: ClassVar[Sequence[Option]] = (
        Option(
            "--statistics",
            None,
            f"Describe the table's columns, at ε = {STATISTICS_EPSILON:g}.",
            type=bool,
            selects="statistics",
        ),
        Option(
            "--counts",
            "only_counts",
            f"Only count the eligible rows, at ε = {COUNTS_EPSILON}.",
            type=bool,
            selects="counts",
        ),
        Option("--by", "by", "Divide the baseline table by this category.", "COLUMN"),
        Option(
            "--per-site/--no-per-site",
            "per_site",
            "Publish each site's own figures, without secure aggregation.  [default: off]",
            type=bool,
        ),
    )

    only_counts: bool = False
    by: str | None = None
    per_site: bool = False

    def check(self, scope: Scope) -> None:
        if self.only_counts and self.by is not None:
            raise RequestError("by", "a count has no groups", related=["only_counts"])

    def propose_from_schema(self, schema: Table, scope: Scope) -> Table:
        content = change_model(schema.model_dump(mode="json"), "counts" if self.only_counts else "statistics")
        content |= {"method": NEWEST_METHOD, "per_site": self.per_site}
        if self.by is not None:
            content["baseline"] = {"by": match_name(self.by, schema.columns)}
        return build_table(content, {"by": "by"})

    @classmethod
    def complete_draft(cls, content: dict[str, Any], examples: Mapping[str, Any], changed: Collection[str]) -> None:
        """Let an exact baseline table count missing values apart from unlisted ones."""
        is_exact = isinstance(content.get("privacy"), dict) and content["privacy"].get("mechanism") == "none"
        if is_exact and content["table"]["model"] == "statistics":
            content["table"] = add_missing_levels(content["table"])
