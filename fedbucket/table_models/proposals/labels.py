"""Apply the user's choices about the presentation of results to a proposed `[table]`.

The choices come in a `Scope`: the target's level that counts as the event, the columns' labels and units, and the noun
for one row, such as "patient".
"""

from collections.abc import Collection
from functools import partial
from typing import Any

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import Numeric, Table
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.proposals.schema import build_table, with_event
from fedbucket.tables.formats.normalising import match_name
from fedbucket.wording import join_first_few

_MAX_LISTED_COLUMNS = 10  # the maximum number of columns that an error lists


def add_labels(table: Table, scope: Scope, available: Collection[str]) -> Table:
    """Return the table with the scope's event, labels, units, missing codes and noun; raises RequestError.

    Args:
        available: all columns of the files or the schema. A label or unit for one of these columns is ignored, and not
            refused, if the table does not use the column.
    """
    table = with_event(table, scope.event_level)
    if not (scope.labels or scope.units or scope.same_units or scope.missing) and scope.noun is None:
        return table
    content = table.model_dump(mode="json")

    find_column = partial(_find_column, content["columns"], available)
    for name, label in scope.labels.items():
        column = find_column(name, field="labels")
        if column is not None:
            column["label"] = label
    for name, unit in scope.units.items():
        column = find_column(name, field="units")
        if column is not None:
            _check_unit(name, column, unit)
            column["unit"] = unit
    for name in scope.same_units:
        column = find_column(name, field="same_units")
        if column is not None and column["kind"] == "numeric":
            column["same_unit"] = True
    _add_missing_codes(content, scope)
    if scope.noun is not None:
        content["noun"] = scope.noun
    field_by_setting = {"label": "labels", "unit": "units"}  # so that an error names the scope's field
    return build_table(content, field_by_setting)


def _add_missing_codes(content: dict[str, Any], scope: Scope) -> None:
    """Make the scope's codes part of a table's content, so that every site reads them alike."""
    for name, codes in scope.missing:
        if name == content.get("person") and codes:
            raise RequestError("missing", f"{name!r} identifies persons, and takes no codes: empty those cells")
        if column := content["columns"].get(match_name(name, content["columns"])):
            column["missing_codes"] = list(dict.fromkeys([*column.get("missing_codes", ()), *codes]))


def _find_column(columns: dict[str, Any], available: Collection[str], name: str, field: str) -> dict[str, Any] | None:
    """Return a column's settings; None if the column is available, but the table does not use it."""
    column: dict[str, Any] | None = columns.get(match_name(name, columns))
    if column is None and name not in available:
        examples = join_first_few([*available], _MAX_LISTED_COLUMNS)
        raise RequestError(field, f"expected one of the columns ({examples}), got {name!r}")
    return column


def _check_unit(name: str, column: dict[str, Any], unit: str) -> None:
    if column["kind"] != "numeric":
        raise RequestError("units", f"{name!r} is a {column['kind']}, which has no unit: put it into the label")
    duration_unit = column.get("duration")  # "days", or None if the column does not hold durations
    if duration_unit is not None and duration_unit != unit:
        raise RequestError("units", f"{name!r} is a duration, which is read in days: export numbers for {unit!r}")


def describe_changed_units(before: Table, after: Table) -> dict[str, str]:
    """Return a remark on each column whose unit has changed.

    This happens, for example, if a validation study and the model that it validates state different units.
    """
    remarks = {}
    for name, column in before.columns.items():
        new_column = after.columns[name]
        if not isinstance(column, Numeric) or not isinstance(new_column, Numeric):
            continue
        if column.unit is not None and column.unit != new_column.unit:
            remarks[name] = f"is in {column.unit!r} in the model and in {new_column.unit!r} here: no value is converted"
    return remarks
