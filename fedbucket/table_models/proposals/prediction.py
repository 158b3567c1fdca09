"""Propose the `[table]` of a study that predicts one column from the others.

`PredictionRequest` serves every kind of model that has no request class of its own. In this module, a table's *content*
is its settings as a dict, before validation. *Codes* are the levels of a category with very many distinct values, such
as diagnosis codes.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Self

from fedbucket.learners.kinds import kind_named
from fedbucket.protocol.errors import RequestError, SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.current_methods import with_current_table
from fedbucket.protocol.settings.tables.amounts import admits_only_positive
from fedbucket.protocol.settings.tables.models import MODELS, SECTIONS
from fedbucket.table_models.proposals.defaults import ADDITIONS
from fedbucket.table_models.proposals.link_choice import choose_link
from fedbucket.table_models.proposals.options import FindModel, Option
from fedbucket.table_models.proposals.prediction_notices import (
    explain_target,
    judge_outliers,
    note_log_link,
    require_plain_target,
    warn_of_inputs,
)
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.proposals.schema import build_table, find_column, retarget
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.dictionaries.proposal import find_target, propose_schema, read_as_category, read_as_number
from fedbucket.tables.formats.normalising import match_name
from fedbucket.tables.schema.proposal import SchemaProposal, propose
from fedbucket.tables.schema.questions import Answer, Question, stop_for
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.target_shapes import explain_log_link, is_amount_with_refunds
from fedbucket.tables.schema.value_counts import count_numbers
from fedbucket.wording import join_first_few

DEFAULT_MODEL = "additive"
_MAX_LISTED_COLUMNS = 10  # the maximum number of columns that an error lists
_PLACEHOLDER_RANGES = {"numeric": [0, 1], "date": ["2000-01-01", "2001-01-01"]}


@dataclass(frozen=True)
class PredictionRequest(ModelRequest):
    """A classification or a regression. A kind with settings of its own adds fields, and returns them as `section`.

    Attributes:
        model: the value of `table.model`. None selects `DEFAULT_MODEL`, or a linear model if the files have too many
            columns and levels for the default.
        pairs: whether the default model has pairwise interactions. With None, the number of rows and the noise decide.
        site_effects: whether the default model has an effect per site. None means True.
        link: "log" or "identity". With None, the link is chosen from the target's values or limits.
        exposure_column: the column to which predictions are proportional. It implies the log link.
        inputs: the only columns to take from files; None for all suitable ones.
        categories: inputs to read as categories, even if their values are numbers or have very many distinct values.
    """

    title: ClassVar[str] = "Prediction"
    options: ClassVar[Sequence[Option]] = (
        Option("--pairs/--no-pairs", "pairs", "Fit pairwise interactions  [default: with enough rows]", type=bool),
        Option("--site-effects/--no-site-effects", "site_effects", "Fit an effect per site  [default: on]", type=bool),
        Option(
            "--link",
            "link",
            "Effects multiply with log (for amounts), and add up with identity.  [default: by the target]",
            "LINK",
            choices=("identity", "log"),
        ),
        Option("--exposure", "exposure_column", "The time or size at risk, as an offset of the log link.", "COLUMN"),
        Option("--input", "inputs", "An input. Repeatable.  [default: all columns]", "COLUMN", is_repeatable=True),
        Option(
            "--category",
            "categories",
            "An input that holds codes, even if they are digits or very many. Repeatable.",
            "COLUMN",
            is_repeatable=True,
        ),
    )
    examples: ClassVar[Mapping[str, str]] = {"Predict a risk or a value": "--target readmitted"}

    model: str | None = None
    pairs: bool | None = field(default=None, kw_only=True)
    site_effects: bool | None = field(default=None, kw_only=True)
    link: str | None = field(default=None, kw_only=True)
    exposure_column: str | None = field(default=None, kw_only=True)
    inputs: Sequence[str] | None = field(default=None, kw_only=True)
    categories: Sequence[str] = field(default=(), kw_only=True)

    @classmethod
    def from_options(cls, model: str | None, values: Mapping[str, Any], find_model: FindModel) -> Self:
        return cls(model, **values)

    @property
    def section(self) -> dict[str, Any] | None:
        """The content of the model's own section, `[table.MODEL]`; None if it has none."""
        return {} if self.model in SECTIONS else None

    @property
    def only_inputs(self) -> Sequence[str] | None:
        return self.inputs

    def list_variables(self, names: Collection[str]) -> list[str | None]:
        return [*self.categories, self.exposure_column]

    def propose_from_files(self, sites: Sites, scope: Scope) -> SchemaProposal:
        """Propose the columns, the model and the link from the sites' files, with notices on those choices."""
        self._check_model(scope)
        categories = [_find_name(sites, "categories", name) for name in self.categories]
        inputs = self.inputs or scope.columns or ()
        requested = set(categories) | {match_name(name, sites.names) for name in inputs}
        task = scope.task or ("classification" if scope.event_level or self.model == "logistic" else None)
        implies_numeric_target = bool(self.link or self.exposure_column)
        if task is None and implies_numeric_target:
            task = "regression"

        def propose_for(model: str | None) -> SchemaProposal:
            with_all_codes = propose(
                sites, scope.target, model, scope.person, categories, task, requested=requested, is_prediction=True
            )
            return _limit_codes(with_all_codes)

        proposal = propose_for(self.model or DEFAULT_MODEL)
        if self.model is None and _is_too_wide(proposal.table):
            proposal = propose_for(None)  # fall back to a linear model

        content = proposal.table.model_dump(mode="json")
        if self.exposure_column is not None:
            exposure = _find_name(sites, "exposure_column", self.exposure_column)
            proposal = _keep_exposure(proposal, content, sites, exposure)
        link_notes = []
        if not proposal.table.classes:
            link_notes = self._propose_link(content, sites, scope)
        proposal = replace(proposal, table=self._complete_table(content, proposal.table, scope))
        link_notes += judge_outliers(proposal.table, sites, scope)
        other_coding = sites.describe_other_coding(proposal.table.target)
        if other_coding and scope.task is None and not implies_numeric_target:  # the classes would mix up meanings
            raise RequestError(
                "target", f"{proposal.table.target!r} {other_coding}. Otherwise, name its task", related=["task"]
            )
        if task is None and self.model != "linear" and not sites.is_category(proposal.table.target):
            require_plain_target(proposal.table, sites)
        target_notes = () if other_coding else explain_target(proposal, scope)
        notices = (*target_notes, *link_notes, *warn_of_inputs(proposal, sites, requested))
        return replace(proposal, notices=notices)

    def propose_from_schema(self, schema: Table, scope: Scope) -> Table:
        self._check_model(scope)
        model = self.model or DEFAULT_MODEL
        if not MODELS[model].uses_sums:
            raise RequestError("model", f"{model} needs ranges and training settings: propose it from data files")
        target = find_column(schema, "target", scope.target or schema.target)
        content = retarget(schema, model, target, protected_columns=set())
        content["never_negative"] = schema.never_negative and target == schema.target
        return self._complete_table(content, schema, scope)

    def propose_from_dictionary(self, dictionary: Dictionary, scope: Scope) -> SchemaProposal:
        self._check_model(scope)
        for name in self.categories:
            dictionary = read_as_category(dictionary, "categories", name)
        if self.exposure_column is not None:
            dictionary = read_as_number(dictionary, "exposure_column", self.exposure_column)
        target = find_target(dictionary, scope.target).name
        implies_numeric_target = bool(self.link or self.exposure_column) or self.model == "linear"
        if scope.task == "classification" or (scope.task is None and self.model == "logistic"):
            dictionary = read_as_category(dictionary, "target", target)
        elif scope.task == "regression" or implies_numeric_target:
            dictionary = read_as_number(dictionary, "target", target)
        proposal = propose_schema(dictionary, target, scope.event_level)

        content = retarget(proposal.table, self.model or DEFAULT_MODEL, target, protected_columns=set())
        content["never_negative"] = proposal.table.never_negative
        if not MODELS[content["model"]].uses_sums:
            _add_placeholder_ranges(content)
        notices = proposal.notices
        entry = dictionary.entries[target]
        if self._would_cut_amounts(content, scope) and entry.minimum is not None and entry.minimum >= 0:
            raise _refuse_amount(content, "is never negative")
        if scope.is_private and self._leaves_link_open(content):
            content["link"] = choose_link(target, entry.minimum, entry.maximum)
            if content["link"] == "log":
                notices = (*notices, note_log_link(target, "is never negative"))
        return replace(proposal, table=self._complete_table(content, proposal.table, scope), notices=notices)

    def _leaves_link_open(self, content: Mapping[str, Any]) -> bool:
        """Return whether a table's content needs a link, and no option has chosen it."""
        return has_link(content) and not self.link and not self.exposure_column

    def _would_cut_amounts(self, content: Mapping[str, Any], scope: Scope) -> bool:
        """Return whether a private network would predict a number, and no option has chosen its link."""
        is_network = content.get("task") == "regression" and not MODELS[content["model"]].uses_sums
        return scope.is_private and is_network and not self.link

    def _propose_link(self, content: dict[str, Any], sites: Sites, scope: Scope) -> list[Notice]:
        """Set `never_negative` and the link from a numeric target's values, and return a note on a chosen link."""
        target = content["target"]
        by_site = count_numbers(sites, target)  # for each site, the number of rows with each value
        minima = [min(values) for values in by_site if values]
        reason = None
        if minima and min(minima) >= 0:
            content["never_negative"] = True
            shape = explain_log_link(by_site)  # such as "is skewed"; None if the log link does not suit the target
            reason = shape and f"is never negative and {shape}"
        elif self._leaves_link_open(content) and is_amount_with_refunds(by_site, is_private=scope.is_private):
            text = f"{target!r} looks like an amount, but has a few negative values. May they count as 0?"
            answers = [Answer("yes, and effects multiply", "link", "log"), Answer("no", "link", "identity")]
            raise stop_for([Question(target, text, answers)])
        elif self._would_cut_amounts(content, scope) and is_amount_with_refunds(by_site, is_private=True):
            reason = "looks like an amount"
        if reason and self._would_cut_amounts(content, scope):
            raise _refuse_amount(content, reason)
        if reason is None or not self._leaves_link_open(content):
            return []
        content["link"] = "log"
        return [note_log_link(target, reason)]

    def _check_model(self, scope: Scope) -> None:
        """Raise RequestError if the requested model is unknown, or lacks the requested differential privacy."""
        if self.model is None:
            return
        if self.model not in MODELS:
            raise RequestError("model", f"expected one of {', '.join(MODELS)}, got {self.model!r}")
        if scope.is_private and not MODELS[self.model].has_privacy:
            problem = f"{self.model} has no differential privacy: turn that off, or use {DEFAULT_MODEL}"
            raise RequestError("model", problem, related=["is_private"])

    def _apply_link(self, content: dict[str, Any], schema: Table) -> None:
        """Add the requested link and exposure to a table's content. Rows without a positive exposure are left out."""
        if self.exposure_column is not None:
            _check_takes_exposure(content)
            content["exposure_column"] = match_name(self.exposure_column, content["columns"])
            content["link"] = "log"
        if self.link is not None:
            content["link"] = self.link
        exposure = content.get("exposure_column")
        if exposure is None:
            return
        is_number = content["columns"].get(exposure, {}).get("kind") == "numeric"
        if is_number and not admits_only_positive(schema.include.get(exposure)):
            criterion = content.setdefault("include", {}).setdefault(exposure, {})
            criterion.update(above=0.0, at_least=None)

    def _complete_table(self, content: dict[str, Any], schema: Table, scope: Scope) -> Table:
        """Add the requested link, section, pairs and site effects to `content`, and validate the table."""
        self._apply_link(content, schema)
        section = self.section
        if section is not None:
            content[content["model"]] = section
        for name, default in ADDITIONS.items():  # "pairs" and "site_effects", which only the default model has
            chosen = getattr(self, name)
            if content["model"] == DEFAULT_MODEL:
                content[name] = default if chosen is None else chosen
            elif chosen:
                raise RequestError(name, f"needs the {DEFAULT_MODEL} model, got {content['model']}", related=["model"])
        field_by_setting = {name: name for name in section or ()}  # so that an error names the request's field
        table = build_table(with_current_table(content, scope.is_private), field_by_setting)
        kind_named(table.model).refuse_too_wide(table)
        return table


def has_link(content: Mapping[str, Any]) -> bool:
    """Return whether a table's content describes the default model of a number, which alone can have the log link."""
    return content.get("model") == DEFAULT_MODEL and content.get("task") == "regression"


def _refuse_amount(content: Mapping[str, Any], reason: str) -> RequestError:
    problem = (
        f"{content['model']} cuts {content['target']!r}, which {reason}, to its range, so a private study can predict "
        f"far too low a total. Use the model {DEFAULT_MODEL}, whose log link keeps the total. If the range covers all "
        "values, you may choose the link identity instead"
    )
    return RequestError("model", problem, related=["link"])


def _find_name(sites: Sites, field: str, name: str) -> str:
    matched = match_name(name, sites.names)
    if matched not in sites.names:
        examples = join_first_few(sites.names, _MAX_LISTED_COLUMNS)
        raise RequestError(field, f"expected one of the columns {examples}, got {name!r}")
    return matched


def _add_placeholder_ranges(content: dict[str, Any]) -> None:
    """Give each number and date without a range any valid one, and list the column in `learned`."""
    for name, column in content["columns"].items():
        if column["kind"] != "category" and "range" not in column:
            column["range"] = _PLACEHOLDER_RANGES[column["kind"]]
            content["learned"].append(name)


def _check_takes_exposure(content: dict[str, Any]) -> None:
    """Raise RequestError if the model or the target cannot have an exposure.

    Validating the table would also fail, but would blame the implied log link, which the user did not ask for.
    """
    if content["model"] != DEFAULT_MODEL:
        problem = f"needs the {DEFAULT_MODEL} model or a Poisson regression, got {content['model']}"
        raise RequestError("exposure_column", problem, related=["model"])
    if content["task"] == "classification":
        raise RequestError("exposure_column", f"needs a numeric target, and {content['target']!r} has classes")


def _keep_exposure(proposal: SchemaProposal, content: dict[str, Any], sites: Sites, name: str) -> SchemaProposal:
    """Make the exposure a numeric column in `content`, even if it has only one or two distinct values.

    Changes `content` in place, and returns the proposal without the exposure among its ignored columns.
    """
    if not any(count_numbers(sites, name)):
        raise RequestError("exposure_column", f"expected a column of numbers, got {name!r}")
    if content["columns"].get(name, {}).get("kind") != "numeric":
        content["columns"][name] = sites.describe_number(name)
    content["ignore"] = [ignored for ignored in content["ignore"] if ignored != name]
    return replace(proposal, ignored={column: why for column, why in proposal.ignored.items() if column != name})


def _limit_codes(proposal: SchemaProposal) -> SchemaProposal:
    """Drop the rarest codes until the table is narrow enough for its model. The kept codes are sorted by name.

    A table is too wide if its columns and levels would give the model more parameters than its kind accepts.
    `proposal.codes` lists each column's codes with the most frequent first.
    """
    if not proposal.codes or not _is_too_wide(proposal.table):
        return proposal

    def with_top_codes(count: int) -> Table:
        columns = dict(proposal.table.columns)
        for name, levels in proposal.codes.items():
            columns[name] = columns[name].model_copy(update={"levels": tuple(sorted(levels[:count]))})
        return proposal.table.model_copy(update={"columns": columns})

    # Bisect for the largest number of codes per column that fits. At least one code is kept.
    kept = 1
    too_many = max(len(levels) for levels in proposal.codes.values())
    while too_many - kept > 1:
        middle = (kept + too_many) // 2
        if _is_too_wide(with_top_codes(middle)):
            too_many = middle
        else:
            kept = middle
    return replace(proposal, table=with_top_codes(kept))


def _is_too_wide(table: Table) -> bool:
    try:
        kind_named(table.model).refuse_too_wide(table)
    except SettingsError:
        return True
    return False
