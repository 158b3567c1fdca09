"""Give a proposed table what a request's scope names: its event, and the labels, units and noun of its results."""

from collections.abc import Collection

from fedbucket.learners.proposals.request import Scope
from fedbucket.learners.proposals.schema import build_table, with_event
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import Numeric, Table
from fedbucket.tables.formats.normalising import match_name
from fedbucket.wording import some

_SHOWN = 10  # columns in an error


def add_labels(table: Table, scope: Scope, available: Collection[str]) -> Table:
    """Return the table with the scope's event, labels, units and noun; raises RequestError.

    Args:
        available: the columns of the files or the schema. One that the table does not use is skipped.
    """
    table = with_event(table, scope.event_level)
    if not scope.labels and not scope.units and scope.noun is None:
        return table
    content = table.model_dump(mode="json")
    for field, setting, texts in (("labels", "label", scope.labels), ("units", "unit", scope.units)):
        for name, text in texts.items():
            column = content["columns"].get(match_name(name, table.columns))
            if column is None and name not in available:
                raise RequestError(field, f"expected one of the columns ({some([*available], _SHOWN)}), got {name!r}")
            if column is not None and setting == "unit" and column["kind"] != "numeric":
                raise RequestError(field, f"{name!r} is a {column['kind']}, which has no unit: put it into the label")
            if column is not None and setting == "unit" and column.get("duration") not in (None, text):
                raise RequestError(field, f"{name!r} is a duration, which is read in days: export numbers for {text!r}")
            if column is not None:
                column[setting] = text
    if scope.noun is not None:
        content["noun"] = scope.noun
    return build_table(content, {"label": "labels", "unit": "units"})


def describe_changed_units(before: Table, after: Table) -> dict[str, str]:
    """Return a remark on each column that had a unit and now has another, as that of a model to validate may."""
    remarks = {}
    for name, column in before.columns.items():
        changed = after.columns[name]
        if isinstance(column, Numeric) and isinstance(changed, Numeric) and column.unit not in (None, changed.unit):
            remarks[name] = f"is in {column.unit!r} in the model and in {changed.unit!r} here: no value is converted"
    return remarks
