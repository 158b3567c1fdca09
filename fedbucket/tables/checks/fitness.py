"""Decide whether a site's table is fit to train on, for `check` and before a local run.

The verdict depends on single cells, so it must stay at the site. A deployed client never computes it, and `join` and
`approve`, whose outcome the parent sees, use `verdict` under differential privacy.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from fedbucket.protocol.errors import LimitExceeded, TaskError
from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric, Table
from fedbucket.protocol.visible import visible
from fedbucket.tables.blocks.streaming import needs_streaming
from fedbucket.tables.checks.checking import Checked, check
from fedbucket.tables.detect.detection import Detection, detect
from fedbucket.tables.detect.file_section import column_heading, toml_value
from fedbucket.tables.detect.survey import Survey
from fedbucket.tables.formats.sources import Source, declaration_of
from fedbucket.wording import count

FREQUENT = 20  # rows from which an unknown category no longer counts as rare
_OUTNUMBERED = 10  # an unknown class with this many times the rows of an agreed one is probably another spelling of it


@dataclass(frozen=True)
class Fitness:
    """The result of a local check.

    Attributes:
        checked: the counts, under the proposed declaration if the given one misreads the file.
        problems: why the table must not be used as it is.
        notes: what a person should check.
        proposed: a declaration that differs from the given one.
        warnings: of a `verdict`, what `check` refuses, but what single rows could decide; otherwise None.
    """

    checked: Checked
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    proposed: FileFormat | None = None
    warnings: list[str] | None = None


def assess(source: str | Path, table: Table, is_private: bool = False, *, holdout_key: bytes = b"") -> Fitness:
    """Return how a table fits the schema; raises TaskError if it is malformed under every declaration.

    Args:
        is_private: whether the study has differential privacy. The inclusion criteria are then ignored, and the loss
            of a few cells is only a note.
    """
    given = declaration_of(source)
    if table.version == 1:
        unused = ["[file] in client.toml has no effect: it needs `version = 2` in [table]"]
        return Fitness(check(source, table), notes=unused if given.model_fields_set else [])
    detection, checked = detect_and_check(Source.of(source, given), table, holdout_key=holdout_key)
    problems = list_format_problems(detection, checked)
    notes = [f"{name!r} {note} in {column_heading(name)}" for name, note in detection.notes.items()]
    if table.target in checked.columns:
        notes += describe_negative_amounts(table, checked.columns[table.target].negative)
    losses = dict(list_losses(checked, table))
    refused = losses
    if is_private:
        has_selection = bool(table.include) and not checked.missing_columns
        if has_selection:
            unfiltered = check(detection.source, table.model_copy(update={"include": {}}))
        else:
            unfiltered = checked
        refused = dict(_list_broad_losses(unfiltered, table, losses))
    for name, loss in (losses | refused).items():
        if name not in detection.ambiguous and not given.column(name).accept:
            text = f"{name!r}: {loss} in {column_heading(name)}, or `accept = true` to use it as it is"
            (problems if name in refused else notes).append(text)
    notes += [
        f"{column_heading(name)} has no effect: {name!r} is not an agreed column"
        for name in given.columns
        if name not in table.read_columns
    ]
    is_new = detection.declared.model_dump() != given.model_dump()
    return Fitness(checked, problems, notes, detection.declared if is_new else None)


def describe_negative_amounts(table: Table, rows: int) -> list[str]:
    """Return a note for the site's own people on so many negative targets; none if there are none."""
    if not rows:
        return []
    if table.has_log_link:
        effect = "which the log link counts as 0"
    else:
        effect = "but the model predicts none"
    return [f"{table.target!r} has {count(rows, 'negative value')}, {effect}"]


def list_format_problems(detection: Detection, checked: Checked) -> list[str]:
    """Return the ambiguous columns, a declaration that misreads the file, and the missing columns."""
    problems = [
        f"{name!r} {reason}: declare `{setting} = {toml_value(guess)}`, or the other reading, in {column_heading(name)}"
        for name, (reason, setting, guess) in detection.ambiguous.items()
    ]
    if detection.is_needed:
        problems.append("the file is not written as client.toml declares: `fedbucket check --fix` updates [file]")
    problems += [
        f'{name!r} is missing: if the file calls it otherwise, declare `name = "…"` in {column_heading(name)}'
        for name in checked.missing_columns
    ]
    return problems


def detect_and_check(
    source: Source, table: Table, least_cells: int = 1, *, holdout_key: bytes = b""
) -> tuple[Detection, Checked]:
    """Return the detected format and the counts under it. A file that is written as declared is read only once."""
    survey = Survey({name: Counter() for name in table.columns})
    checked = None
    try:
        survey.is_large = needs_streaming(source, table)
        checked = check(source, table, survey.add_block, holdout_key=holdout_key)
    except LimitExceeded:
        raise
    except TaskError:
        pass  # another declaration may read it; otherwise the error recurs below
    detection = detect(source, table, survey if checked and not checked.missing_columns else None, least_cells)
    if checked is None or detection.is_needed:
        checked = check(detection.source if detection.is_needed else source, table, holdout_key=holdout_key)
    return detection, checked


def refuse_unfit(source: str | Path, table: Table) -> None:
    """Raise TaskError if a table of version 2 is not fit to train on."""
    if table.version > 1 and (problems := assess(source, table).problems):
        raise TaskError(visible("\n  ".join([f"{source} does not fit the agreed table:", *problems])))


def list_losses(checked: Checked, table: Table) -> Iterator[tuple[str, str]]:
    """Yield each column that loses a class or most of its values, with the cause and the setting that corrects it."""
    for name, counts in checked.columns.items():
        column = table.columns[name]
        strays = checked.strays.get(name, {})
        examples = ", ".join(map(repr, list(strays)[:3]))
        present = checked.rows - counts.missing
        invalid = counts.outside + counts.unreadable
        if name in table.non_negative and invalid:
            yield name, f"{invalid} values are negative or not numbers: correct them, or declare `missing` codes"
        elif name == table.risk_column and (counts.outside >= FREQUENT or 2 * counts.outside > present):
            yield name, f"{counts.outside} values are no risks from 0 to 1: for percentages, declare `factor = 0.01`"
        elif table.survival is not None and name == table.outcome and strays:
            yield name, f"has unknown event codes, such as {examples}: correct them, or declare their `levels`"
        elif isinstance(column, Category):
            if not strays:
                continue
            advice = f'declare `levels = {{ {toml_value(next(iter(strays)))} = "…" }}`'
            empty = [level for level, rows in checked.classes.items() if not rows and name == table.outcome]
            if name in table.include:  # a class that the criteria exclude is not lost
                empty = [level for level in empty if level in (table.include[name].one_of or ())]
            frequent = sum(rows for rows in strays.values() if rows >= FREQUENT or name == table.outcome)
            if empty and max(strays.values()) >= min(5, present / 10):
                yield name, f"no row has the class {empty[0]!r}, and rows with {examples} would be left out: {advice}"
            elif (2 * frequent > present and name not in table.include) or counts.outside == present:
                yield name, f"most values, such as {examples}, are not among {list(column.levels[:8])}: {advice}"
        elif counts.is_mostly_unfit(checked.rows):
            yield name, _describe_unfit(column, examples if counts.unreadable > counts.outside else "")


def _list_broad_losses(checked: Checked, table: Table, losses: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the columns that lose many rows. Whether some value occurs at all never decides that.

    Args:
        checked: the counts without inclusion criteria.
        losses: the descriptions of `list_losses`, by column.
    """
    for name, counts in checked.columns.items():
        column = table.columns[name]
        strays = checked.strays.get(name, {})
        if name in table.non_negative:
            is_broad = counts.outside + counts.unreadable >= FREQUENT
        elif name == table.risk_column and counts.outside >= FREQUENT:
            is_broad = True
        elif not isinstance(column, Category):
            is_broad = counts.is_mostly_unfit(checked.rows) and counts.outside + counts.unreadable >= FREQUENT
        elif name == table.outcome:
            admitted = [checked.classes[column.levels[index]] for index in table.included_levels(name)]
            lacks_class = max(strays.values(), default=0) > _OUTNUMBERED * min(admitted)
            loses_most = counts.is_mostly_unfit(checked.rows) and name not in table.include
            is_broad = counts.outside >= FREQUENT and (lacks_class or loses_most or table.survival is not None)
        else:
            frequent = sum(rows for rows in strays.values() if rows >= FREQUENT)
            is_broad = 2 * frequent > checked.rows - counts.missing and name not in table.include
        if is_broad:
            fallback = f"{counts.outside + counts.unreadable} values are not as agreed: correct or declare them"
            yield name, losses.get(name, fallback)


def _describe_unfit(column: Numeric | Date, unreadable: str) -> str:
    if isinstance(column, Date):
        if unreadable:
            cause = f"such as {unreadable}, are not dates"
        else:
            cause = "as they are read, lie outside the range"
        return f'most values, {cause}: declare `date_format` ("excel" for day numbers)'
    if unreadable:
        return f"most values, such as {unreadable}, are not numbers: declare `missing` codes"
    low, high = column.plausible or column.range or (0, 0)
    return f"most values lie outside {low:g} to {high:g} {column.unit or ''}".strip() + ": declare a unit `factor`"
