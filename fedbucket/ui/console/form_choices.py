"""The choices and the initial values of the console's form for a new study.

The form starts from a *source*: an earlier study, an uploaded invitation, or an uploaded federation.toml (a *draft*).
Its fields refer to columns, and to a category's levels, by position. `study_form.py` reads the submitted form.

The fields are a `MultiDict`, whose `update` appends values instead of replacing them. Each call thus adds one row to a
repeated group of fields, such as the inclusion criteria.
"""

import csv
import io
from collections.abc import Mapping
from datetime import date
from typing import NamedTuple

from werkzeug.datastructures import MultiDict

from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.settings.tables.cohort import Criterion
from fedbucket.protocol.settings.tables.regression import AUTO, source_column
from fedbucket.table_models.proposals.defaults import ADDITIONS, choose_epsilon
from fedbucket.table_models.proposals.prediction import DEFAULT_MODEL
from fedbucket.tables.schema.levels import find_event
from fedbucket.ui.console.study_source import DraftSource
from fedbucket.ui.console.typed_numbers import format_number


class StudyKindChoice(NamedTuple):
    """A kind of study that the form offers, and its value of `table.model`."""

    title: str
    question: str
    model: str


KINDS = {
    "count": StudyKindChoice("Count", "How many rows are eligible?", "counts"),
    "baseline": StudyKindChoice("Baseline table", "Who are they? “Table 1” of a paper.", "statistics"),
    "odds": StudyKindChoice("Odds ratios", "What is associated with an outcome?", "glm"),
    "survival": StudyKindChoice("Survival", "How long until an event?", "survival"),
    "prediction": StudyKindChoice("Prediction", "What is one case’s risk?", DEFAULT_MODEL),
    "validation": StudyKindChoice("Validation", "How well does a given model work?", "validation"),
}
CONDITIONS = {
    "=": "is",
    "in": "is one of",
    "not in": "is none of",
    ">=": "is at least",
    ">": "is above",
    "<=": "is at most",
    "<": "is below",
}
# The field `validated` says which predictions a validation checks. It holds an earlier study's name, or one of these
# values, which stand for a published risk score and for a column of predictions.
SCORE = "a score"
COLUMN = "a column"

AS_DRAFTED = "draft"
"""The value of the field `kind` that keeps an uploaded analysis unchanged, because the form cannot express it."""
_SIGN_BY_BOUND = {"at_least": ">=", "above": ">", "at_most": "<=", "below": "<"}


def find_drafted_kind(source: DraftSource) -> str | None:
    """Return the key in `KINDS` whose fields can express an uploaded draft's analysis.

    Return `AS_DRAFTED` if no kind's fields can, and None if the source is not an uploaded study.
    """
    schema = source.schema
    if not source.is_whole_study:
        return None
    if schema.is_regression:
        inputs = schema.regression.inputs
        group = schema.survival.group if schema.survival else None
        has_column_twice = inputs is not None and len(inputs) > len(schema.features)  # as in "age" and "log(age)"
        groups_by_non_input = bool(inputs) and group is not None and group not in schema.features
        has_offered_family = schema.family in (None, "binomial")  # the form has only survival and odds ratios
        if has_column_twice or groups_by_non_input or not has_offered_family:
            return AS_DRAFTED
    # A drafted validation always stays as drafted. Boosted trees are a further method of the kind "prediction".
    kind_by_model = {kind.model: name for name, kind in KINDS.items() if name != "validation"}
    kind_by_model["trees"] = "prediction"
    return kind_by_model.get(schema.model, AS_DRAFTED)


def list_kinds(source: DraftSource) -> dict[str, StudyKindChoice]:
    """Return the kinds of study that the form offers for a source, keyed by the value of the field `kind`."""
    if find_drafted_kind(source) != AS_DRAFTED:
        return KINDS
    return {
        AS_DRAFTED: StudyKindChoice("As drafted", "The analysis in your file, unchanged.", source.schema.model),
        **KINDS,
    }


def fill_defaults(source: DraftSource) -> MultiDict[str, str]:
    """Return the fields of a form that starts from the source's own outcome and inputs, and an upload's criteria."""
    schema = source.schema
    positions = {name: str(position) for position, name in enumerate(schema.columns)}
    form = MultiDict({"kind": "count", "privacy": "suggested", "table": source.table_label, "site_effects": AUTO})
    form["target"] = positions[schema.target]
    if len(schema.classes) == 2:
        is_chosen = schema.is_regression or source.is_whole_study
        event = schema.positive_class if is_chosen else find_event(schema.classes)
        if event is not None:  # levels such as 1 and 2 do not tell, so the user must choose
            form["event"] = f"{positions[schema.target]}:{schema.classes.index(event)}"
    if schema.survival is not None:
        form["time"] = positions[schema.survival.time]
        form["grid"] = ", ".join(_format_exactly(time) for time in schema.survival.grid)
    form.setlist("described", list(positions.values()))  # the columns of a baseline table
    form.setlist("inputs", [positions[name] for name in schema.features])
    if source.earlier is None:  # an earlier study lends its columns, and its criteria only on request
        form = with_criteria_of(source, form)

    _fill_labels(form, schema)
    is_from_study = source.is_whole_study or source.earlier is not None  # and not from an invitation
    if schema.model == DEFAULT_MODEL and is_from_study:
        # Each optional term (pairs, site effects) has a box that turns it off. Tick it if the source lacks the term.
        form.update({f"no_{name}": "yes" for name in ADDITIONS if not getattr(schema, name)})
    if source.earlier is None and schema.is_regression:  # only an upload's terms are kept, not an earlier study's
        _fill_terms(form, schema, positions)
    if source.is_whole_study:
        _fill_drafted_analysis(form, source, positions)
    return form


def with_criteria_of(source: DraftSource, form: MultiDict[str, str]) -> MultiDict[str, str]:
    """Return the form with the source's inclusion criteria, in place of its own on the same columns."""
    schema = source.schema
    positions = {name: str(position) for position, name in enumerate(schema.columns)}
    replaced = {"", *(positions[name] for name in schema.include)}  # "" is an unused row
    own_rows = zip(form.getlist("column"), form.getlist("condition"), form.getlist("value"), strict=False)
    rows = [row for row in own_rows if row[0] not in replaced]
    for name, criterion in schema.include.items():
        rows += [(positions[name], sign, value) for sign, value in split_criterion(criterion)]
    filled = MultiDict(form)
    for index, field in enumerate(("column", "condition", "value")):
        filled.setlist(field, [row[index] for row in rows])
    return filled


def _format_exactly(value: float | date) -> str:
    """Format a number or a date without rounding, so that submitting an untouched field changes nothing."""
    return str(value) if isinstance(value, date) else format_number(value)


def _fill_labels(form: MultiDict[str, str], schema: Table) -> None:
    form["noun"] = schema.noun or ""  # what reports call the rows
    for position, column in enumerate(schema.columns.values()):
        for setting, text in column.model_dump(include={"label", "unit"}).items():
            form[f"{setting}-{position}"] = text
        if isinstance(column, Category) and column.reference in column.levels:
            form[f"reference-{position}"] = str(column.levels.index(column.reference))


def _fill_terms(form: MultiDict[str, str], schema: Table, positions: Mapping[str, str]) -> None:
    """Fill in a regression's logarithms, interactions, main input and site effects, and a survival model's fields."""

    def locate(term: str) -> str:
        return positions[source_column(term, schema.columns)]

    section = schema.regression
    logarithms = [term for term in section.inputs or () if term not in positions]  # such as "log(age)"
    form.setlist("logged", [locate(term) for term in logarithms])
    for first, second in section.interactions:
        form.update({"first": locate(first), "second": locate(second)})
    if section.main_input:
        form["main"] = locate(section.main_input)
    # The box "Adjust for site" starts ticked, with the value AUTO. Removing its field unticks it.
    if not section.site_effects:
        del form["site_effects"]
    elif section.site_effects != AUTO:
        form["site_effects"] = "yes"
    if schema.survival is not None and schema.survival.horizon:
        form["horizon"] = _format_exactly(schema.survival.horizon)
    if schema.survival is not None and schema.survival.group:
        form["by"] = positions[schema.survival.group]


def _fill_drafted_analysis(form: MultiDict[str, str], source: DraftSource, positions: Mapping[str, str]) -> None:
    schema = source.schema
    form["kind"] = find_drafted_kind(source) or form["kind"]
    form["purpose"] = source.draft.get("study", {}).get("purpose", "")
    if form["kind"] == "prediction":
        form["method"] = schema.model
    if form["kind"] == "baseline" and schema.baseline is not None and schema.baseline.by:
        form["by"] = positions[schema.baseline.by]  # the column that defines the groups
    if schema.per_site:
        form["per_site"] = "yes"
    if source.draft["privacy"]["mechanism"] == "none":
        form["privacy"] = "none"


def suggest_epsilon(source: DraftSource, kind: str) -> float:
    """Return the default ε of a kind of study. An uploaded draft of that kind keeps its own ε."""
    inherited_epsilon = (source.draft.get("privacy") or {}).get("epsilon")
    if inherited_epsilon is not None and kind == find_drafted_kind(source):
        return float(inherited_epsilon)
    return choose_epsilon(list_kinds(source)[kind].model, source.schema.model, inherited_epsilon)


def list_events(schema: Table) -> dict[str, tuple[str, str]]:
    """Return each level of a two-level category as (column, level), keyed by its form value "POSITION:LEVEL_INDEX".

    The level "" of missing values does not count.
    """
    events = {}
    for position, (name, column) in enumerate(schema.columns.items()):
        levels = column.levels if isinstance(column, Category) else ()
        indices = [index for index, level in enumerate(levels) if level]
        if len(indices) == 2:
            for index in reversed(indices):  # the second level is the usual event
                events[f"{position}:{index}"] = (name, levels[index])
    return events


def split_criterion(criterion: Criterion) -> list[tuple[str, str]]:
    """Return an inclusion criterion as rows of the form, such as [(">=", "18"), ("<", "65")]."""
    if criterion.one_of is None:
        return [(_SIGN_BY_BOUND[name], _format_exactly(bound)) for name, bound in criterion.bounds.items()]
    # An empty level would look like a blank field, so it takes the quoted form below.
    if len(criterion.one_of) == 1 and criterion.one_of[0]:
        return [("=", criterion.one_of[0])]
    line = io.StringIO()
    csv.writer(line, quoting=csv.QUOTE_ALL).writerow(criterion.one_of)
    return [("in", line.getvalue().strip())]
