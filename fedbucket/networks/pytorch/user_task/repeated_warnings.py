"""Show each warning of a user's loss once per process.

Python does that by itself, but forgets what it has shown whenever `warnings.catch_warnings` runs, as it does in the
checks of every round.
"""

import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO

_shown: set[str] = set()


@contextmanager
def show_warnings_once() -> Iterator[None]:
    """Within the block, drop the warnings that were already shown. The filters apply as usual."""
    show = warnings.showwarning

    def show_if_new(
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: TextIO | None = None,
        line: str | None = None,
    ) -> None:
        text = re.sub(r"\d+", "", str(message))  # it may name each batch's size
        if text not in _shown:
            _shown.add(text)
            show(message, category, filename, lineno, file, line)

    warnings.showwarning = show_if_new
    try:
        yield
    finally:
        warnings.showwarning = show
