"""Turn a user's request for a baseline table ("Table 1"), or for a count of eligible rows, into `[table]` settings."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Self

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.current_methods import with_current_table
from fedbucket.protocol.settings.tables.models import COUNTS_EPSILON, STATISTICS_EPSILON
from fedbucket.table_models.proposals.options import FindModel, Option
from fedbucket.table_models.proposals.prediction import DEFAULT_MODEL
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.proposals.schema import build_table, change_model
from fedbucket.table_models.statistics.missing_levels import add_missing_levels
from fedbucket.table_models.statistics.short_scales import bound_short_scales
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.dictionaries.proposal import find_target, propose_schema, read_as_category
from fedbucket.tables.formats.normalising import match_name
from fedbucket.tables.schema.persons import find_persons
from fedbucket.tables.schema.proposal import SchemaProposal, propose
from fedbucket.tables.schema.sites import Sites

_REQUEST_FIELD_BY_SETTING = {"by": "by"}  # reports an invalid `baseline.by` as a mistake in the request's `by`


@dataclass(frozen=True)
class StatisticsRequest(ModelRequest):
    """A request for descriptive statistics, with its command-line options.

    Attributes:
        only_counts: count the eligible rows, and describe no column.
        by: the category whose levels divide the baseline table.
        per_site: whether each site's own figures are published too.
    """

    title: ClassVar[str] = "Baseline table (Table 1) and cohort counts"
    study_options: ClassVar[Sequence[Option]] = (
        Option(
            "--statistics",
            None,  # sets no field: the flag only selects the kind of study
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
        Option("--by", "by", "Group the baseline table by this category.", "COLUMN"),
        Option(
            "--per-site/--no-per-site",
            "per_site",
            "Publish each site's own figures, without secure aggregation.  [default: off]",
            type=bool,
        ),
    )

    describes_columns: ClassVar[bool] = True

    only_counts: bool = False
    by: str | None = None
    per_site: bool = False

    @classmethod
    def from_options(cls, model: str | None, values: Mapping[str, Any], find_model: FindModel) -> Self:
        return cls(**{"only_counts": model == "counts", **values})

    def check(self, scope: Scope) -> None:
        if self.only_counts and self.by is not None:
            raise RequestError("by", "a count has no groups", related=["only_counts"])

    def list_variables(self, names: Collection[str]) -> list[str | None]:
        return [self.by]

    def propose_from_files(self, sites: Sites, scope: Scope) -> SchemaProposal:
        groups = [match_name(self.by, sites.names)] if self.by else []
        proposal = _propose_columns(sites, scope, groups)
        return self._adapt_proposal(proposal, scope)

    def propose_from_dictionary(self, dictionary: Dictionary, scope: Scope) -> SchemaProposal:
        if self.by is not None:
            dictionary = read_as_category(dictionary, "by", self.by)
        target = find_target(dictionary, scope.target).name
        return self._adapt_proposal(propose_schema(dictionary, target, keeps_levels=True), scope)

    def _adapt_proposal(self, proposal: SchemaProposal, scope: Scope) -> SchemaProposal:
        """Turn the proposal of the default model into that of this study."""
        content = self.propose_from_schema(proposal.table, scope).model_dump(mode="json")
        has_exact_statistics = not scope.is_private and not self.only_counts
        # Only a study without noise gives missing values their own level. With DP, that extra count would add noise.
        if has_exact_statistics:
            content = add_missing_levels(content)
        table = build_table(content, fields=_REQUEST_FIELD_BY_SETTING)
        if scope.target is None:  # the target is only a placeholder, and excludes no rows
            proposal = replace(proposal, rare=(), unknown=0)  # report no rare classes and no rows without a target
        return replace(proposal, table=table)

    def propose_from_schema(self, schema: Table, scope: Scope) -> Table:
        model = "counts" if self.only_counts else "statistics"
        content = change_model(schema.model_dump(mode="json"), model)
        content["per_site"] = self.per_site
        if scope.is_private and not self.only_counts:
            content["columns"] = bound_short_scales(content["columns"])
        if self.by is not None:
            content["baseline"] = {"by": match_name(self.by, schema.columns)}
        return build_table(with_current_table(content, scope.is_private), fields=_REQUEST_FIELD_BY_SETTING)

    @classmethod
    def complete_draft(cls, content: dict[str, Any], examples: Mapping[str, Any], changed: Collection[str]) -> None:
        """In a baseline table without noise, give each category a separate level for its missing values."""
        is_exact = isinstance(content.get("privacy"), dict) and content["privacy"].get("mechanism") == "none"
        if is_exact and content["table"]["model"] == "statistics":
            content["table"] = add_missing_levels(content["table"])


def _propose_columns(sites: Sites, scope: Scope, groups: Sequence[str]) -> SchemaProposal:
    """Propose a schema of all suitable columns. A schema needs a target, so if none is given, choose a placeholder."""
    if scope.target is not None:
        return propose(sites, scope.target, DEFAULT_MODEL, scope.person, groups, keeps_levels=True)
    if scope.person == "":  # declares that the table has no person column
        persons = None
    else:
        persons = find_persons(sites, sites.names, scope.person)
    candidates = [name for name in sites.names if persons is None or name != persons.column]

    def count_distinct_values(name: str) -> int:
        pooled_counts: Counter[str] = Counter()
        for site_counts in sites.values(name):
            pooled_counts += site_counts
        return len(pooled_counts)

    # The column with the fewest values is the least likely to be an identifier.
    for target in sorted(candidates, key=count_distinct_values):
        with suppress(RequestError):  # if this column cannot be a target, try the next one
            # A grouping column must stay a category, even if it holds numbers. None infers the task from the values.
            task = "classification" if target in groups else None
            return propose(sites, target, DEFAULT_MODEL, scope.person, groups, task, keeps_levels=True)
    raise RequestError("columns", "expected at least one category or number to describe")
