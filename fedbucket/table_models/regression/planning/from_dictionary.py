"""Prepare a regression on the columns of a data dictionary. What only rows would show comes from the options."""

from collections.abc import Iterator

from fedbucket.protocol import shell
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.settings.tables.regression import source_column
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.planning import time_grid
from fedbucket.table_models.regression.planning.specification import RegressionSpecification
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.dictionaries.proposal import (
    find_entry,
    find_level,
    find_survival_event,
    find_target,
    read_as_category,
    read_as_number,
)
from fedbucket.tables.schema.column_options import split_level
from fedbucket.tables.schema.levels import find_baseline
from fedbucket.wording import join_first_few


def adapt_columns(
    dictionary: Dictionary, request: RegressionSpecification, target: str | None
) -> tuple[Dictionary, str]:
    """Return the dictionary in which each column has the kind that its role needs, and the outcome's name."""
    for term in filter(None, request.inputs):
        find_entry(dictionary, "inputs", source_column(term, dictionary.entries))
    for field, name in {"time": request.time, "exposure": request.exposure}.items():
        if name:
            dictionary = read_as_number(dictionary, field, name)
    for reference in request.references:
        name, _ = split_level(reference, dictionary.entries)
        dictionary = read_as_category(dictionary, "references", name)
    if request.group:
        dictionary = read_as_category(dictionary, "group", request.group)

    if request.event:
        name, _ = split_level(request.event, dictionary.entries)
        return read_as_category(dictionary, "event", name), name
    outcome = find_target(dictionary, target)
    if request.choose_family(has_classes=outcome.kind == "category") == "binomial":
        return read_as_category(dictionary, "target", outcome.name), outcome.name
    return read_as_number(dictionary, "target", outcome.name), outcome.name


def code_references(dictionary: Dictionary, request: RegressionSpecification) -> list[str]:
    """Return the request's reference levels as COLUMN=CODE, also if it names them by their labels."""
    references = []
    for reference in request.references:
        name, level = split_level(reference, dictionary.entries)
        references.append(f"{name}={find_level(dictionary.entries[name], 'references', level or '')}")
    return references


def code_event(dictionary: Dictionary, request: RegressionSpecification) -> str | None:
    """Return the level of a survival model's event; None for any other model. Raises RequestError if it is unclear."""
    if not request.event:
        return None
    name, level = split_level(request.event, dictionary.entries)
    return find_survival_event(dictionary.entries[name], level)


def choose_grid(dictionary: Dictionary, request: RegressionSpecification, follow_up: float | None) -> list[float]:
    """Return a survival model's times, up to the follow-up or else the horizon; raises RequestError without either."""
    earlier = dictionary.earlier.survival if dictionary.earlier else None
    if request.grid or not request.time:
        return list(request.grid)
    if follow_up is None and earlier is not None and earlier.time == request.time:
        follow_up = earlier.grid[-1]
        if (request.horizon or 0) <= follow_up:
            return list(earlier.grid)
    end = follow_up or request.horizon
    if end is None:
        problem = f"is missing: a dictionary does not show for how long persons were followed, in {request.time!r}"
        raise RequestError("follow_up", f"{problem}. Give a time that about one in ten persons reach")
    if request.horizon is not None and request.horizon > end:
        raise RequestError("horizon", f"expected a time up to {end:g}, the follow-up, got {request.horizon:g}")
    return time_grid.build_coarse_grid(end)


def choose_labelled_references(table: Table, dictionary: Dictionary, request: RegressionSpecification) -> Table:
    """Take a reference level from the codes' labels, such as "Placebo", or else from a declared order."""
    given = {split_level(reference, table.columns)[0] for reference in request.references}
    columns = dict(table.columns)
    for name, column in Design(table).inputs.items():
        if not isinstance(column, Category) or name in given:
            continue
        entry = dictionary.entries[name]
        levels = [column.levels[index] for index in table.included_levels(name)]
        meanings = [entry.level_labels.get(level, level) for level in levels]
        baseline = find_baseline(meanings)
        if baseline is not None and entry.level_labels:
            columns[name] = column.model_copy(update={"reference": levels[meanings.index(baseline)]})
        elif baseline is None and entry.is_ordered:
            columns[name] = column.model_copy(update={"reference": levels[0]})
    return table.model_copy(update={"columns": columns})


def note_assumptions(table: Table, request: RegressionSpecification, follow_up: float | None) -> Iterator[Notice]:
    """Yield a note on each default that rows would have decided."""
    if table.survival is not None and follow_up is None and table.survival.grid[-1] == request.horizon:
        sentence = f"The analysis ends at the horizon, {request.horizon:g}."
        yield Notice("proposed-setting", sentence, remedy="To use later events too, pass --follow-up.")
    design = Design(table)
    given = {split_level(reference, table.columns)[0] for reference in request.references}
    chosen = []
    for name, column in design.inputs.items():
        if isinstance(column, Category) and len(column.levels) > 2 and name not in given:
            chosen.append(shell.quote(f"{name}={column.levels[design.reference_of(name)]}"))
    if chosen:
        yield Notice(
            "proposed-setting",
            f"The reference levels were chosen without counts: {join_first_few(chosen)}.",
            "A rare one widens the intervals of the other levels.",
            "To choose a frequent level, pass --reference.",
        )
    if request.private and not table.has_only_curves:  # an exact fit finds such an input itself
        yield Notice(
            "proposed-setting",
            "A dictionary does not show whether an input varies only between sites, as a cluster trial's arm does.",
            remedy="Such an input has no valid interval here: leave it out.",
        )
