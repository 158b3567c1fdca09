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
    for literal, name, digits, _ in Formatter().parse(pattern):
        expression += re.escape(literal)
        if name is not None:
            number = rf"[0-9]{{{int(digits[:-1])}}}" if digits else ""  # 06d: six digits
            expression += f"(?P<{name}>{number or _FIELD_PATTERNS.get(name, _ANSWER_SUFFIX)})"
    return re.compile(expression, re.ASCII)


def _parse_field(name: str, text: str) -> Any:
    if name == "withdrawn":
        return text == ANSWER_SUFFIXES[True]
    return text if name in _FIELD_PATTERNS else int(text)


_GRAMMAR: list[tuple[re.Pattern[str], type[Key]]] = [(_compile_pattern(kind.pattern), kind) for kind in get_args(Key)]
_STUDY_GRAMMAR: list[tuple[re.Pattern[str], type[Key]]] = [
    (_compile_pattern(study_pattern(kind.pattern)), kind) for kind in get_args(Key) if "{federation}" in kind.pattern
]


@lru_cache(maxsize=2**14)  # with a thousand clients, a round parses the same receipt and model keys many times
def parse(key: str) -> Key | None:
    """Return the parsed `key`; None if it is not a key of this grammar."""
    for expression, kind in _GRAMMAR:
        match = expression.fullmatch(key)
        if match:
            return kind(**{name: _parse_field(name, text) for name, text in match.groupdict().items()})
    for expression, kind in _STUDY_GRAMMAR:
        match = expression.fullmatch(key)
        if match:
            fields = {name: _parse_field(name, text) for name, text in match.groupdict().items()}
            fields["federation"] = study_name(fields.pop("consortium"), fields.pop("study"))
            return kind(**fields)
    return None
