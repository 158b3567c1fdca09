"""Base classes of the JSON documents in buckets: validated when read, and canonically encoded when written."""

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Self, TypeVar

from pydantic import BaseModel, ConfigDict, ValidationError

from fedbucket.protocol import strict_json
from fedbucket.protocol.errors import InvalidDocument, NotFound
from fedbucket.protocol.visible import escape_invisible

if TYPE_CHECKING:
    from fedbucket.protocol.stores.protocol import Store

_MAX_PROBLEMS = 1000  # above this number of problems, an error gives only their count
_MAX_QUOTED = 80  # characters of a value in a message
_SHORTENED_LENGTH = 77  # characters that are kept of a longer value
# The maximum number of JSON values in a `Message`. Secure aggregation with 1,000 clients needs about this many. The
# limit bounds memory, because the validation error of each invalid value takes 1 KB.
MAX_VALUES = 300_000
_EXPECTED: Mapping[str, str] = {
    "extra_forbidden": "no such field",
    "string_type": "expected a valid string",
    "int_type": "expected a valid integer",
    "int_from_float": "expected a valid integer",
    "float_type": "expected a valid number",
    "bool_type": "expected a valid boolean",
    "tuple_type": "expected a valid array",
    "dict_type": "expected an object",
    "model_type": "expected an object",
    "finite_number": "expected a finite number",
    "literal_error": "expected {expected}",
    "enum": "expected {expected}",
    "greater_than": "expected greater than {gt}",
    "greater_than_equal": "expected greater than or equal to {ge}",
    "less_than": "expected less than {lt}",
    "less_than_equal": "expected less than or equal to {le}",
    "string_too_short": "expected at least {min_length} characters",
    "string_pattern_mismatch": "expected text of the form {pattern}",
    "too_short": "expected at least {min_length} item",
}
"""The expectation to report, by pydantic's error type."""


class Document(BaseModel):
    """A frozen JSON object; unknown fields, coerced types and NaN are refused."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False)

    def to_bytes(self) -> bytes:
        """Return the canonical encoding: UTF-8, sorted keys, two spaces of indentation and a final newline."""
        content = self.model_dump(mode="json")
        text = json.dumps(content, indent=2, sort_keys=True, ensure_ascii=False, allow_nan=False)
        return f"{text}\n".encode()

    @classmethod
    def from_bytes(cls, data: bytes, source: str) -> Self:
        """Parse and validate `data`. `source` is its name in error messages.

        Raises:
            InvalidDocument: it is not JSON, has a duplicate key, or does not match the class. The message lists all
                problems, or only counts them if there are very many.
        """
        # The data are parsed twice. `strict_json` refuses what pydantic would accept, such as duplicate keys. Pydantic
        # needs the JSON itself, because in strict mode it accepts a JSON array as a tuple, but not a Python list.
        try:
            content = strict_json.loads(data)
        except ValueError as error:
            raise InvalidDocument(f"{source}: expected JSON, {error}") from error
        try:
            return cls.model_validate_json(data)
        except ValidationError as error:
            count = error.error_count()
            if count > _MAX_PROBLEMS:
                raise InvalidDocument(
                    f"{source}: {count} mistakes: this is not the expected kind of document"
                ) from None
            raise InvalidDocument(f"{source}: " + "; ".join(describe_problems(error, content))) from error


_Kind = TypeVar("_Kind", bound=Document)


class Message(Document):
    """A document from another party. It is rejected before parsing if it could exhaust a function's memory."""

    @classmethod
    def from_bytes(cls, data: bytes, source: str) -> Self:
        """Parse like `Document.from_bytes`, but also raise InvalidDocument if there are too many values."""
        value_count = count_values(data)
        if value_count > MAX_VALUES:
            raise InvalidDocument(f"{source}: expected at most {MAX_VALUES:,} values, got about {value_count:,}")
        return super().from_bytes(data, source)


def count_values(data: bytes) -> int:
    """Return an upper bound on the number of values in a JSON text, without parsing it."""
    return data.count(b",") + data.count(b"[") + data.count(b"{")  # each value follows one of these


def find(store: "Store", key: str, kind: type[_Kind]) -> _Kind | None:
    """Return the document at `key`, and None if there is none; raises InvalidDocument."""
    try:
        return kind.from_bytes(store.read(key), key)
    except NotFound:
        return None


def describe_problems(error: ValidationError, content: Any) -> list[str]:
    """Return one line per problem in `content`: the field, what was expected and what was found."""
    lines = []
    for problem in error.errors(include_url=False):
        # An error without a location comes from a check of several fields. Its message already names those fields.
        if not problem["loc"] and problem["type"] == "value_error":
            lines += str(problem["ctx"]["error"]).splitlines()
        else:
            lines.append(_describe_problem(problem, content))
    return lines


def sha256(data: bytes) -> str:
    """Return the SHA-256 of `data`, 64 hexadecimal digits."""
    return hashlib.sha256(data).hexdigest()


def _describe_problem(problem: Mapping[str, Any], content: Any) -> str:
    """Return one of pydantic's errors as a line such as `rounds: expected a valid integer, got "ten"`."""
    location = problem["loc"]
    kind = problem["type"]
    value = problem["input"]
    if kind == "missing":
        section = _list_path_parts(location[:-1], content)
        field = _format_path([*section, location[-1]])
        return f"{field}: is missing"

    field = _format_path(_list_path_parts(location, content))
    # The tag is the field that selects a tagged union's variant. Pydantic reports its name in quotes.
    tag = problem.get("ctx", {}).get("discriminator", "").strip("'")
    if kind == "union_tag_not_found":
        return f"{field}.{tag}: is missing"
    if kind == "union_tag_invalid":
        return f"{field}.{tag}: expected one of {problem['ctx']['expected_tags']}, got {_quote(value[tag])}"
    return f"{field}: {_describe_expectation(problem)}, got {_quote(value)}"


def _list_path_parts(location: Iterable[int | str], content: Any) -> Iterator[int | str]:
    """Yield the field names and indices in the location of a pydantic error.

    In a tagged union, pydantic adds the tag's value to the location, as in ("privacy", "dp-sgd", "epsilon"). That part
    is skipped. It is recognised by being a value of the current object, and not one of its keys.
    """
    current = content
    for part in location:
        is_union_tag = isinstance(current, Mapping) and part not in current and part in current.values()
        if is_union_tag:
            continue
        yield part
        try:
            current = current[part]
        except LookupError, TypeError:
            current = None


def _format_path(fields: Iterable[int | str]) -> str:
    path = ""
    for field in fields:
        if isinstance(field, int):
            path += f"[{field}]"
        else:
            path += f".{field}"
    return path.lstrip(".") or "the whole document"


def _describe_expectation(problem: Mapping[str, Any]) -> str:
    """Return what was expected, from the error's type and context."""
    kind = problem["type"]
    context = problem.get("ctx", {})
    if kind == "value_error":  # our own validators write their own message
        return str(context["error"])
    if kind not in _EXPECTED:
        return str(problem["msg"])
    limits = dict(context)
    for name, value in context.items():
        if isinstance(value, float):
            limits[name] = f"{value:g}"
    return _EXPECTED[kind].format(**limits)


def _quote(value: Any) -> str:
    """Return a value as JSON for a message, shortened to fit `_MAX_QUOTED` characters."""
    text = escape_invisible(json.dumps(value, default=str, ensure_ascii=False))
    if len(text) <= _MAX_QUOTED:
        return text
    return text[:_SHORTENED_LENGTH] + "…"
