"""Propose the `[table]` of a generalised linear model or a survival model, from data files or from an agreed schema.

An *exact* study has no differential privacy. *Site effects* give each site its own intercept. The *grid* lists the
times at which survival is estimated. A table's *content* is its settings as a dict, before validation.

A request's `site_effects` is True, False, or None for the default. The default becomes `AUTO` in the table, which means
site effects for whichever sites the study will have. An exact survival model is Cox's model, *stratified* by
site: each site has its own baseline hazard, so it is always adjusted for site, and needs no site effects.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Self

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.regression import (
    EXACT_ROUNDS,
    MAX_STEPS,
    PRIVATE_ROUNDS,
    order_sites,
    source_column,
)
from fedbucket.protocol.settings.tables.rules import rules_of
from fedbucket.table_models.proposals.options import Option
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.proposals.schema import find_column, retarget
from fedbucket.table_models.proposals.unsupported import require_no_formula
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.output.notes import METHOD_NAMES
from fedbucket.table_models.regression.planning import (
    drafts,
    from_dictionary,
    time_grid,
)
from fedbucket.table_models.regression.planning.drafted_sections import find_unit, propose_site_effects, set_grid
from fedbucket.table_models.regression.planning.empty_levels import (
    drop_missing_levels,
)
from fedbucket.table_models.regression.planning.from_files import RegressionProposal, propose_regression
from fedbucket.table_models.regression.planning.options import OPTIONS
from fedbucket.table_models.regression.planning.references import choose_references
from fedbucket.table_models.regression.planning.rehearsal import rehearse_regression
from fedbucket.table_models.regression.planning.specification import (
    RegressionSpecification,
    change_section,
    specify_table,
)
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.dictionaries.proposal import propose_schema
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.inclusion import parse_criteria
from fedbucket.tables.schema.column_options import split_level
from fedbucket.tables.schema.proposal import SchemaProposal
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import count

_ANY_SITE = "site"  # a placeholder for the client ids in `site_effects`, until the roster is known


@dataclass(frozen=True)
class RegressionRequest(RegressionSpecification, ModelRequest):
    """A request for a study that estimates odds ratios, rate ratios, mean differences or survival.

    `RegressionSpecification` describes most fields.

    Attributes:
        event_rate: the expected share of rows with the outcome. Only the forecast reads it.
        follow_up: the time at which the grid ends, for a draft from a data dictionary.
    """

    event_rate: float | None = None
    follow_up: float | None = None

    title: ClassVar[str] = "Regression (--model glm) and survival analysis (--time, --event)"
    options: ClassVar[Sequence[Option]] = OPTIONS
    examples: ClassVar[Mapping[str, str]] = {
        "Odds ratios (logistic regression)": "--model glm --target died --main-input smoker",
        "Survival curves and hazard ratios": "--time months --event died=yes --group arm",
    }

    @property
    def wants_privacy(self) -> bool:
        return self.private

    @property
    def names_outcome(self) -> bool:
        return bool(self.event)

    @property
    def lists_terms(self) -> bool:
        return bool(self.inputs)

    def check(self, scope: Scope) -> None:
        """Raise RequestError for an option that is out of range, or that does not apply to the requested model."""
        if bool(self.time) != bool(self.event):
            missing = "event" if self.time else "time"
            raise RequestError(missing, "is missing: a survival model needs both a time and an event")
        for field in ("group", "horizon", "steps", "follow_up"):
            if getattr(self, field) and not self.time:
                raise RequestError(field, "applies only to a survival model", related=["time", "event"])
        if self.steps is not None and not 1 <= self.steps <= MAX_STEPS:
            raise RequestError("steps", f"expected 1 to {MAX_STEPS}, got {self.steps}")
        for field, time in {"horizon": self.horizon, "follow_up": self.follow_up}.items():
            if time is not None and not 0 < time < math.inf:
                raise RequestError(field, f"expected a time above 0, got {time}")
        if self.per_site and self.private and scope.is_private:
            raise RequestError("per_site", "needs a study without differential privacy", related=["is_private"])
        only_for_glm = {"target": scope.target, "family": self.family, "exposure": self.exposure, "bounds": self.bounds}
        for field, value in only_for_glm.items():
            if value and self.time:
                raise RequestError(field, "does not apply to a survival model", related=["time"])

    def list_variables(self, names: Collection[str]) -> list[str | None]:
        request = self.matched_with(names)
        factors = [factor for pair in request.interactions for factor in pair.split(":")]
        columns = [source_column(term, names) for term in (*request.inputs, *factors, request.main_input or "")]
        columns += [split_level(reference, names)[0] for reference in request.references]
        return [*columns, request.group, request.time, request.exposure]

    def propose_from_files(self, sites: Sites, scope: Scope) -> SchemaProposal:
        if self.follow_up is not None:
            raise RequestError("follow_up", "applies only to a data dictionary: the files show the follow-up")
        request = self._resolve(scope, sites.names)
        valid_terms = [*sites.names, *(f"log({name})" for name in sites.names)]
        for term in request.inputs or ():
            require_no_formula("inputs", term, valid_terms)
        return propose_regression(
            sites,
            scope.target,
            scope.person,
            request,
            include=scope.include or (),
            event_level=scope.event_level,
            time_unit=scope.units.get(request.time or ""),
        )

    def propose_from_schema(self, schema: Table, scope: Scope) -> Table:
        """Return the regression's table on the columns of an agreed schema, without reading any data."""
        request = self._resolve(scope, schema.columns)
        content = _adapt_schema(schema, scope.target, request)
        if request.time and not request.grid:
            request = replace(request, grid=_find_agreed_grid(schema, request.time))
        ignored = dict.fromkeys(content["ignore"], "is not among the agreed columns")
        table, _ = specify_table(content, ignored, request, include=None)
        # A schema that is already a regression's keeps its agreed levels and reference levels.
        if not schema.is_regression:
            table = drop_missing_levels(table)
        if request.chooses_references and not schema.is_regression:
            table = choose_references(table)
        if schema.is_regression:
            site_level = [name for name in schema.regression.site_level if name in table.columns]
            nearly_site_level = [name for name in schema.regression.nearly_site_level if name in table.columns]
            table = change_section(table, site_level=site_level, nearly_site_level=nearly_site_level)

        if table.survival is not None:
            unit = find_unit(table, scope.units.get(table.survival.time))
            grid = request.grid
            if request.steps:
                grid = time_grid.divide_grid(grid, unit, request.steps)
            table = set_grid(table, grid, request, is_grid_given=True)

        table = propose_site_effects(table, request)
        return self.adapt_to_roster(table, examples={_ANY_SITE: 1}, is_private=request.private)

    def propose_from_dictionary(self, dictionary: Dictionary, scope: Scope) -> SchemaProposal:
        request = self._resolve(scope, dictionary.names)
        dictionary, target = from_dictionary.adapt_columns(dictionary, request, scope.target)
        event = from_dictionary.code_event(dictionary, request)
        request = replace(
            request,
            event=None if event is None else f"{target}={event}",
            references=from_dictionary.code_references(dictionary, request),
            grid=from_dictionary.choose_grid(dictionary, request, self.follow_up),
        )
        proposal = propose_schema(dictionary, target, event or scope.event_level)
        schema = proposal.table.model_copy(update={"include": parse_criteria(proposal.table, scope.include or ())})
        table = request.propose_from_schema(schema, replace(scope, target=target))
        if request.chooses_references:
            table = from_dictionary.choose_labelled_references(table, dictionary, request)
        ignored = dict.fromkeys(table.ignore, "is not among the chosen inputs") | dict(proposal.ignored)
        notices = (*proposal.notices, *from_dictionary.note_assumptions(table, request, self.follow_up))
        return replace(proposal, table=table, ignored=ignored, notices=notices)

    def adapt_to_roster(self, table: Table, examples: Mapping[str, int], is_private: bool) -> Table:
        is_stratified = table.survival is not None and not is_private  # Cox's model
        if self.site_effects and not is_stratified:
            return with_site_effects(table, examples)
        return table

    def count_rounds(self, table: Table, is_private: bool) -> int:
        return count_rounds(table, is_private)

    def expect_event_rate(self, proposal: SchemaProposal) -> float | None:
        if self.event_rate is None and isinstance(proposal, RegressionProposal):
            return proposal.event_rate
        return self.event_rate

    def rehearse(self, settings: FederationSettings, sources: Mapping[str, Source]) -> Forecast:
        forecast = rehearse_regression(settings, sources)
        if self.event_rate is not None and settings.table is not None and settings.table.classes:
            return forecast._replace(precision=None)  # only the formula can assume another rate than the files have
        return forecast

    def describe(self, settings: FederationSettings) -> Iterator[str]:
        yield from describe_regression(settings)
        is_stratified = self.time and not settings.uses_dp
        if self.site_effects is False and len(settings.client) > 1 and not is_stratified:
            yield "The model does not adjust for site, which can confound its estimates."

    @classmethod
    def complete_draft(cls, content: dict[str, Any], examples: Mapping[str, Any], changed: Collection[str]) -> None:
        drafts.match_site_effects(content, examples, changed)

    @classmethod
    def needs_all_clients(cls, content: Mapping[str, Any]) -> bool:
        """Return True for an exact fit, whose estimates should equal a fit on the pooled rows of all sites."""
        return drafts.is_exact(content)

    def _resolve(self, scope: Scope, names: Collection[str]) -> Self:
        """Return the request with its columns spelled as in `names`, and with the scope's choice of privacy."""
        return replace(self.matched_with(names), private=self.private and scope.is_private)


def with_site_effects(table: Table, examples: Mapping[str, int]) -> Table:
    """Return the table with an intercept for each client. `examples` has each client's declared rows."""
    table = change_section(table, site_effects=order_sites(examples))
    _ = Design(table).terms  # raises SettingsError if there are too many terms
    return table


def count_rounds(table: Table, is_private: bool) -> int:
    """Return the number of rounds for a new study's setting `rounds`."""
    default_rounds = PRIVATE_ROUNDS if is_private else EXACT_ROUNDS
    return rules_of(table).fixed_rounds(table) or default_rounds


def describe_regression(settings: FederationSettings) -> Iterator[str]:
    """Yield a phrase that names the regression, and a sentence on its adjustment for site."""
    table = settings.table
    assert table is not None, "a regression has a schema"
    if table.classes:
        outcome = f"{table.target!r} = {table.positive_class!r}{table.note_label(table.positive_class)}"
    else:
        outcome = repr(table.target)
    if table.has_only_curves:
        yield f"Survival curves of {outcome}, without inputs"
        return
    method, effect_measure = METHOD_NAMES[table.family]
    is_slope = ~Design(table).is_intercept  # site effects count as intercepts
    terms = int(is_slope.sum())
    yield f"{method} of {outcome} with {count(terms, 'term')}, for {effect_measure}"
    if table.survival and not settings.uses_dp:  # a Cox model without differential privacy
        yield "The model is stratified by site, so it needs no site effects."
    elif table.regression.site_effects:
        yield "The model is adjusted for site."


def _adapt_schema(schema: Table, target: str | None, request: RegressionSpecification) -> dict[str, Any]:
    """Return the content of a table with the request's outcome, on the columns of a schema."""
    if request.event:
        event, _ = split_level(request.event, schema.columns)
        target = find_column(schema, "event", event)
    else:
        target = find_column(schema, "target", target or schema.target)
    column_fields = {"time": request.time, "exposure": request.exposure, "group": request.group}
    needed_columns = {find_column(schema, field, name) for field, name in column_fields.items() if name}
    needed_columns |= {source_column(name, schema.columns) for name in request.inputs}
    model = "survival" if request.time else "glm"
    content = retarget(schema, model, target, needed_columns)
    if not schema.is_regression:  # a prediction encodes a missing value, whereas a regression leaves out its row
        for column in content["columns"].values():
            column.pop("missing", None)
    return content


def _find_agreed_grid(schema: Table, time: str) -> Sequence[float]:
    if schema.survival is None or schema.survival.time != time:
        raise RequestError("grid", f"is missing: give the values of {time!r} at which survival is estimated")
    return schema.survival.grid
