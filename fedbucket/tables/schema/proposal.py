"""Propose a `[table]` section from an organisation's own files, on its own machine."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import RequestError, TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.tables.models import SUM_MODELS
from fedbucket.tables.formats.reading import unnamed
from fedbucket.tables.schema.column_kinds import (
    COUNTED,
    adapt_to_sums,
    describe_doubt,
    find_shared_format,
    is_measurement,
    propose_duration,
    propose_input,
    propose_sampled_input,
    propose_target,
    without_range,
)
from fedbucket.tables.schema.header_check import refuse_data_as_header
from fedbucket.tables.schema.levels import arrange_levels, find_event, put_last
from fedbucket.tables.schema.persons import (
    Persons,
    describe_repeated_identifiers,
    find_persons,
)
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.target_shapes import find_rare_class, is_count
from fedbucket.tables.schema.value_counts import FEWEST_PERSONS, MAX_LEVELS, Seen, count_values
from fedbucket.tables.schema.width import MOST_COLUMNS, refuse_wide_table

__all__ = ["FEWEST_PERSONS", "MOST_COLUMNS", "Proposal", "Seen", "choose_target", "count_values", "propose"]

_TARGET_NAMES = ("target", "label", "class", "outcome", "y")
_MAX_LISTED_COLUMNS = 5  # in an error message


@dataclass(frozen=True)
class Proposal:
    """A proposed section.

    Attributes:
        table: the section.
        ignored: the columns that the model does not use, each with the reason.
        rare: the classes whose few rows could be identified. Their rows are left out.
        unknown: the number of rows without a target. They are left out.
        doubtful: for each column whose proposed type may be wrong, the reason.
        rare_levels: for each input, the number of levels left out because fewer than `FEWEST_PERSONS` have them.
        persons: the counts of persons, if a column identifies them.
        without_rows: the clients that have no usable row.
        notices: what else the files show about the study.
        codes: for each requested category of more than `MAX_LEVELS` values, its levels from the most frequent down.
        surplus_levels: for each input, the number of frequent levels left out because it has more than `MAX_LEVELS`.
        is_count: whether a target of a few small integers was taken for a number.
        has_rare_event: whether the event was chosen for being the rarer class.
    """

    table: Table
    ignored: Mapping[str, str]
    rare: Sequence[str] = ()
    unknown: int = 0
    doubtful: Mapping[str, str] = field(default_factory=dict)
    rare_levels: Mapping[str, int] = field(default_factory=dict)
    persons: Persons | None = None
    without_rows: Sequence[str] = ()
    notices: Sequence[Notice] = ()
    codes: Mapping[str, Sequence[str]] = field(default_factory=dict, kw_only=True)
    surplus_levels: Mapping[str, int] = field(default_factory=dict, kw_only=True)
    is_count: bool = field(default=False, kw_only=True)
    has_rare_event: bool = field(default=False, kw_only=True)


def propose(
    files: Sequence[Path] | Sites,
    target: str | None = None,
    model: str | None = None,
    person: str | None = None,
    categories: Collection[str] = (),
    task: str | None = None,
    *,
    requested: Collection[str] = (),
    is_prediction: bool = False,
) -> Proposal:
    """Return a schema for the columns that all `files` have.

    Args:
        target: the column to predict; None takes one with a name such as "target", or else the last one.
        model: the value of `table.model`; None takes "logistic" or "linear", whichever fits the target.
        person: the column that identifies a person; None searches for one, and "" takes none.
        categories: inputs whose values are codes, even if they look like numbers or dates.
        task: "classification" or "regression"; None lets the target's values decide.
        requested: inputs that the user has named. As categories, they may have any number of levels.
        is_prediction: whether a small count is a number, and a rare class of two the event.

    Raises:
        TaskError: a file is not a table, or there is no usable target or input.
    """
    sites = files if isinstance(files, Sites) else Sites(files)
    files = [Path(file) for file in sites.files]
    names = _require_common_columns(sites)
    target = choose_target(files[0], names, target)
    if person == "":
        persons = None
    else:
        persons = find_persons(sites, [name for name in names if name != target], person)
    seeks_person = person is None
    person = persons.column if persons and (person or persons.most_rows > 1) else None
    counts = count_values(sites, target, person, requested)
    refuse_data_as_header(files[0], counts)
    counts.pop(person or "", None)
    classes = counts.pop(target)
    target_column = propose_duration(sites, target, classes) or propose_target(files[0], target, classes, task)
    may_be_count = is_prediction and task is None and "levels" in target_column and not sites.is_category(target)
    has_count = may_be_count and is_count(target, classes)
    if has_count:
        target_column = propose_target(files[0], target, classes, "regression")
    target_column.pop("missing", None)
    features, ignored = _propose_inputs(sites, counts, target, categories, requested)
    is_class = target_column["kind"] == "category"
    content: dict[str, Any] = {
        "version": 2,
        "task": "classification" if is_class else "regression",
        "target": target,
        "model": model or ("logistic" if is_class else "linear"),
        "ignore": list(ignored),
        "learned": list(features) if is_class else [target, *features],  # the classes are part of the question
        "columns": {target: target_column} | features,
    }
    if model in SUM_MODELS:
        inputs = {name: adapt_to_sums(column, counts[name]) for name, column in features.items()}
        content |= {"learned": [], "columns": {target: without_range(target_column)} | inputs}
    codes = _rank_codes(features, counts, requested)
    _order_levels(sites, {name: column for name, column in content["columns"].items() if name not in codes}, target)
    event = None
    if is_prediction:
        event = _find_unnamed_event(sites, target, target_column.get("levels", ()), classes)
    if event is not None:
        content["event_first"] = event == content["columns"][target]["levels"][0]
        content["columns"][target]["levels"] = put_last(target_column["levels"], event)
    rare = sorted(classes.words.keys() - target_column["levels"]) if is_class else ()
    doubtful = _list_doubts(sites, counts, content["columns"])
    if seeks_person and person is None:
        doubtful |= describe_repeated_identifiers(sites, list(ignored))
    rare_levels, surplus_levels = _count_unused_levels(features, counts)
    table = validate(Table, content | ({"person": person} if person else {}), str(files[0]))
    return Proposal(
        table,
        ignored | sites.partial,
        rare,
        classes.absent,
        doubtful,
        rare_levels,
        persons,
        codes=codes,
        surplus_levels=surplus_levels,
        is_count=has_count,
        has_rare_event=event is not None,
    )


def _count_unused_levels(
    features: Mapping[str, dict[str, Any]], counts: Mapping[str, Seen]
) -> tuple[dict[str, int], dict[str, int]]:
    """Return `Proposal.rare_levels` and `Proposal.surplus_levels`."""
    rare = {}
    surplus = {}
    for name, column in features.items():
        if "levels" not in column:
            continue
        unused = counts[name].words.keys() - column["levels"]
        frequent = unused.intersection(counts[name].common())
        if frequent:
            surplus[name] = len(frequent)
        if unused != frequent:
            rare[name] = len(unused - frequent)
    return rare, surplus


def _rank_codes(
    features: Mapping[str, dict[str, Any]], counts: Mapping[str, Seen], requested: Collection[str]
) -> dict[str, list[str]]:
    """Return `Proposal.codes`."""
    codes = {}
    for name, column in features.items():
        rows = counts[name].words
        if name in requested and column["kind"] == "category" and len(rows) > MAX_LEVELS:
            codes[name] = sorted(column["levels"], key=rows.__getitem__, reverse=True)
    return codes


def _find_unnamed_event(sites: Sites, target: str, levels: Sequence[str], counts: Seen) -> str | None:
    """Return a rare class of two, unless their names or a declared order say which is the event."""
    if find_event(levels) is not None or arrange_levels(levels, sites.list_orders(target)) is not None:
        return None
    return find_rare_class(levels, counts)


def _propose_inputs(
    sites: Sites, counts: Mapping[str, Seen], target: str, categories: Collection[str], requested: Collection[str]
) -> tuple[dict[str, dict[str, Any]], dict[str, str]]:
    """Return the settings of each input, and why the other columns are ignored; raises TaskError without any input."""
    first = Path(sites.files[0])
    proposed = {
        name: _propose_input(sites, name, each, name in categories, name in requested) for name, each in counts.items()
    }
    ignored = {name: reason for name, reason in proposed.items() if isinstance(reason, str)}
    features = {name: column for name, column in proposed.items() if isinstance(column, dict)}
    features |= {
        name: each | find_shared_format(sites, name) for name, each in features.items() if each["kind"] == "date"
    }
    if not features:
        reasons = "; ".join(f"{name!r} {reason}" for name, reason in list(ignored.items())[:_MAX_LISTED_COLUMNS])
        raise TaskError(f"{first}: expected a column that a model can learn {target!r} from, got none: {reasons}")
    return features, ignored


def _list_doubts(sites: Sites, counts: Mapping[str, Seen], columns: Mapping[str, dict[str, Any]]) -> dict[str, str]:
    """Return why each column may be misread. `counts` are those of the possible inputs."""
    doubts_by_column = {name: describe_doubt(each) for name, each in counts.items()}
    doubtful = {name: doubt for name, doubt in doubts_by_column.items() if doubt}
    for name in filter(counts.__contains__, columns):
        if is_measurement(name, counts[name], len(sites.files)) and not COUNTED.search(name):
            doubtful[name] = "is taken for a count: if it is an identifier, move it to `ignore`"
    for name, column in columns.items():
        doubts = [*filter(None, [doubtful.get(name)]), *sites.list_doubts(name, column["kind"])]
        if doubts:
            doubtful[name] = "; it also ".join(doubts)
    return doubtful


def _propose_input(sites: Sites, name: str, counts: Seen, is_coded: bool, is_requested: bool) -> dict[str, Any] | str:
    if sites.is_category(name) and (is_requested or len(counts.words) <= MAX_LEVELS):
        is_coded = True
    duration = propose_duration(sites, name, counts)
    if duration is None and sites.is_sampled(name):
        return propose_sampled_input(sites, name, counts, is_coded, is_requested)
    return duration or propose_input(name, counts, len(sites.files), is_coded=is_coded, is_requested=is_requested)


def _order_levels(sites: Sites, columns: Mapping[str, dict[str, Any]], target: str) -> None:
    """Put each category's levels in the order that typed files declare, and a target's event last."""
    for name, column in columns.items():
        if column["kind"] == "category":
            levels = arrange_levels(column["levels"], sites.list_orders(name)) or column["levels"]
            column["levels"] = put_last(levels, find_event(levels)) if name == target else levels


def _require_common_columns(sites: Sites) -> list[str]:
    """Return the columns that all files have, in the order of the first."""
    first = sites.files[0]
    refuse_wide_table(first, len(sites.names))
    if len(sites.names) < 2 and len(sites.files) == 1:
        raise TaskError(
            f"{first}: expected a table: names in the first line, with one of , ; | or a tab between them, got "
            f"{[name[:80] for name in sites.names]}"
        )
    if len(sites.names) < 2:
        raise TaskError(f"{first}: expected tables with the same columns; all files have only {sites.names} in common")
    return sites.names


def choose_target(file: Path, names: Sequence[str], wanted: str | None) -> str:
    """Return `wanted`, or else a column with a target's usual name, or the last; raises if `wanted` is missing."""
    if wanted is None:
        named = [name for place, name in enumerate(names, start=1) if name != unnamed(place)]
        usual = (name for usual_name in _TARGET_NAMES for name in names if name.lower() == usual_name)
        return next(usual, (named or names)[-1])
    if wanted not in names:
        raise RequestError("target", f"{file}: expected a column {wanted!r}, got {', '.join(names[:10])}")
    return wanted
