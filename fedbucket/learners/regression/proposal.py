"""The request for a generalised linear model or a survival model."""

import math
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Self

from fedbucket.exchange.errors import RequestError
from fedbucket.exchange.settings import FederationSettings, Table
from fedbucket.exchange.settings.regression import PRIVATE_ROUNDS, order_sites, source_column
from fedbucket.learners.proposals.options import Option
from fedbucket.learners.proposals.prediction import DEFAULT_MODEL
from fedbucket.learners.proposals.request import ModelRequest, Scope
from fedbucket.learners.proposals.schema import build_table, find_column, retarget, with_event
from fedbucket.learners.regression import drafts, file_survey
from fedbucket.learners.regression.design import Design
from fedbucket.learners.regression.forecast import measure_event_rate
from fedbucket.learners.regression.notes import METHOD_NAMES
from fedbucket.learners.regression.references import choose_references
from fedbucket.learners.regression.specification import FIELDS, Specification, specify_table
from fedbucket.tables.column_options import split_level
from fedbucket.tables.columns import join_columns, read_split
from fedbucket.tables.proposal import Proposal, propose
from fedbucket.tables.sites import Sites
from fedbucket.wording import count

_EXACT_ROUNDS = 10
_ANY_SITE = "site"  # stands for the site effects until the roster is known
_OPTIONS = (
    Option(
        "--family",
        "family",
        "With --model glm: binomial (logistic regression) gives odds ratios, poisson rate ratios, and gaussian (linear "
        "regression) mean differences.  [default: by the target]",
        "FAMILY",
        choices=("gaussian", "binomial", "poisson"),
    ),
    Option("--exposure", "exposure", "Poisson: the person-time or population at risk (offset).", "COLUMN"),
    Option("--bounds", "bounds", "Public bounds on a numeric target, which ε needs.", "LOW HIGH", float, length=2),
    Option(
        "--time",
        "time",
        "Survival (time-to-event) analysis: the follow-up time. Gives Kaplan-Meier curves, and hazard ratios as in "
        "Cox regression.",
        "COLUMN",
        selects="survival",
    ),
    Option("--event", "event", "Survival: the column and level of an event.", "COLUMN[=LEVEL]", selects="survival"),
    Option("--group", "group", "Survival: the category whose levels get separate curves.", "COLUMN"),
    Option(
        "--input",
        "inputs",
        "A covariate, as COLUMN or log(COLUMN). Repeatable. '' gives survival curves alone.  [default: all columns]",
        "COLUMN",
        is_repeatable=True,
    ),
    Option("--main-input", "main_input", "The exposure or treatment that results lead with.", "COLUMN"),
    Option("--interaction", "interactions", "Add the product of two inputs. Repeatable.", "A:B", is_repeatable=True),
    Option(
        "--reference",
        "references",
        "A category's reference level. Makes numeric codes a category. Repeatable.  [default: natural or common]",
        "COLUMN=LEVEL",
        is_repeatable=True,
    ),
    Option("--ridge", "ridge", "A ridge (L2) penalty.", "PENALTY", float, default=0.0, at_least=0),
    Option("--site-effects", "site_effects", "Adjust for site, which reveals each site's means.", type=bool),
    Option("--robust", "robust", "Robust (sandwich) standard errors, which a private fit always has.", type=bool),
    Option(
        "--event-rate",
        "event_rate",
        "The share of rows with the outcome, only for the forecast of a private fit.  [default: that of the tables]",
        "SHARE",
        float,
        above=0,
        below=1,
    ),
)


@dataclass(frozen=True)
class RegressionProposal(Proposal):
    """A proposal, with the share of the files' rows that have an event."""

    event_rate: float | None = None


@dataclass(frozen=True)
class RegressionRequest(Specification, ModelRequest):
    """Odds ratios, rate ratios, mean differences or a survival analysis. `Specification` describes most fields.

    Attributes:
        event_rate: the expected share of rows with the outcome. Only the forecast reads it.
    """

    event_rate: float | None = None

    title: ClassVar[str] = "Regression (--model glm) and survival analysis (--time, --event)"
    options: ClassVar[Sequence[Option]] = _OPTIONS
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

    def check(self, scope: Scope) -> None:
        if bool(self.time) != bool(self.event):
            missing = "event" if self.time else "time"
            raise RequestError(missing, "is missing: a survival model needs both a time and an event")
        if self.group and not self.time:
            raise RequestError("group", "applies only to a survival model", related=["time", "event"])
        only_for_glm = {"target": scope.target, "family": self.family, "exposure": self.exposure, "bounds": self.bounds}
        for field, value in only_for_glm.items():
            if value and self.time:
                raise RequestError(field, "does not apply to a survival model", related=["time"])

    def propose_from_files(self, sites: Sites, scope: Scope) -> Proposal:
        request = self._within(scope, sites.names)
        return propose_regression(sites, scope.target, scope.person, request, scope.include or (), scope.event_level)

    def propose_from_schema(self, schema: Table, scope: Scope) -> Table:
        request = self._within(scope, schema.columns)
        content = _adapt_schema(schema, scope.target, request)
        if request.time and not request.grid:
            request = replace(request, grid=_find_agreed_grid(schema, request.time))
        ignored = dict.fromkeys(content["ignore"], "is not among the agreed columns")
        table, _ = specify_table(content, ignored, request, include=None)
        if request.chooses_references and not schema.is_regression:
            table = choose_references(table)
        return self.adapt_to_roster(table, {_ANY_SITE: 1}, request.private)

    def adapt_to_roster(self, table: Table, examples: Mapping[str, int], is_private: bool) -> Table:
        is_stratified = table.survival is not None and not is_private  # Cox's model
        return with_site_effects(table, examples) if self.site_effects and not is_stratified else table

    def count_rounds(self, table: Table, is_private: bool) -> int:
        return count_rounds(table, is_private)

    def expect_event_rate(self, proposal: Proposal) -> float | None:
        if self.event_rate is None and isinstance(proposal, RegressionProposal):
            return proposal.event_rate
        return self.event_rate

    def describe(self, settings: FederationSettings) -> Iterator[str]:
        return describe_regression(settings)

    @classmethod
    def complete_draft(cls, content: dict[str, Any], examples: Mapping[str, Any], changed: Collection[str]) -> None:
        drafts.complete_study(content, examples, changed)

    @classmethod
    def needs_all_clients(cls, content: Mapping[str, Any]) -> bool:
        """Return whether the fit is exact: its estimates should then be those of all rows."""
        return drafts.is_exact(content)

    def _within(self, scope: Scope, names: Collection[str]) -> Self:
        return replace(self.matched_with(names), private=self.private and scope.is_private)


def propose_regression(
    sites: Sites,
    target: str | None,
    person: str | None,
    request: RegressionRequest,
    include: Sequence[str] = (),
    event_level: str | None = None,
) -> Proposal:
    """Return the proposal; raises TaskError or SettingsError for data or options that such a model cannot have.

    Args:
        include: inclusion criteria, such as `age >= 18`. Their columns need not be inputs.
        event_level: as in `Scope`.
    """
    event = split_level(request.event, sites.names)[0] if request.event else None
    for field, name in {"time": request.time, "event": event, "exposure": request.exposure}.items():
        if name and name not in sites.names:
            raise RequestError(field, f"expected a column of every table, got {name!r}: {', '.join(sites.names[:10])}")
    levels = None
    if request.time and event:
        file_survey.require_numbers(sites, request.time, "times that are numbers from 0 on")
        levels = file_survey.read_event_levels(sites, event)
        request = replace(request, grid=request.grid or file_survey.propose_grid(sites, request.time))
    categories = [split_level(each, sites.names)[0] for each in request.references]
    categories += [request.group] if request.group else []
    proposal = propose(sites, event or target, DEFAULT_MODEL, person, categories)
    content = _adapt_files(sites, proposal.table, request, levels)
    ignored = {name: reason for name, reason in proposal.ignored.items() if name not in content["columns"]}
    table, unused = specify_table(content, ignored, request, include)
    table = with_event(table, event_level)
    rows = join_columns([read_split(source, table).training for source in sites.sources])
    if request.chooses_references:
        table = choose_references(table, rows, [name for name in table.features if sites.list_orders(name)])
    doubtful = _describe_codes(sites, table) | file_survey.describe_incomplete_rows(table, rows)
    for name in table.non_negative:  # a prediction may have ignored these columns
        for doubt in sites.list_time_doubts(name):
            doubtful[name] = doubt
    if request.private:
        doubtful |= file_survey.describe_loose_bounds(table, rows)
    return replace(
        RegressionProposal(**vars(proposal), event_rate=measure_event_rate(table, rows)),
        table=table,
        ignored=ignored | unused,
        rare=proposal.rare if table.family == "binomial" else (),
        rare_levels={name: rare for name, rare in proposal.rare_levels.items() if name in table.columns},
        doubtful=doubtful | {name: doubt for name, doubt in proposal.doubtful.items() if name in table.columns},
    )


def with_site_effects(table: Table, examples: Mapping[str, int]) -> Table:
    """Return the table with an intercept for each of the clients, which declare so many examples."""
    content = table.model_dump(mode="json")
    content[table.model]["site_effects"] = order_sites(examples)
    table = build_table(content, FIELDS)
    _ = Design(table).terms  # refuses too many
    return table


def count_rounds(table: Table, is_private: bool) -> int:
    """Return the setting `rounds`."""
    return table.entry.fixed_rounds(table) or (PRIVATE_ROUNDS if is_private else _EXACT_ROUNDS)


def describe_regression(settings: FederationSettings) -> Iterator[str]:
    """Yield the regression in one phrase, and then what to know before it runs."""
    table = settings.table
    assert table is not None, "a regression has a schema"
    outcome = f"{table.target!r} = {table.positive_class!r}" if table.classes else repr(table.target)
    if table.has_only_curves:
        yield f"Survival curves of {outcome}, without inputs"
        return
    method, estimates = METHOD_NAMES[table.family]
    yield f"{method} of {outcome} with {count(len(Design(table).terms) - 1, 'term')}, for {estimates}"
    if table.survival and settings.guarantee is None:
        yield "The model is stratified by site, so it needs no site effects."
    elif len(settings.client) > 1 and not table.regression.site_effects:
        yield "The model does not adjust for site, which can confound its estimates: see --site-effects."


def _adapt_files(sites: Sites, proposed: Table, request: Specification, events: list[str] | None) -> dict[str, Any]:
    """Return the content of the table that was proposed for a prediction, with the columns as a regression takes them.

    Args:
        events: the two levels of a survival model's target.
    """
    content, target = proposed.model_dump(mode="json"), proposed.target
    columns, numeric_outcomes = content["columns"], {*filter(None, [request.time, request.exposure])} - {target}
    for name, column in columns.items():
        column.pop("missing", None)
        # A flag with a rare value is proposed as a number, and its scale is known.
        if column["kind"] == "numeric" and name != target and file_survey.is_flag(sites, name):
            column |= {"centre": 0, "scale": 1}
    columns |= {name: sites.describe_number(name) for name in numeric_outcomes}
    content["ignore"] = [name for name in proposed.ignore if name not in numeric_outcomes]
    family = request.choose_family(has_classes=bool(proposed.classes))
    if events is not None:
        columns[target] = {"kind": "category", "levels": events}
    elif family != "binomial":
        expected, lowest = ("counts from 0 on", 0.0) if family == "poisson" else ("numbers", -math.inf)
        file_survey.require_numbers(sites, target, expected, lowest)
        if request.exposure:
            file_survey.require_numbers(sites, request.exposure, "exposures that are numbers from 0 on")
        content["task"], columns[target] = "regression", sites.describe_number(target)
    return content


def _adapt_schema(schema: Table, target: str | None, request: Specification) -> dict[str, Any]:
    """Return the content of a table with the request's outcome, on the columns of a schema."""
    if request.event:
        target = find_column(schema, "event", split_level(request.event, schema.columns)[0])
    else:
        target = find_column(schema, "target", target or schema.target)
    named = {"time": request.time, "exposure": request.exposure, "group": request.group}
    kept = {find_column(schema, field, name) for field, name in named.items() if name}
    kept |= {source_column(name, schema.columns) for name in request.inputs}
    content = retarget(schema, "survival" if request.time else "glm", target, kept)
    if not schema.is_regression:  # a prediction encodes a missing value, whereas a regression leaves out its row
        for column in content["columns"].values():
            column.pop("missing", None)
    return content


def _find_agreed_grid(schema: Table, time: str) -> Sequence[float]:
    if schema.survival is None or schema.survival.time != time:
        raise RequestError("grid", f"is missing: give the values of {time!r} at which survival is estimated")
    return schema.survival.grid


def _describe_codes(sites: Sites, table: Table) -> dict[str, str]:
    remarks = {}
    for name, values in file_survey.find_possible_codes(sites, table).items():
        option = shlex.quote(f"{name}={values[0]:.0f}")
        remarks[name] = f"has {len(values)} values and gets one slope: if they are codes, pass --reference {option}"
    return remarks
