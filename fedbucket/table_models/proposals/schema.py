"""Build and validate the `[table]` that a `ModelRequest` proposes.

A table's *content* is its settings as a dict, before validation. If a setting is invalid, the error names the request's
field that set it, so that a command or a form can point to the user's own input.
"""

from collections.abc import Mapping
from typing import Any

from fedbucket.protocol.errors import RequestError, SettingsError
from fedbucket.protocol.settings import Category, Table, validate
from fedbucket.protocol.settings.tables.models import SECTIONS, allows_section
from fedbucket.protocol.settings.tables.table_conflicts import find_conflicts
from fedbucket.table_models.proposals.defaults import ADDITIONS, TARGET_SETTINGS
from fedbucket.tables.formats.normalising import level_key, match_name
from fedbucket.tables.schema.levels import put_last

_SOURCE = "the proposed [table]"
# These top-level settings of [table] are set by a field of the same name, in the request or its scope.
_SCOPE_FIELDS = ("model", "target", "person", "noun", "pairs", "link", "exposure_column")


def build_table(content: Mapping[str, Any], fields: Mapping[str, str] | None = None) -> Table:
    """Return the valid table with this content.

    Args:
        fields: maps a setting of a column or of the model's section to the request's field that sets it, such as
            {"label": "labels"}.

    Raises:
        RequestError: a setting that comes from the request is invalid.
        SettingsError: any other setting is invalid.
    """
    try:
        table = validate(Table, content, _SOURCE)
        problems = list(find_conflicts(table))
    except SettingsError as error:
        problems = error.problems
    if not problems:
        return table
    for problem in problems:
        field, text = _find_responsible_field(problem, fields or {})
        if field is not None:
            raise RequestError(field, text)
    raise SettingsError(_SOURCE, problems)


def _find_responsible_field(problem: str, fields: Mapping[str, str]) -> tuple[str | None, str]:
    """Return the request's field that causes a problem, or None, and the text to show for that field.

    A problem has the form "PATH: TEXT", and its path selects the field:

        table.include.age          "include"
        table.columns.age.label    fields["label"]
        table.glm.family           fields["family"]
        table.target               "target", which is in `_SCOPE_FIELDS`

    A list index after a setting's name, such as "[0]", is ignored when looking it up in `fields`.
    """
    path, _, text = problem.partition(": ")
    section, _, rest = path.removeprefix("table.").partition(".")
    if section == "include":
        return "include", f"{rest}: {text}"
    if section == "columns":
        column, _, setting = rest.rpartition(".")
        text = f"{column!r}: {text}"
    elif rest:
        setting, _, nested_path = rest.partition(".")
        if nested_path:
            text = f"{nested_path}: {text}"
    else:
        field = section if section in _SCOPE_FIELDS else None
        return field, text
    without_index, _, _ = setting.partition("[")
    return fields.get(without_index), text


def change_model(table: Mapping[str, Any], model: str) -> dict[str, Any]:
    """Return the content of a `[table]` with a new model. Settings that belong to the old model are dropped."""
    if table.get("model") == model:
        return dict(table)
    dropped = {
        "per_site",
        *ADDITIONS,  # the additive model's settings
        *TARGET_SETTINGS,  # how the target is modelled, such as its link
        *(name for name in SECTIONS if not allows_section(model, name)),
    }
    return {name: value for name, value in table.items() if name not in dropped} | {"model": model}


def find_column(schema: Table, field: str, name: str) -> str:
    """Return a column's name as the schema spells it; raises RequestError for `field` if it has no such column."""
    matched = match_name(name, schema.columns)
    if matched not in schema.columns:
        raise RequestError(field, f"expected one of the columns ({', '.join(schema.columns)}), got {name!r}")
    return matched


def retarget(schema: Table, model: str, target: str, protected_columns: set[str]) -> dict[str, Any]:
    """Return the content of a table that fits `model` to `target`, on the columns of a schema.

    The schema's own outcome and follow-up time are moved to `ignore`, so that they do not become inputs unnoticed.

    Args:
        protected_columns: columns that must not be moved to `ignore`.
    """
    content = change_model(schema.model_dump(mode="json", exclude={"baseline"}), model)
    outcomes = {schema.target, *schema.non_negative}  # `non_negative` lists survival times, exposures and counts
    if schema.validation is not None:
        outcomes |= {name for name in (schema.validation.time, schema.validation.column) if name}
    still_needed = {target, *protected_columns, *schema.include}  # `include` has the inclusion criteria, by column
    dropped = sorted(outcomes - still_needed)
    for name in dropped:
        del content["columns"][name]
    if schema.model == "statistics":
        _remove_missing_levels(content["columns"])
    if target != schema.target:
        for name in ("outcome_required", "event_first", *TARGET_SETTINGS):
            content.pop(name, None)
    has_classes = isinstance(schema.columns[target], Category)
    return content | {
        "target": target,
        "task": "classification" if has_classes else "regression",
        "ignore": [*schema.ignore, *dropped],
        # Columns whose range or levels came from data.
        "learned": [name for name in schema.learned if name not in dropped],
    }


def _remove_missing_levels(columns: Mapping[str, Any]) -> None:
    """Remove each category's last level if it is "". A "statistics" study without noise adds it for missing values.

    That level may have no rows, and a regression could then not estimate its coefficient.
    """
    for column in columns.values():
        levels = column.get("levels", [])
        if len(levels) > 1 and levels[-1] == "":
            levels.pop()


def with_event(table: Table, level: str | None) -> Table:
    """Return the table with `level` as the event: the class whose risk or odds are reported. Raises RequestError."""
    if level is None:
        return table
    if len(table.classes) != 2:
        problem = f"only a target with two classes has an event, so give {table.target!r} without a level"
        raise RequestError("target", problem)
    matches = [name for name in table.classes if level_key(name) == level_key(level)]
    if level in table.classes:  # with `exact_codes`, both classes can have one key
        matches = [level]
    if not matches:
        first, second = table.classes
        raise RequestError("target", f"expected {first!r} or {second!r} as the event, got {level!r}")
    # The last level is the event, unless `reference` makes it the reference level. With `event_first` off, predictions
    # list it last too.
    changes = {"levels": tuple(put_last(table.classes, matches[0])), "reference": None}
    target = table.columns[table.target].model_copy(update=changes)
    return table.model_copy(update={"columns": table.columns | {table.target: target}, "event_first": False})
