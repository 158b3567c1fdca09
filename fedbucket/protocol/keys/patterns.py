"""The grammar of names, and the base class that formats a key from its pattern."""

import re
from functools import cache
from string import Formatter
from typing import Any, ClassVar

IDENTIFIER = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"  # at most 63 characters, without a hyphen at either end
# "ledger" is reserved, so that a ledger's entry cannot be mistaken for a federation's object.
FEDERATION = rf"(?!ledger(?:[/.]|\Z)){IDENTIFIER}"
FEDERATION_OR_STUDY = rf"{FEDERATION}(?:\.{IDENTIFIER})?"
# The name of a privacy ledger. It is usually DATASET. For secure aggregation without DP, it is FEDERATION.masks or
# CONSORTIUM.STUDY.masks (see `masking_ledger_name`).
ACCOUNT = rf"{IDENTIFIER}(?:(?:\.{IDENTIFIER})?\.masks)?"
MAX_ROUND = 999_999
MAX_NUMBER = 9999  # the highest number of an attempt or a checkpoint
ANSWER_SUFFIXES = {False: "safetensors", True: "withdrawn.json"}  # by whether the client skips the round


def study_name(consortium: str, study: str) -> str:
    """Return the federation name of a consortium's study."""
    return f"{consortium}.{study}"


def consortium_of(federation: str) -> str | None:
    """Return the consortium of a study; None for a stand-alone federation."""
    consortium, dot, _ = federation.partition(".")
    return consortium if dot else None


@cache
def study_pattern(pattern: str) -> str:
    """Convert the key pattern of a stand-alone federation into the pattern for a consortium's study.

    For example, "{federation}/public/stop.json" becomes "{consortium}/public/{study}/stop.json".
    """
    if pattern == "{federation}/agreed.json":  # has no folder after which the study could be inserted
        return "{consortium}/agreed/{study}.json"
    # Insert the study after the folder on which permissions are granted, such as "public" or "updates/{client}".
    return re.sub(r"^\{federation\}/(updates/\{client\}|\w+)/", r"{consortium}/\1/{study}/", pattern)


def _resolve(pattern: str, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the pattern and fields with which to format a key. They change only for a consortium's study."""
    consortium, dot, study = fields.get("federation", "").partition(".")
    if dot:
        return study_pattern(pattern), fields | {"consortium": consortium, "study": study}
    return pattern, fields


class BaseKey:
    """A key. Subclasses are dataclasses whose fields fill `pattern`, and `str()` gives the key's text."""

    pattern: ClassVar[str]  # such as "{federation}/checkpoints/{round:06d}/{number:04d}.safetensors"

    def __str__(self) -> str:
        fields = vars(self)
        if "withdrawn" in fields:  # this Boolean field selects the suffix of the file name
            fields = fields | {"withdrawn": ANSWER_SUFFIXES[fields["withdrawn"]]}
        pattern, fields = _resolve(self.pattern, fields)
        return pattern.format(**fields)

    @classmethod
    def prefix(cls, **fields: str | int) -> str:
        """Return the common prefix of all keys of this kind with these leading fields.

        For example, `Answer.prefix(federation="demo", client="north")` is "demo/updates/north/".
        """
        pattern, fields = _resolve(cls.pattern, fields)
        field_names = (name for _, name, _, _ in Formatter().parse(pattern) if name)
        first_missing = next(name for name in field_names if name not in fields)
        prefix_pattern, _, _ = pattern.partition("{" + first_missing)
        return prefix_pattern.format(**fields)
