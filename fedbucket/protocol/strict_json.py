"""A strict parser for untrusted JSON.

The standard library accepts NaN, lets the last of two duplicate keys win, and returns strings that UTF-8 cannot encode.
"""

import json
from collections.abc import Callable
from functools import partial
from math import isfinite
from typing import Any, TypeVar

_T = TypeVar("_T")


def loads(data: bytes) -> Any:
    """Parse the UTF-8 JSON in `data`.

    Raises:
        ValueError: it is not JSON, or has a duplicate key, NaN or infinity, the integer -0, a lone surrogate, or too
            deep nesting.
    """
    text = data.decode()
    return _parse_strictly(text, partial(json.loads, text, **_HOOKS))


def parse_first_value(text: str, start: int) -> tuple[Any, int]:
    """Parse the JSON value at index `start`, and return the value and the index after it.

    Any further text is ignored. Invalid JSON raises ValueError, as in `loads`.
    """
    return _parse_strictly(text, partial(json.JSONDecoder(**_HOOKS).raw_decode, text, start))


def _parse_strictly(text: str, parse: Callable[[], _T]) -> _T:
    """Call `parse`, which parses `text`, and raise ValueError for a lone surrogate or too deep nesting."""
    try:
        value = parse()
        if "\\u" in text:  # only an escape can produce a lone surrogate
            json.dumps(value, ensure_ascii=False).encode()  # raises UnicodeEncodeError, a ValueError, if there is one
    except RecursionError as error:
        raise ValueError("nested too deep") from error
    return value


def _parse_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("a name occurs twice in one object")
    return fields


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


def _parse_float(text: str) -> float:
    value = float(text)
    if not isfinite(value):
        raise ValueError("a number is too large")
    return value


def _parse_int(text: str) -> int:
    if text == "-0":  # most parsers read it as a float
        raise ValueError("-0 is not a whole number")
    return int(text)


_HOOKS: dict[str, Any] = {
    "object_pairs_hook": _parse_object,
    "parse_constant": _reject_constant,
    "parse_float": _parse_float,
    "parse_int": _parse_int,
}
