"""Read a Frictionless Table Schema, of version 1 or 2, alone or within a data package."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Annotated, Any

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from fedbucket.protocol.documents import describe_problems
from fedbucket.protocol.errors import RequestError, TaskError
from fedbucket.tables.dictionaries.entries import Dictionary, Entry, build_dictionary
from fedbucket.tables.dictionaries.limits import (
    MAX_COLUMNS,
    MAX_LEVELS,
    limit_entries,
    require_at_most,
    shorten_problem,
)
from fedbucket.tables.dictionaries.scales import complete_scale
from fedbucket.tables.dictionaries.structured import count_list_items
from fedbucket.tables.dictionaries.typed_values import parse_limit
from fedbucket.tables.rows.level_labels import BOOLEAN_BY_SPELLING
from fedbucket.wording import join_first_few

_NUMBER_TYPES = ("number", "integer", "year")
_DATE_TYPES = ("date", "datetime")
_OTHER_TYPES = ("string", "any", "time", "yearmonth", "duration", "object", "array", "list", "geopoint", "geojson")


def _format_value(value: Any) -> Any:
    """Return a JSON number or Boolean as a file spells it."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float):
        return repr(value).removesuffix(".0")
    return value


def _as_labelled(value: Any) -> Any:
    return value if isinstance(value, dict) else {"value": value}


def _as_list(names: Any) -> Any:
    return [names] if isinstance(names, str) else names  # version 1 allows a single name


_Text = Annotated[str, BeforeValidator(_format_value)]
# Each list stops at its first mistake, because every reported one takes a kilobyte.
_Texts = Annotated[list[_Text], Field(fail_fast=True)]
_Names = Annotated[list[str], Field(fail_fast=True), BeforeValidator(_as_list)]


class _Descriptor(BaseModel):
    """A part of a schema. The standard allows further properties, which are ignored."""

    model_config = ConfigDict(alias_generator=to_camel, defer_build=True)


class _Value(_Descriptor):
    value: _Text | None
    label: str | None = None


_Values = Annotated[list[Annotated[_Value, BeforeValidator(_as_labelled)]], Field(fail_fast=True)]


class _Constraints(_Descriptor):
    required: bool = False
    unique: bool = False
    enum: _Values | None = None
    minimum: _Text | None = None
    maximum: _Text | None = None
    exclusive_minimum: _Text | None = None
    exclusive_maximum: _Text | None = None


class _Field(_Descriptor):
    name: str
    type: str = "any"
    format: str = "default"
    title: str | None = None
    description: str | None = None
    unit: str | None = None  # neither is in the standard, but both are usual
    units: str | None = None
    constraints: _Constraints = Field(default_factory=_Constraints)
    categories: _Values | None = None
    categories_ordered: bool = False
    missing_values: _Values | None = None
    true_values: _Texts = ["true"]
    false_values: _Texts = ["false"]


class _ForeignKey(_Descriptor):
    fields: _Names


class _Schema(_Descriptor):
    fields: Annotated[list[_Field], Field(fail_fast=True)]
    missing_values: _Values = []
    primary_key: _Names = []
    foreign_keys: Annotated[list[_ForeignKey], Field(fail_fast=True)] = []


def is_table_schema(content: Any) -> bool:
    """Return whether a JSON value is a schema, a resource with a schema, or a package of resources."""
    return isinstance(content, dict) and any(name in content for name in ("fields", "schema", "resources"))


def read_table_schema(source: str, content: Mapping[str, Any], resource: str | None = None) -> Dictionary:
    """Return the dictionary of a schema, or of a package's `resource`; raises TaskError or RequestError."""
    descriptor = _find_schema(source, content, resource)
    _check_size(source, descriptor)
    try:
        schema = _Schema.model_validate(descriptor)
    except ValidationError as error:
        problems = describe_problems(error, descriptor)
        raise TaskError(f"{source}: expected a Table Schema: {join_first_few(problems)}") from error
    return build_dictionary(source, list(limit_entries(source, _read_fields(source, schema))))


def _check_size(source: str, descriptor: Any) -> None:
    fields = descriptor.get("fields") if isinstance(descriptor, dict) else None
    columns = len(fields) if isinstance(fields, list) else 0
    require_at_most(source, columns, MAX_COLUMNS, "columns")
    require_at_most(source, count_list_items(descriptor) - columns, MAX_LEVELS, "levels and missing codes")


def _read_fields(source: str, schema: _Schema) -> Iterator[Entry]:
    key_parts = {*schema.primary_key, *(name for key in schema.foreign_keys for name in key.fields)}
    for field in schema.fields:
        try:
            yield _mark_keys(_read_field(field, schema), field, schema, key_parts)
        except ValueError as error:
            raise TaskError(f"{source}: {field.name!r}: {shorten_problem(error)}") from error


def _find_schema(source: str, content: Mapping[str, Any], wanted: str | None) -> Any:
    resources = content.get("resources")
    if isinstance(resources, list) and "fields" not in content:  # a schema may list files of examples
        tables = {str(item.get("name")): item for item in resources if isinstance(item, dict) and "schema" in item}
        if not tables:
            raise TaskError(f"{source}: expected a resource with a schema, got none")
        if wanted is None and len(tables) == 1:
            (wanted,) = tables
        if wanted not in tables:
            raise RequestError("table", f"expected one of the resources in {source}: {', '.join(map(repr, tables))}")
        content = tables[wanted]
    schema = content.get("schema", content)
    if isinstance(schema, str):
        raise TaskError(f"{source}: its schema is in {schema!r}: give that file instead")
    return schema


def _read_field(field: _Field, schema: _Schema) -> Entry:
    missing_values = schema.missing_values if field.missing_values is None else field.missing_values
    entry = Entry(
        field.name,
        "text",
        label=field.title or field.description,
        is_required=field.constraints.required,
        missing_codes=tuple(missing.value or "" for missing in missing_values),
    )
    if field.type == "boolean":
        return _read_boolean(entry, field)
    if field.type in _DATE_TYPES:
        pattern = field.format.removeprefix("fmt:")
        return replace(entry, kind="date", date_format=pattern if "%" in pattern else None)
    if field.type not in (*_NUMBER_TYPES, *_OTHER_TYPES):
        return replace(entry, doubt=f"has the unknown type {field.type!r}: give one such as number or string")

    limits = field.constraints
    values = limits.enum or field.categories  # an enum may admit only some of the categories
    if values:
        labels = {value.value: value.label for value in field.categories or () if value.value and value.label}
        levels = tuple(value.value or "" for value in values)
        entry = replace(entry, kind="category", levels=levels, level_labels=labels, is_ordered=field.categories_ordered)
        if field.type == "integer" and limits.minimum and limits.maximum and not limits.enum:
            return complete_scale(entry, (parse_limit(limits.minimum), parse_limit(limits.maximum)))
        return entry
    if field.type not in _NUMBER_TYPES:
        return entry
    minimum = limits.minimum or limits.exclusive_minimum
    maximum = limits.maximum or limits.exclusive_maximum
    return replace(
        entry,
        kind="number",
        unit=field.unit or field.units,
        minimum=parse_limit(minimum) if minimum else None,
        maximum=parse_limit(maximum) if maximum else None,
        is_integer=field.type != "number",
    )


def _read_boolean(entry: Entry, field: _Field) -> Entry:
    """Return a category of false and true. The reader matches their usual spellings, and others become the levels."""
    truth_by_text = dict.fromkeys(field.false_values, False) | dict.fromkeys(field.true_values, True)
    if all(BOOLEAN_BY_SPELLING.get(text.lower()) is truth for text, truth in truth_by_text.items()):
        return replace(entry, kind="category", levels=("false", "true"))
    labels = {text: str(truth).lower() for text, truth in truth_by_text.items()}
    return replace(entry, kind="category", levels=tuple(labels), level_labels=labels)


def _mark_keys(entry: Entry, field: _Field, schema: _Schema, key_parts: set[str]) -> Entry:
    """Return an identifier for a key. A category or a date that is only part of a key stays what it is."""
    is_unique = schema.primary_key == [field.name] or field.constraints.unique
    is_key_part = field.name in key_parts and entry.kind in ("number", "text")
    if is_unique or is_key_part or field.format in ("email", "uuid"):
        return Entry(entry.name, "identifier", reason="is a key or an identifier")
    return entry
