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

import numpy as np

from fedbucket.protocol import shell
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.regression import (
    AUTO,
    EXACT_ROUNDS,
    MAX_STEPS,
    PRIVATE_ROUNDS,
    order_sites,
    source_column,
)
from fedbucket.protocol.settings.tables.rules import rules_of
from fedbucket.table_models.proposals.options import Option
from fedbucket.table_models.proposals.prediction import DEFAULT_MODEL
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.proposals.schema import find_column, retarget, with_event
from fedbucket.table_models.proposals.unsupported import require_no_formula
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.output.notes import METHOD_NAMES
from fedbucket.table_models.regression.planning import (
    drafts,
    file_survey,
    from_dictionary,
    site_adjustment,
    time_grid,
    within_sites,
)
from fedbucket.table_models.regression.planning.empty_levels import (
    drop_missing_levels,
    warn_of_unused_levels,
)
from fedbucket.table_models.regression.planning.forecast import measure_event_rate
from fedbucket.table_models.regression.planning.options import OPTIONS
from fedbucket.table_models.regression.planning.references import choose_references
from fedbucket.table_models.regression.planning.rehearsal import rehearse_regression
from fedbucket.table_models.regression.planning.sparse_inputs import warn_of_sparse_inputs
from fedbucket.table_models.regression.planning.specification import (
    RegressionSpecification,
    change_section,
    specify_table,
    warn_of_lost_inputs,
)
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.tables.blocks.streaming import PooledRows, StoredRows
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.dictionaries.proposal import propose_schema
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.inclusion import parse_criteria
from fedbucket.tables.schema.codes import find_numeric_codes
from fedbucket.tables.schema.column_options import split_level
from fedbucket.tables.schema.proposal import SchemaProposal, merge_doubts, propose
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import count

_MAX_LISTED_COLUMNS = 10  # the maximum number of columns that an error lists
_ANY_SITE = "site"  # a placeholder for the client ids in `site_effects`, until the roster is known


@dataclass(frozen=True)
class RegressionProposal(SchemaProposal):
    """A proposal, with the share of the files' rows that have an event."""

    event_rate: float | None = None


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
            unit = _find_unit(table, scope.units.get(table.survival.time))
            grid = request.grid
            if request.steps:
                grid = time_grid.divide_grid(grid, unit, request.steps)
            table = _set_grid(table, grid, request, is_grid_given=True)

        table = _propose_site_effects(table, request)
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


def propose_regression(
    sites: Sites,
    target: str | None,
    person: str | None,
    request: RegressionRequest,
    include: Sequence[str] = (),
    event_level: str | None = None,
    time_unit: str | None = None,
) -> SchemaProposal:
    """Propose a regression from the sites' files. Raises TaskError or SettingsError for unsuitable data or options.

    Args:
        include: inclusion criteria, such as `age >= 18`. Their columns need not be inputs.
        event_level: the level of the target that counts as the event.
        time_unit: the unit of the time column, if the user names it.
    """
    event_column = None
    if request.event:  # such as "died=yes"
        event_column, _ = split_level(request.event, sites.names)
    for field, name in {"time": request.time, "event": event_column, "exposure": request.exposure}.items():
        if name and name not in sites.names:
            columns = ", ".join(sites.names[:_MAX_LISTED_COLUMNS])
            raise RequestError(field, f"expected a column of every table, got {name!r}: {columns}")

    levels = None
    is_grid_given = bool(request.grid)
    if request.time and event_column:
        file_survey.require_numbers(sites, request.time, "times that are numbers from 0 on")
        levels = file_survey.read_event_levels(sites, event_column)
        request = replace(request, grid=request.grid or file_survey.propose_grid(sites, request.time))

    categories = _list_required_categories(sites, request)
    # Start from the columns that a prediction model would get, and adapt them to a regression.
    task = "classification" if event_level or request.family == "binomial" else None
    proposal = propose(sites, event_column or target, DEFAULT_MODEL, person, categories, task)
    content = _adapt_files(sites, proposal.table, request, levels)
    ignored = {name: reason for name, reason in proposal.ignored.items() if name not in content["columns"]}
    person_reason = {proposal.table.person: "identifies a person: leave it out"} if proposal.table.person else {}
    table, unused = specify_table(content, ignored | person_reason, request, include)
    table = drop_missing_levels(table)
    table = with_event(table, event_level)

    rows = PooledRows(sites.sources, table)
    table = _adapt_grid(table, rows, request, is_grid_given, time_unit)
    if request.chooses_references:
        ordered_categories = [name for name in table.features if sites.list_orders(name)]
        table = choose_references(table, rows.sample(), ordered_categories)
    regression_doubts = _find_doubts(sites, table, rows, request)
    table, notices = _adjust_for_site(table, rows.by_site, request)
    if request.private:
        notices += warn_of_sparse_inputs(table, rows.sample(), "excess-noise")
        notices += warn_of_unused_levels(table, rows.sample())
    notices += warn_of_lost_inputs(request, unused)
    schema_doubts = {name: doubt for name, doubt in proposal.doubtful.items() if name in table.columns}
    return replace(
        RegressionProposal(**vars(proposal), event_rate=measure_event_rate(table, rows)),
        table=table,
        notices=notices,
        ignored=ignored | unused,
        # `rare` lists the target's classes that were left out. Only a binomial model keeps the proposed classes.
        rare=proposal.rare if table.family == "binomial" else (),
        rare_levels={name: rare for name, rare in proposal.rare_levels.items() if name in table.columns},
        doubtful=merge_doubts(schema_doubts, regression_doubts),
    )


def _list_required_categories(sites: Sites, request: RegressionSpecification) -> list[str]:
    """Return the columns that must be categorical, because they have a reference level or define the groups."""
    categories = []
    for reference in request.references:
        column, _ = split_level(reference, sites.names)
        categories.append(column)
    if request.group:
        categories.append(request.group)
    return categories


def _find_doubts(sites: Sites, table: Table, rows: PooledRows, request: RegressionSpecification) -> dict[str, str]:
    """Return a remark on each column that the user should check."""
    doubtful = merge_doubts(_describe_codes(sites, table), file_survey.describe_incomplete_rows(table, rows))
    # Check the time, exposure and count columns here. The generic `propose` may have ignored them without a check.
    for name in table.non_negative:
        for doubt in sites.list_time_doubts(name):
            doubtful = merge_doubts(doubtful, {name: doubt})
    if request.private:
        doubtful = merge_doubts(doubtful, file_survey.describe_loose_bounds(table, rows))
    return doubtful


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


def _propose_site_effects(table: Table, request: RegressionSpecification) -> Table:
    """Set `site_effects` to `AUTO`, unless the user has chosen for or against them, or the study has only curves."""
    is_default = request.site_effects is None and not table.has_only_curves
    if is_default:
        return change_section(table, site_effects=AUTO)
    return table


def _adjust_for_site(
    table: Table, rows_by_site: list[StoredRows], request: RegressionSpecification
) -> tuple[Table, list[Notice]]:
    """Return the table with the default site effects, and any warning.

    An input can be *inseparable* from site, for example because it is constant within sites. It then gets no estimate.
    The site effects stay, because without them the sites would confound all other estimates.
    """
    is_stratified = table.survival is not None and not request.private  # Cox's model
    is_adjusted = request.site_effects is not False or is_stratified
    inseparable = site_adjustment.find_inseparable_inputs(table, rows_by_site)
    # Without noise or a penalty, the fit itself finds the very terms that are inseparable.
    is_found_by_fit = is_adjusted and not request.private and not request.ridge
    site_level = set() if is_found_by_fit else set(inseparable)
    if table.survival and site_adjustment.has_site_level_groups(table, rows_by_site):
        site_level.add(str(table.survival.group))
    nearly_site_level = within_sites.find_nearly_site_level(table, rows_by_site) - site_level
    table = change_section(table, site_level=sorted(site_level), nearly_site_level=sorted(nearly_site_level))
    if not is_adjusted and not table.has_only_curves:
        inseparable = sorted({*inseparable, *nearly_site_level})
    notices = [site_adjustment.warn_of_inseparable(inseparable, is_adjusted)] if inseparable else []
    return _propose_site_effects(table, request), notices


def _adapt_grid(
    table: Table, rows: PooledRows, request: RegressionSpecification, is_grid_given: bool, unit: str | None
) -> Table:
    """Return the table with a time grid that suits the rows.

    `request.grid` is the user's grid if `is_grid_given`, and otherwise a first proposal from all rows of the files,
    whatever the inclusion criteria. A private study gets a coarse grid, unless `request.steps` is set.
    """
    if table.survival is None:
        return table
    longest_by_part = [np.nanmax(part.values[table.survival.time], initial=0.0) for part in rows]
    time_grid.check_horizon(np.array(longest_by_part), request.horizon)
    grid = request.grid
    if not is_grid_given:
        unit = _find_unit(table, unit)
        if request.private and not request.steps:
            grid = time_grid.choose_coarse_grid(table, rows, unit, request.horizon)
        else:
            grid = time_grid.choose_grid(table, rows.sample(), unit, request.steps, request.horizon)
    return _set_grid(table, grid, request, is_grid_given=is_grid_given)


def _set_grid(table: Table, grid: Sequence[float], request: RegressionSpecification, is_grid_given: bool) -> Table:
    """Return the table with this grid, after inserting the requested horizon into it.

    Args:
        is_grid_given: whether the grid comes from the user or from a schema, and was not derived from the data.
    """
    # The setting `fine_grid` does not change the grid. It makes reviews warn that a step may hold very few events.
    if request.steps is None:
        may_have_sparse_steps = is_grid_given and time_grid.is_fine(grid)
    else:
        may_have_sparse_steps = True  # a requested number of steps is not checked against the events
    needs_warning = not request.private and may_have_sparse_steps
    grid = time_grid.add_horizon(grid, request.horizon, request.steps)
    return change_section(table, grid=grid, horizon=request.horizon, fine_grid=needs_warning)


def _find_unit(table: Table, requested_unit: str | None) -> str | None:
    assert table.survival is not None, "only a survival model has a time"
    time = table.survival.time
    column_unit = getattr(table.columns[time], "unit", None)
    # If no unit is given, look for one in the column's name, such as "os_months".
    return time_grid.find_time_unit(requested_unit or column_unit or time)


def _adapt_files(
    sites: Sites, proposed: Table, request: RegressionSpecification, event_levels: list[str] | None
) -> dict[str, Any]:
    """Return the content of `proposed`, a table for a prediction model, with its columns adapted to a regression.

    Args:
        event_levels: the two levels of a survival model's target.
    """
    content = proposed.model_dump(mode="json")
    target = proposed.target
    columns = content["columns"]
    time_and_exposure = {name for name in (request.time, request.exposure) if name and name != target}
    for name, column in columns.items():
        column.pop("missing", None)  # proposed for a prediction; a regression leaves out rows with missing values
        # A 0/1 column with a rare value is proposed as a number. Fix its centre and scale, which a private study
        # would otherwise have to estimate in extra rounds.
        if column["kind"] == "numeric" and name != target and file_survey.is_flag(sites, name):
            column |= {"centre": 0, "scale": 1}
    columns |= {name: sites.describe_number(name) for name in time_and_exposure}
    content["ignore"] = [name for name in proposed.ignore if name not in time_and_exposure]

    family = request.choose_family(has_classes=bool(proposed.classes))
    if family == "binomial" and len(proposed.classes) > 2:
        file_survey.require_one_coding(sites, target, "target")
        if request.family is None and event_levels is None and all(map(str.isdigit, proposed.classes)):
            raise RequestError(
                "family",
                f"is missing: {target!r} has {len(proposed.classes)} different integers. Choose poisson for a count, "
                "or gaussian for another number. If only two are answers, list the others as missing codes",
                related=["missing"],
            )
    if event_levels is not None:
        columns[target] = {"kind": "category", "levels": event_levels}
    elif family != "binomial":
        if family == "poisson":
            file_survey.require_numbers(sites, target, "counts from 0 on")
        else:
            file_survey.require_numbers(sites, target, "numbers", lowest=-math.inf)
        if request.exposure:
            file_survey.require_numbers(sites, request.exposure, "exposures that are numbers from 0 on")
        content["task"] = "regression"
        columns[target] = sites.describe_number(target)
    return content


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


def _describe_codes(sites: Sites, table: Table) -> dict[str, str]:
    """Return a remark on each numeric input whose values may really be the codes of a category."""
    remarks = {}
    for name, code in find_numeric_codes(sites, table).items():
        option = shell.quote(f"{name}={code}")
        remarks[name] = f"is read as a quantity, but may hold codes: if so, pass --reference {option}"
    for name, values in file_survey.find_possible_codes(sites, table).items():
        option = shell.quote(f"{name}={values[0]:.0f}")
        remarks[name] = f"has {len(values)} values and gets one slope: if they are codes, pass --reference {option}"
    # A reference level would not repair codes that differ between the files.
    return {name: remark for name, remark in remarks.items() if not sites.describe_other_coding(name)}
