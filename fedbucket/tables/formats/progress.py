"""Progress of reading a large table. A command installs a callback, and the readers call it after each block."""

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TextIO

from fedbucket.protocol.visible import escape_invisible

Advance = Callable[[float], None]
"""Takes the share that has been read, from 0 to 1."""
Report = Callable[[Path, float], None]
"""Takes a table and the share of it that has been read. Every pass ends with a share of 1, even a failed pass."""

_MIN_REPORTED_BYTES = 2**22  # a file that is smaller on disk gets no progress report
_LOG_INTERVAL = 30  # the least number of seconds between two progress lines in a log
_CLEAR = "\r\x1b[K"  # moves a terminal's cursor to the start of the line, and erases the line
_MAX_NAME_LENGTH = 30  # characters of a file name, so that the line fits a narrow terminal

# A context variable instead of an argument, because a task's own `data()` may call the readers and cannot pass it on.
_report: ContextVar[Report | None] = ContextVar("report", default=None)


@contextmanager
def track_reading(path: Path, size: int) -> Iterator[Advance]:
    """Yield the function that a reader calls during one pass over a table of `size` bytes."""
    report = _report.get()
    if report is None or size < _MIN_REPORTED_BYTES:
        yield lambda share: None
        return
    try:
        report(path, 0.0)
        yield lambda share: report(path, share)
    finally:
        report(path, 1.0)


@contextmanager
def report_reading(report: Report) -> Iterator[None]:
    """Call `report` while this thread reads a large table."""
    token = _report.set(report)
    try:
        yield
    finally:
        _report.reset(token)


@contextmanager
def show_reading(out: TextIO | None, clock: Callable[[], float] = time.monotonic) -> Iterator[None]:  # noqa: TID251 - only a default
    """Show progress: a live line on a terminal, and an occasional line anywhere else. An `out` of None shows nothing.

    The live line is erased after each pass over a table, because a run's worker processes all write to the same line.
    """
    is_drawn = False
    logged_at = clock()

    def draw(path: Path, share: float) -> None:
        nonlocal is_drawn
        if share < 1:
            is_drawn = True
            max_width = shutil.get_terminal_size().columns - 1  # a full line could wrap
            print(_CLEAR + _describe(path, share)[:max_width], end="", file=out, flush=True)
        else:
            erase()

    def erase() -> None:
        nonlocal is_drawn
        if is_drawn:
            is_drawn = False
            print(_CLEAR, end="", file=out, flush=True)

    def log(path: Path, share: float) -> None:
        nonlocal logged_at
        if out is None or not 0 < share < 1:
            return
        now = clock()
        if now - logged_at >= _LOG_INTERVAL:
            logged_at = now
            print(_describe(path, share), file=out, flush=True)

    is_terminal = out is not None and out.isatty()
    try:
        with report_reading(draw if is_terminal else log):
            yield
    finally:
        erase()


def _describe(path: Path, share: float) -> str:
    words = escape_invisible(path.name).split()
    name = " ".join(words)[:_MAX_NAME_LENGTH]
    return f"reading {name}  {int(100 * share)} %"
