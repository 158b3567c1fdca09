"""Write and read the notices in summary.json.

The field `notices` holds each notice as an object, and `model_warnings` holds the warnings as plain text. A notice that
is read without a known code gets the code "recorded".
"""

from collections.abc import Mapping, Sequence
from typing import Any, cast

from fedbucket.learners.results.lenient import as_mapping, as_names
from fedbucket.protocol.notices import SEVERITIES, Code, Notice, list_warning_texts, without_repeats


def store_notices(notices: Sequence[Notice]) -> dict[str, Any]:
    """Return the fields `notices` and `model_warnings`."""
    return {"notices": [notice.to_json() for notice in notices], "model_warnings": list_warning_texts(notices)}


def read_notices(fields: Mapping[str, Any]) -> tuple[Notice, ...]:
    """Return the notices in a summary. Summaries before 0.4.0 stored only the texts of warnings."""
    entries = fields.get("notices") or ()
    typed = [_read_notice(as_mapping(entry)) for entry in entries]
    texts = [Notice("recorded", text) for text in as_names(fields.get("model_warnings"))]
    # A newer summary has each warning in both fields. `typed` comes first, so the copy with the code is kept.
    return without_repeats(notice for notice in (*typed, *texts) if notice.sentence)


def _read_notice(entry: Mapping[str, Any]) -> Notice:
    def read_text(name: str) -> str:
        return str(entry.get(name) or "")

    code = read_text("code")
    if code not in SEVERITIES:  # `SEVERITIES` has every known code
        code = "recorded"
    snippet = tuple(as_names(entry.get("snippet")))
    return Notice(cast(Code, code), read_text("sentence"), read_text("detail"), read_text("remedy"), snippet)
