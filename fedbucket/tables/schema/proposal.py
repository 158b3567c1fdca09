"""Propose the `[table]` section of a new study's settings: the target, the inputs, and each column's type.

`fedbucket new` runs this on an organisation's own files and machine. The evidence is each column's `ValueCounts`, in
which `words` maps each distinct value to its number of rows. A category's values are called its *levels*, and the
*event* is the class whose risk a two-class model predicts.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import RequestError, TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.tables.models import SUM_MODELS
from fedbucket.tables.formats.cells import cell_to_number
from fedbucket.tables.formats.reading import default_column_name
from fedbucket.tables.formats.sources import read_names
from fedbucket.tables.schema.column_kinds import (
    COUNTED,
    adapt_to_sums,
    describe_doubt,
    find_shared_format,
    is_measurement,
    list_levels,
    propose_duration,
    propose_input,
    propose_sampled_input,
    propose_target,
    without_range,
)
from fedbucket.tables.schema.header_check import require_header_of_names
from fedbucket.tables.schema.labelled_columns import without_non_answers
from fedbucket.tables.schema.levels import arrange_levels, find_event, put_last
from fedbucket.tables.schema.lost_codes import LabelsByColumn
from fedbucket.tables.schema.persons import Persons, find_persons
from fedbucket.tables.schema.print_layout import NAMED_ONCE, is_named_once, refuse_label_rows
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.target_shapes import find_rare_class
from fedbucket.tables.schema.value_counts import MAX_LEVELS, MIN_PERSONS, ValueCounts, count_values, needs_recount
from fedbucket.tables.schema.width import MAX_COLUMNS, check_column_count
from fedbucket.wording import join_first_few

__all__ = [
    "MAX_COLUMNS",
    "MIN_PERSONS",
    "SchemaProposal",
    "ValueCounts",
    "choose_target",
    "count_values",
    "propose",
]

_TARGET_NAMES = ("target", "label", "class", "outcome", "y")
# Limits on what an error message quotes.
_MAX_LISTED_REASONS = 5
_MAX_LISTED_COLUMNS = 10
_MAX_NAME_LENGTH = 80


@dataclass(frozen=True)
class SchemaProposal:
    """A proposed `[table]` section, with the findings that the user should review.

    Attributes:
        table: the section.
        ignored: the columns that the model does not use, each with the reason.
        rare: the target's classes that are so rare that their names could identify persons. Their rows are left out.
        unknown: the number of rows without a target. They are left out.
        doubtful: for each column whose proposed type may be wrong, the reason.
        rare_levels: for each input, the number of levels left out because fewer than `MIN_PERSONS` persons have them.
        persons: the counts of persons, if a column identifies them.
        without_rows: the sites that have no usable row.
        notices: further warnings and remarks for the user.
        codes: by input, its levels with the most frequent first. This covers only the categories that the user named
            and that have more than `MAX_LEVELS` values. If the model would be too large, the rarest are dropped later.
        surplus_levels: for each input, the number of frequent levels left out because it has more than `MAX_LEVELS`.
        is_count: whether the target's few integers are treated as numbers instead of as classes.
        has_rare_event: whether the event was chosen for being the rarer class.
        class_rows: the number of included rows in each class of the target, once the files have been checked.
        lost_codes: the codes that count as missing, although the dictionary does not declare that.
        counted_codes: the labelled codes of a dictionary that count as numbers, although that is only a guess.
        scale_ends: the first and the last code of each list of codes that is read as a score.
        model_codes: by input, the codes for a missing value that the model of a local run must know to predict.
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
    class_rows: Sequence[int] = field(default=(), kw_only=True)
    lost_codes: LabelsByColumn = field(default_factory=dict, kw_only=True)
    counted_codes: LabelsByColumn = field(default_factory=dict, kw_only=True)
    scale_ends: LabelsByColumn = field(default_factory=dict, kw_only=True)
    model_codes: Mapping[str, Sequence[str]] = field(default_factory=dict, kw_only=True)


def merge_doubts(first: Mapping[str, str], second: Mapping[str, str]) -> dict[str, str]:
    """Merge two values of `SchemaProposal.doubtful`. A column that is in both keeps both doubts."""
    merged = dict(first)
    for name, doubt in second.items():
        if name not in merged:
            merged[name] = doubt
        elif doubt not in merged[name]:  # a substring test, because that text may already join several doubts
            merged[name] += f". It also {doubt}"
    return merged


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
    keeps_levels: bool = False,
) -> SchemaProposal:
    """Return a schema for the columns that all `files` have.

    Args:
        target: the column to predict; None takes a column with a name such as "target", or else the last column.
        model: the value of `table.model`; None takes "logistic" or "linear", whichever fits the target.
        person: the column that identifies a person; None searches for such a column, and "" means that there is none.
        categories: inputs to treat as categories, even if their values look like numbers, dates or identifiers.
        task: "classification" or "regression"; None lets the target's values decide.
        requested: inputs that the user has named. As categories, they may have any number of levels.
        is_prediction: whether the study predicts its target. A rare class among two classes is then the event.
        keeps_levels: whether a target's value labels such as "Refused" stay classes, for a study that describes them.

    Raises:
        TaskError: a file is not a table, or there is no usable target or input.
    """
    sites = files if isinstance(files, Sites) else Sites(files)
    first_file = Path(sites.files[0])
    names = _require_common_columns(sites)
    target = choose_target(first_file, names, target)
    candidates = [name for name in names if name != target and (person or name not in categories)]
    persons, person_column = _choose_person_column(sites, candidates, person)

    counts = count_values(sites, target, person_column, requested)
    require_header_of_names(first_file, counts)  # raises only if the column names look like a row of data
    input_counts = {name: value_counts for name, value_counts in counts.items() if name not in (target, person_column)}
    target_column, is_count = _propose_target_column(sites, target, counts[target], task)
    features, ignored = _propose_inputs(sites, input_counts, target, categories, requested)

    content = _build_section(model, target, target_column, features, input_counts)
    content["ignore"] = list(ignored)
    if person_column:
        content["person"] = person_column
    proposal = _complete_levels(
        sites, content, counts, requested, is_prediction=is_prediction, keeps_levels=keeps_levels
    )

    doubtful = _list_doubts(sites, input_counts, content["columns"])
    ignored = ignored | sites.partial  # `partial` has unusable columns, such as those that a file lacks
    return replace(proposal, ignored=ignored, doubtful=doubtful, persons=persons, is_count=is_count)


def _complete_levels(
    sites: Sites,
    content: dict[str, Any],
    counts: dict[str, ValueCounts],
    requested: Collection[str],
    *,
    is_prediction: bool,
    keeps_levels: bool,
) -> SchemaProposal:
    """Spell and order the levels in `content`, in place. Return its table, with the facts about those levels."""
    target = content["target"]
    columns = content["columns"]
    counts = _respell_levels(sites, content, counts, requested)
    target_counts = counts[target]
    features = {name: column for name, column in columns.items() if name != target}
    codes = _rank_codes(features, counts, requested)
    unranked_columns = {name: column for name, column in columns.items() if name not in codes}
    rare = _list_omitted_classes(columns[target].get("levels", ()), target_counts)
    if "levels" in columns[target] and not keeps_levels:
        columns[target]["levels"] = without_non_answers(columns[target]["levels"], sites.list_label_texts(target))
    classes = columns[target].get("levels", ())
    _order_levels(sites, unranked_columns, target)

    event = _find_unnamed_event(sites, target, classes, target_counts) if is_prediction else None
    if event is not None:
        # The model needs the event last. `event_first` records the move, so that outputs keep the original order.
        first_level = columns[target]["levels"][0]
        content["event_first"] = event == first_level
        columns[target]["levels"] = put_last(classes, event)

    rare_levels, surplus_levels = _count_unused_levels(features, counts)
    return SchemaProposal(
        table=validate(Table, content, str(sites.files[0])),
        ignored={},
        rare=rare,
        unknown=target_counts.absent,
        rare_levels=rare_levels,
        codes=codes,
        surplus_levels=surplus_levels,
        has_rare_event=event is not None,
    )


def _respell_levels(
    sites: Sites, content: dict[str, Any], counts: dict[str, ValueCounts], requested: Collection[str]
) -> dict[str, ValueCounts]:
    """Spell the levels in `content` as the reader matches them, in place, and return the counts in that spelling.

    Values are counted as numbers or dates before their column is known to be a category.
    """
    columns = content["columns"]
    target = content["target"]
    categories = [name for name, column in columns.items() if column["kind"] == "category"]
    names = [name for name in categories if needs_recount(sites, name, counts[name])]
    if not names:
        return counts
    counts = count_values(sites, target, content.get("person"), requested, categories=names)
    for name in names:
        if name == target:
            columns[name] = propose_target(Path(sites.files[0]), name, counts[name], task="classification")
        else:
            # If every spelling is too rare to publish, the levels stay, and the check of each file reports the loss.
            columns[name]["levels"] = list_levels(counts[name], name in requested) or columns[name]["levels"]
        columns[name]["exact_codes"] = counts[name].exact_codes
    return counts


def _choose_person_column(sites: Sites, candidates: list[str], person: str | None) -> tuple[Persons | None, str | None]:
    """Return the counts of persons, and their column if the user named it or if some person has several rows."""
    if person == "":  # the user has stated that there is no such column
        return None, None
    persons = find_persons(sites, candidates, person)
    if persons is None:
        return None, None
    if person or persons.most_rows > 1:
        return persons, persons.column
    return persons, None


def _list_omitted_classes(classes: Sequence[str], counts: ValueCounts) -> Sequence[str]:
    """Return the target's values that are not among its `classes`. A numeric target has none."""
    if not classes:
        return ()
    return sorted(counts.words.keys() - classes)


def _propose_target_column(
    sites: Sites, target: str, counts: ValueCounts, task: str | None
) -> tuple[dict[str, Any], bool]:
    """Return the target's settings, and whether its few integers were taken for numbers instead of classes."""
    first_file = Path(sites.files[0])
    duration = propose_duration(sites, target, counts)  # None unless the files store it with a duration type
    if duration is not None:
        duration.pop("missing", None)  # rows without a target are left out
        return duration, False
    column = propose_target(first_file, target, counts, task)
    has_guessed_classes = task is None and "levels" in column
    if not has_guessed_classes or sites.is_category(target):
        return column, False
    are_numbers = not any(math.isnan(cell_to_number(text)) for text in counts.words)
    loses_rows = bool(counts.words.keys() - column["levels"])
    if are_numbers and loses_rows:
        return propose_target(first_file, target, counts, task="regression"), True
    return column, False


def _build_section(
    model: str | None,
    target: str,
    target_column: dict[str, Any],
    features: dict[str, dict[str, Any]],
    counts: Mapping[str, ValueCounts],
) -> dict[str, Any]:
    """Return the content of `[table]`. The key `learned` lists the columns whose range or levels come from the data."""
    if target_column["kind"] == "category":
        task = "classification"
        default_model = "logistic"
        learned = list(features)  # the target is not listed, because its classes define the study's question
    else:
        task = "regression"
        default_model = "linear"
        learned = [target, *features]
    if model in SUM_MODELS:  # these models estimate the ranges during the study
        learned = []
        target_column = without_range(target_column)
        features = {name: adapt_to_sums(column, counts[name]) for name, column in features.items()}
    return {
        "version": 2,
        "task": task,
        "target": target,
        "model": model or default_model,
        "learned": learned,
        "columns": {target: target_column} | features,
    }


def _count_unused_levels(
    features: Mapping[str, dict[str, Any]], counts: Mapping[str, ValueCounts]
) -> tuple[dict[str, int], dict[str, int]]:
    """Return, by input, how many values are left out for being rare, and how many for exceeding `MAX_LEVELS`."""
    rare = {}
    surplus = {}
    for name, column in features.items():
        if "levels" not in column:
            continue
        unused = counts[name].words.keys() - column["levels"]
        frequent = unused.intersection(counts[name].common())  # shared by enough persons to be published
        if frequent:
            surplus[name] = len(frequent)
        infrequent = unused - frequent
        if infrequent:
            rare[name] = len(infrequent)
    return rare, surplus


def _rank_codes(
    features: Mapping[str, dict[str, Any]], counts: Mapping[str, ValueCounts], requested: Collection[str]
) -> dict[str, list[str]]:
    """Return the levels of each requested category with more than `MAX_LEVELS` values, the most frequent first."""
    codes = {}
    for name, column in features.items():
        rows_by_value = counts[name].words
        is_requested_category = name in requested and column["kind"] == "category"
        if is_requested_category and len(rows_by_value) > MAX_LEVELS:
            rows_by_level = Counter({level: rows_by_value[level] for level in column["levels"]})
            codes[name] = [level for level, _ in rows_by_level.most_common()]
    return codes


def _find_unnamed_event(sites: Sites, target: str, levels: Sequence[str], counts: ValueCounts) -> str | None:
    """Choose the rare one of two classes as the event.

    None is returned if the classes' names or a declared order already say which is the event, or if neither is rare.
    """
    if find_event(levels) is not None:
        return None
    declared_order = arrange_levels(levels, sites.list_orders(target))
    if declared_order is not None:
        return None
    return find_rare_class(levels, counts)


def _propose_inputs(
    sites: Sites,
    counts: Mapping[str, ValueCounts],
    target: str,
    categories: Collection[str],
    requested: Collection[str],
) -> tuple[dict[str, dict[str, Any]], dict[str, str]]:
    """Return the settings of each input, and why each other column is ignored; raises TaskError if no input is left."""
    first_file = Path(sites.files[0])
    features = {}
    ignored = {}
    for name, value_counts in counts.items():
        proposed = _propose_input(
            sites, name, value_counts, is_coded=name in categories, is_requested=name in requested
        )
        if isinstance(proposed, str):
            ignored[name] = NAMED_ONCE if is_named_once(sites, name) else proposed
        elif proposed["kind"] == "date":
            features[name] = proposed | find_shared_format(sites, name)
        else:
            features[name] = proposed
    if not features:
        listed_names = list(ignored)[:_MAX_LISTED_REASONS]
        reasons = "; ".join(f"{name!r} {ignored[name]}" for name in listed_names)
        raise TaskError(f"{first_file}: expected a column that a model can learn {target!r} from, got none: {reasons}")
    return features, ignored


def _list_doubts(
    sites: Sites, counts: Mapping[str, ValueCounts], columns: Mapping[str, dict[str, Any]]
) -> dict[str, str]:
    """Return a warning for each column that may be misread. `counts` has the value counts of the candidate inputs."""
    doubts_by_column = {name: describe_doubt(value_counts) for name, value_counts in counts.items()}
    doubtful = {name: doubt for name, doubt in doubts_by_column.items() if doubt}
    inputs = [name for name in columns if name in counts]
    for name in inputs:
        # A column called "… number" can hold counts or identifiers. A name like "platelet number" leaves no doubt.
        is_taken_for_count = is_measurement(name, counts[name], len(sites.files))
        name_implies_count = COUNTED.search(name) is not None
        if is_taken_for_count and not name_implies_count:
            doubtful[name] = "is treated as a count: if it is an identifier, move it to `ignore`"
    for name, column in columns.items():
        doubts = [doubtful[name]] if name in doubtful else []
        doubts += sites.list_doubts(name, column["kind"])
        if doubts:
            doubtful[name] = "; it also ".join(doubts)
    return doubtful


def _propose_input(
    sites: Sites, name: str, counts: ValueCounts, is_coded: bool, is_requested: bool
) -> dict[str, Any] | str:
    """Return an input's settings, or the reason to ignore it. A type that the files declare takes precedence.

    Args:
        is_coded: treat the values as a category's levels, even if they look like numbers or dates.
        is_requested: whether the user has named this input.
    """
    is_variable = is_coded or name in sites.variables  # a file's own types are no option: identifiers can be factors
    is_declared_category = sites.is_category(name)
    has_few_values = len(counts.words) <= MAX_LEVELS
    if is_declared_category and (is_requested or has_few_values):
        is_coded = True
    duration = propose_duration(sites, name, counts)
    if duration is not None:
        return duration
    if sites.is_sampled(name):  # `counts` covers only some of the rows
        return propose_sampled_input(sites, name, counts, is_coded, is_requested, is_variable)
    files = len(sites.files)
    return propose_input(name, counts, files, is_coded=is_coded, is_requested=is_requested, is_variable=is_variable)


def _order_levels(sites: Sites, columns: Mapping[str, dict[str, Any]], target: str) -> None:
    """Reorder each category's levels in place: in the order that the files store, if any, and the event last."""
    for name, column in columns.items():
        if column["kind"] == "category":
            exact_codes = column.get("exact_codes", False)
            levels = arrange_levels(column["levels"], sites.list_orders(name), exact_codes) or column["levels"]
            if name == target:
                levels = put_last(levels, find_event(levels))
            column["levels"] = levels


def _require_common_columns(sites: Sites) -> list[str]:
    """Return the columns that all files have, in the first file's order. Too few or too many columns are an error."""
    first_file = sites.files[0]
    check_column_count(first_file, len(sites.names))
    if len(sites.names) < 2 and len(sites.files) == 1:
        raise TaskError(
            f"{first_file}: expected a table: names in the first line, with one of , ; | or a tab between them, got "
            f"{[name[:_MAX_NAME_LENGTH] for name in sites.names]}"
        )
    if len(sites.names) < 2:
        refuse_label_rows(sites)
        listed = []
        for label, source in zip(sites.labels, sites.sources, strict=True):
            names = [repr(name[:_MAX_NAME_LENGTH]) for name in read_names(source)]
            listed.append(f"{label} has {join_first_few(names)}")
        raise TaskError(
            f"{first_file}: expected tables with the same columns; all files have only {sites.names} in common. A "
            f"column counts only if its name occurs once: {join_first_few(listed)}"
        )
    return sites.names


def choose_target(file: Path, names: Sequence[str], wanted: str | None) -> str:
    """Return the target: `wanted`, or else a column with a name such as "label", or else the last named column.

    Raises:
        RequestError: `wanted` is not a column.
    """
    if wanted is None:
        return _guess_target(names)
    if wanted not in names:
        raise RequestError(
            "target", f"{file}: expected a column {wanted!r}, got {', '.join(names[:_MAX_LISTED_COLUMNS])}"
        )
    return wanted


def _guess_target(names: Sequence[str]) -> str:
    for usual_name in _TARGET_NAMES:
        for name in names:
            if name.lower() == usual_name:
                return name
    # A column without a name in the header has been given a default name, such as "column 3".
    with_name = [name for place, name in enumerate(names, start=1) if name != default_column_name(place)]
    return with_name[-1] if with_name else names[-1]
