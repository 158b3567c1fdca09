"""Leave the rows with an empty category out of a new regression, as R and statsmodels do.

A prediction model lists the *empty level*, "", for such cells. In a regression that level mixes the real ones, so the
other estimates would not be adjusted for the category in those rows.
"""

from collections.abc import Iterator

import numpy as np

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.regression.coefficients import format_first_names
from fedbucket.table_models.regression.design import Design
from fedbucket.tables.rows.columns import Columns


def has_missing_level(column: Category) -> bool:
    """Return whether a column's empty level stands for missing values. Beside one level, it means "not ticked"."""
    return "" in column.levels and len(column.levels) > 2


def drop_missing_levels(table: Table) -> Table:
    """Return the table without the levels for missing values, unless a reference level or a criterion names one."""
    columns = dict(table.columns)
    for name, column in table.columns.items():
        if name == table.target or not isinstance(column, Category) or not has_missing_level(column):
            continue
        criterion = table.include.get(name)
        is_included_by_name = criterion is not None and "" in (criterion.one_of or ())
        if column.reference == "" or is_included_by_name:
            continue
        named_levels = tuple(level for level in column.levels if level)
        columns[name] = column.model_copy(update={"levels": named_levels})
    return table.model_copy(update={"columns": columns})


def warn_of_missing_levels(table: Table) -> Iterator[Notice]:
    """Warn of the inputs whose missing values are a level: a user has listed it, or an earlier version's draft did."""
    names = []
    for name, column in Design(table).inputs.items():
        if isinstance(column, Category) and has_missing_level(column):
            is_included = column.levels.index("") in table.included_levels(name)
            if is_included:
                names.append(name)
    if names:
        yield Notice(
            "biased-method",
            f"Rows with an empty {format_first_names(names)} are kept as a level, which can bias the other estimates.",
            "In those rows, the model does not adjust for that column.",
            'To leave them out, remove "" from its `levels` in a new study.',
        )


def list_unused_levels(table: Table, rows: Columns) -> list[str]:
    """Return each input's levels whose rows are all left out, as when a question is skipped for that level."""
    design = Design(table)
    complete = design.complete_rows(rows)
    unused = []
    for name, column in design.inputs.items():
        if isinstance(column, Category):
            indices = np.setdiff1d(table.included_levels(name), complete.values[name])
            unused += [f"{name}: {column.levels[index]}" for index in indices]
    return unused


def warn_of_unused_levels(table: Table, rows: Columns) -> Iterator[Notice]:
    """Warn that a private fit cannot determine the terms of such levels."""
    unused = list_unused_levels(table, rows)
    if unused:
        yield Notice(
            "withheld",
            f"No complete row was found for {format_first_names(unused)}.",
            "A private fit gives no interval for such a level, and may be unable to predict.",
            "Remove it from `levels`, or leave out the input that its rows lack.",
        )
