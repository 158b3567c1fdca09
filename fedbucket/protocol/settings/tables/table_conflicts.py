"""Find the settings within `[table]` that contradict each other.

A *level* is one of the values of a categorical column. `table.entry` is the chosen model's entry in `MODELS`.
`table.sections` has the model sections that are present, such as `[table.glm]`, by their models' names.

There are two version numbers: `table.version` selects the rules for reading a file, and `table.method` what a study
measures about its rows.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from fedbucket.protocol.settings.fields import SMALLEST
from fedbucket.protocol.settings.tables.amounts import find_amount_conflicts
from fedbucket.protocol.settings.tables.cohort import MAX_GROUPS
from fedbucket.protocol.settings.tables.columns import Category, Date, Numeric
from fedbucket.protocol.settings.tables.models import MODELS, NEWEST_METHOD, REGRESSIONS, REPORTS, allows_section
from fedbucket.protocol.settings.tables.pairs import find_pair_conflicts
from fedbucket.protocol.settings.tables.rules import rules_of
from fedbucket.protocol.settings.tables.table import Table
from fedbucket.wording import join_first_few

_MAX_LISTED_LEVELS = 12


def find_conflicts(table: Table) -> Iterator[str]:
    """Yield a message for each conflict. Each message starts with the name of a setting."""
    for name, column in table.columns.items():
        setting = f"table.columns.{name}"
        if isinstance(column, Category):
            yield from _category_conflicts(setting, column)
        elif isinstance(column, Numeric):
            yield from _numeric_conflicts(table, setting, column)
        else:
            yield from _range_conflicts(table, setting, column)

    yield from _name_conflicts(table)
    yield from _version_conflicts(table)
    yield from _criteria_conflicts(table)
    yield from _baseline_conflicts(table)
    yield from _section_conflicts(table)
    if table.target not in table.columns:
        yield f"table.target: expected one of [table.columns], got {table.target!r}"
    elif len(table.columns) + len(table.embedded) < 2:  # `embedded` is an encoder's column of texts or images
        yield "table.columns: expected at least one column besides the target"
    else:
        yield from _task_conflicts(table)
        yield from _method_conflicts(table)
        yield from find_pair_conflicts(table)
        yield from find_amount_conflicts(table)
        for name in table.sections:
            yield from rules_of(table, name).find_section_conflicts(table)


def _category_conflicts(setting: str, column: Category) -> Iterator[str]:
    if len(set(column.levels)) < len(column.levels):
        yield f"{setting}.levels: expected every level once"
    if column.reference is not None and column.reference not in column.levels:
        levels = join_first_few([repr(level) for level in column.levels], _MAX_LISTED_LEVELS)
        yield f"{setting}.reference: expected one of its levels, got {column.reference!r}: the levels are {levels}"


def _numeric_conflicts(table: Table, setting: str, column: Numeric) -> Iterator[str]:
    if column.plausible and not _is_increasing(*column.plausible):
        yield f"{setting}.plausible: expected the minimum first, then a larger maximum"
    yield from _range_conflicts(table, setting, column)
    if column.duration and table.version == 1:
        yield f"{setting}.duration: needs table.version = 2"
    has_centre = column.centre is not None
    has_scale = column.scale is not None
    if has_centre != has_scale:
        yield f"{setting}: expected both centre and scale, or neither"


def _range_conflicts(table: Table, setting: str, column: Numeric | Date) -> Iterator[str]:
    if column.range is None:
        if not table.uses_sums:
            yield f'{setting}.range: is missing: the model "{table.model}" does not learn ranges from the data'
    elif not _is_increasing(*column.range):
        yield f"{setting}.range: expected the minimum first, then a larger maximum"
    elif isinstance(column, Numeric):
        low, high = column.range
        if high - low < SMALLEST:
            yield f"{setting}.range: expected a width of at least {SMALLEST:g}"


def _name_conflicts(table: Table) -> Iterator[str]:
    # `table.learned` names the columns whose range or levels were taken from a client's data.
    unknown = [name for name in table.learned if name not in table.columns]
    if unknown:
        yield f"table.learned: expected names of [table.columns], got {', '.join(unknown)}"
    ignored_columns = [name for name in table.ignore if name in table.columns]
    if ignored_columns:
        yield f"table.ignore: expected names that are not in [table.columns], got {', '.join(ignored_columns)}"
    if table.person is not None and table.person in table.columns:
        yield f"table.person: {table.person!r} identifies persons and cannot be an input: remove it from the columns"


def _version_conflicts(table: Table) -> Iterator[str]:
    if table.holdout != "divided" and table.version == 1:  # "divided" is the default
        yield "table.holdout: needs table.version = 2"
    if table.skip_empty_lines and table.version == 1:
        yield "table.skip_empty_lines: needs table.version = 2"
    if table.person is not None and table.version == 1:
        yield "table.person: needs table.version = 2"
    for name, column in table.columns.items():
        if isinstance(column, Category) and column.exact_codes and table.version == 1:
            yield f"table.columns.{name}.exact_codes: needs table.version = 2"
        if getattr(column, "level_labels", None) and table.version == 1:
            yield f"table.columns.{name}.level_labels: needs table.version = 2"
        if column.missing_codes and table.version == 1:
            yield f"table.columns.{name}.missing_codes: needs table.version = 2"


def _task_conflicts(table: Table) -> Iterator[str]:
    kind = table.columns[table.target].kind
    expected = "category" if table.task == "classification" else "numeric"
    if kind != expected:
        yield f'table.target: a {table.task} takes a column of kind "{expected}", but {table.target!r} is "{kind}"'
    elif len(table.classes) == 1:
        yield f"table.columns.{table.target}.levels: expected two classes or more, got only {table.classes[0]!r}"
    if table.task not in table.entry.tasks:
        # `is_report` marks the kinds of study that publish figures instead of a model.
        suitable_models = (name for name, entry in MODELS.items() if table.task in entry.tasks and not entry.is_report)
        yield f"table.model: expected one of {', '.join(suitable_models)} for a {table.task}, got {table.model!r}"


def _criteria_conflicts(table: Table) -> Iterator[str]:
    """Check the inclusion criteria.

    They must keep at least two classes of the target, and each column's reference level, unless the study is purely
    descriptive.
    """
    for name, criterion in table.include.items():
        column = table.columns.get(name)
        if column is None:
            yield f"table.include: expected names of [table.columns], got {name!r}"
            continue
        mistakes = list(criterion.contradictions(column.kind, getattr(column, "levels", ())))
        if mistakes:
            yield from (f"table.include.{name}: {mistake}" for mistake in mistakes)
        elif isinstance(column, Category) and criterion.one_of and not table.entry.is_descriptive:
            if name == table.target and len(set(criterion.one_of)) < 2:
                yield f"table.include.{name}: leaves one class of the target: expected two or more"
            elif column.reference is not None and column.reference not in criterion.one_of:
                yield f"table.include.{name}: leaves out the reference level {column.reference!r}: choose another"


def _baseline_conflicts(table: Table) -> Iterator[str]:
    if table.baseline is None or table.baseline.by is None:  # `by` is the column that defines the groups
        return
    categories = [name for name, column in table.columns.items() if isinstance(column, Category)]
    name = table.baseline.by
    if name not in categories:
        choices = ", ".join(categories) or "there is none"
        yield f"table.baseline.by: expected a category ({choices}), got {name!r}"
        return
    num_groups = len(table.included_levels(name))
    if num_groups > MAX_GROUPS:
        yield f"table.baseline.by: expected at most {MAX_GROUPS} levels, and {name!r} has {num_groups}"


def _method_conflicts(table: Table) -> Iterator[str]:
    if table.per_site and not (table.entry.is_report or table.is_regression):
        yield f"table.per_site: needs one of {', '.join((*REPORTS, *REGRESSIONS))} as table.model"
    if table.method < table.entry.oldest_method:
        yield f'table.method: "{table.model}" needs method = {NEWEST_METHOD}'
    elif table.method == 1 and table.per_site:
        yield f"table.method: per-site results need method = {NEWEST_METHOD}"


def _section_conflicts(table: Table) -> Iterator[str]:
    if table.entry.section is not None and table.model not in table.sections:
        yield f'table.{table.model}: is missing: table.model = "{table.model}" needs this section'
    for name in table.sections:
        if not allows_section(table.model, name):
            yield f'table.{name}: belongs to table.model = "{name}": remove it'


def _is_increasing(low: Any, high: Any) -> bool:
    return bool(low < high)
