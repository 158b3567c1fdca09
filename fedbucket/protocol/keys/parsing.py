"""Parse the text of a key into the class whose pattern it matches."""

import re
from functools import lru_cache
from string import Formatter
from typing import Any, get_args

from fedbucket.protocol.keys.consortium import ConsortiumKey
from fedbucket.protocol.keys.federation import FederationKey
from fedbucket.protocol.keys.patterns import (
    ACCOUNT,
    ANSWER_SUFFIXES,
    FEDERATION,
    FEDERATION_OR_STUDY,
    IDENTIFIER,
    study_name,
    study_pattern,
)
from fedbucket.protocol.keys.private_state import PrivateStateKey

Key = FederationKey | PrivateStateKey | ConsortiumKey

_FIELD_PATTERNS = {
    "federation": FEDERATION,
    "client": IDENTIFIER,
    "dataset": ACCOUNT,
    "consortium": FEDERATION,
    "study": IDENTIFIER,
    "table": IDENTIFIER,
    "name": FEDERATION_OR_STUDY,
    "settings_sha256": "[0-9a-f]{64}",
}
_ANSWER_SUFFIX = "|".join(map(re.escape, ANSWER_SUFFIXES.values()))


def _compile_pattern(pattern: str) -> re.Pattern[str]:
    """Return the regular expression for the keys of a pattern, with a group for each field."""
    expression = ""
    for literal, name, format_spec, _ in Formatter().parse(pattern):
        expression += re.escape(literal)
        if name is not None:
            expression += f"(?P<{name}>{_field_expression(name, format_spec)})"
    return re.compile(expression, re.ASCII)


def _field_expression(name: str, format_spec: str | None) -> str:
    """Return the regular expression for one field of a pattern, such as {client} or {round:06d}."""
    if format_spec:  # a number: "06d" has six digits
        digits = int(format_spec.removesuffix("d"))
        return "[0-9]" * digits
    if name == "withdrawn":  # this Boolean field is written as the file's suffix
        return _ANSWER_SUFFIX
    return _FIELD_PATTERNS[name]


def _parse_fields(match: re.Match[str]) -> dict[str, Any]:
    fields: dict[str, Any] = match.groupdict()
    for name, text in fields.items():
        if name == "withdrawn":
            withdrawal_suffix = ANSWER_SUFFIXES[True]
            fields[name] = text == withdrawal_suffix
        elif name not in _FIELD_PATTERNS:  # every field without a text pattern is a number
            fields[name] = int(text)
    return fields


# A key with a federation has two layouts: one for a stand-alone federation, and one for a consortium's study.
_KINDS: tuple[type[Key], ...] = get_args(Key)  # the classes in the union
_STUDY_KINDS = [kind for kind in _KINDS if "{federation}" in kind.pattern]
_GRAMMAR = [(_compile_pattern(kind.pattern), kind) for kind in _KINDS]
_STUDY_GRAMMAR = [(_compile_pattern(study_pattern(kind.pattern)), kind) for kind in _STUDY_KINDS]


@lru_cache(maxsize=2**14)  # with a thousand clients, a round parses the same receipt and model keys many times
def parse(key: str) -> Key | None:
    """Return the parsed `key`; None if it is not a key of this grammar."""
    for expression, kind in _GRAMMAR:
        match = expression.fullmatch(key)
        if match:
            return kind(**_parse_fields(match))
    for expression, kind in _STUDY_GRAMMAR:
        match = expression.fullmatch(key)
        if match:
            fields = _parse_fields(match)
            fields["federation"] = study_name(fields.pop("consortium"), fields.pop("study"))
            return kind(**fields)
    return None
