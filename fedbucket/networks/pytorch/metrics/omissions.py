"""Name the figures that could not be computed, in a site's own output.

The measures try a user's loss and metrics on made-up values, and continue if those fail. A figure that is lost that way
is recorded here. Only callers whose output stays at the site collect the records.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from fedbucket.protocol.notices import Code, Notice
from fedbucket.protocol.visible import escape_invisible

_omissions: ContextVar[list[Notice] | None] = ContextVar("omissions", default=None)


@contextmanager
def collect_omissions() -> Iterator[list[Notice]]:
    """Yield a list that gets one notice for each figure that the block leaves out."""
    notices: list[Notice] = []
    token = _omissions.set(notices)
    try:
        yield notices
    finally:
        _omissions.reset(token)


def record_omission(figures: str, reason: object, code: Code = "withheld") -> None:
    """Record that `figures`, such as "r2 and mae", are left out. The `reason` is an error or a sentence."""
    notices = _omissions.get()
    sentence = escape_invisible(f"Could not compute {figures}.")
    if notices is not None and all(notice.sentence != sentence for notice in notices):
        notices.append(Notice(code, sentence, escape_invisible(str(reason))))
